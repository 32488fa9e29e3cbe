"""Processes that are the ranks of one gloo job, and run the functions that a test names."""

import gc
import importlib
import json
import os
import socket
import subprocess
import sys
import traceback
import warnings
from pathlib import Path

import torch.distributed as dist

from decoupled_diloco import machine
from learner_client.island.rpc.ranks import Ranks
from tests.support.forking.programs import hash_seed_of

WORLD_SIZE = 4
_groups = []


def _result_on(line):
    try:
        return json.loads(line.readline() or '"dead"')
    except ConnectionResetError:  # The rank was killed before it had read its job.
        return "dead"


class Job:
    """Each rank has its own hash seed, as under torchrun, so they order their sets differently."""

    def __init__(self, module: str, folder: Path) -> None:
        ours, theirs = zip(*(socket.socketpair() for _ in range(WORLD_SIZE)), strict=True)
        env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "GLOO_SOCKET_IFNAME": "lo"}
        env |= {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
        command = sys.executable, __file__, module, str(folder / "store")
        self._processes = [
            subprocess.Popen(
                [*command, str(rank), str(end.fileno())],
                pass_fds=[end.fileno()],
                env=env | hash_seed_of(rank),
                start_new_session=True,
            )
            for rank, end in enumerate(theirs)
        ]
        for end in ours:
            end.settimeout(240)
        self._lines = [x.makefile("rw") for x in ours]
        for end in (*ours, *theirs):
            end.close()
        self.is_usable = True

    def run(self, function, *arguments) -> list:
        """Returns the function's result on each rank, or "dead" for a rank that died."""
        self.is_usable = False
        for line in self._lines:
            print(json.dumps([function.__name__, *arguments]), file=line, flush=True)
        results = list(map(_result_on, self._lines))
        failures = [x for x in results if str(x).startswith("Traceback")]
        assert not failures, "\n".join(failures)
        self.is_usable = "dead" not in results
        return results

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        for line in self._lines:
            line.close()


def forget_groups() -> None:
    """Ends the groups of finished islands, each of which keeps a thread polling."""
    dist.barrier()
    while _groups:
        dist.destroy_process_group(_groups.pop())
    gc.collect()


def _new_group(ranks, make=Ranks.new_group):
    _groups.append(make(ranks))
    return _groups[-1]


def serve(module, store: str, rank: int, number: int) -> None:
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=WORLD_SIZE)
    warnings.simplefilter("error")
    Ranks.new_group, module.forget_groups = _new_group, forget_groups
    # Rank 3 has a machine to itself, so blocks travel both directly and through other replicas.
    machine.identity = lambda *_: str(rank // 3)
    line = socket.socket(fileno=number).makefile("rw")
    try:
        while request := line.readline():
            name, *arguments = json.loads(request)
            print(json.dumps(getattr(module, name)(*arguments)), file=line, flush=True)
    except SystemExit as end:
        print(json.dumps(end.code), file=line, flush=True)
    except BaseException:
        print(json.dumps(traceback.format_exc()), file=line, flush=True)
    finally:
        os._exit(0)  # which also ends the others' waits for this rank


if __name__ == "__main__":
    imported = importlib.import_module(sys.argv[1])
    gc.freeze()
    serve(imported, sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
