"""Measures what the hosts of a small island pay, by the kernel's counters, for `diloco plan`.

python -m benchmarks.island.hosts ANSWERS HUB MILLIONS RANKS_PER_REPLICA RANKS_PER_MACHINE

That is one rank. All run here, and each is told which machine it is to be on.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from benchmarks.cost.counters import peak_memory, resident_memory
from benchmarks.harness.process import Process, wait_while_running
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.island.launch import rank_variables
from benchmarks.island.rank import matrices
from benchmarks.peers.job import LIMIT_S
from decoupled_diloco import machine
from learner_client import Island
from learner_client.checkpoint.checksums import digest_of_values, digests_of
from learner_client.model.tensors import local_tensor

NUM_RANKS: Final = 4
_BYTES_RECEIVED: Final = struct.Struct("128xQ")
"""Linux's ``struct tcp_info``, up to ``tcpi_bytes_received``."""
_STEP_S_PER_MILLION: Final = 2e-3
_NUM_MATRICES: Final = 240
"""About as many as an 8B model has. With fewer in a fragment than there are ranks, ranges tend to
lie where they are held, and less travels than the plan counts."""


class Paid(NamedTuple):
    """The bytes per parameter of the busiest rank or machine. Traffic is that of one full sync.

    Attributes:
        memory: a rank's peak beyond the model.
        from_ranks: what a rank receives from all others.
        from_machines: what a machine receives from the others.
        num_distinct: the different sets of weights that the ranks end with.
    """

    memory: float
    from_ranks: float
    from_machines: float
    num_distinct: int


def measure(folder: Path, millions: float, per_replica: int, per_machine: int, *flags: str) -> Paid:
    """Runs an island of `NUM_RANKS` ranks. ``flags`` are for its synchronizer."""
    with contextlib.ExitStack() as stack:
        hub = Synchronizer(stack, folder, 1, "--total-global-steps=0", *flags)
        stack.callback(hub.kill)  # It would wait for the island to leave.
        ranks = []
        for rank, variables in enumerate(rank_variables(NUM_RANKS)):
            stem = folder / f"rank-{rank}"
            arguments = f"{stem}.jsonl", hub.address, millions, per_replica, per_machine
            command = [sys.executable, "-m", __name__, *map(str, arguments)]
            ranks.append(Process(stack, command, stem, variables))
        wait_while_running([hub, *ranks], lambda: all(x.answers() for x in ranks))
        answers = [x.answers()[0] for x in ranks]
    senders = {(b, a): rank for rank, x in enumerate(answers) for a, b, _ in x["received"]}
    from_ranks = [0.0] * NUM_RANKS
    from_machines = [0.0] * NUM_RANKS
    for rank, answer in enumerate(answers):
        for own, other, amount in answer["received"]:
            if (sender := senders.get((own, other))) is not None:
                from_ranks[rank] += amount
                if sender // per_machine != rank // per_machine:
                    from_machines[rank // per_machine] += amount
    memory = max(x["memory"] for x in answers)
    return Paid(memory, max(from_ranks), max(from_machines), len({x["digest"] for x in answers}))


def received_by_connection() -> Counter[tuple[int, int]]:
    """Returns the bytes that each TCP connection has received, by its own and its peer's port."""
    found = Counter[tuple[int, int]]()
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # It is no TCP connection.
            end = socket.socket(fileno=int(path.name))
            try:
                info = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED.size)
                [found[end.getsockname()[1], end.getpeername()[1]]] = _BYTES_RECEIVED.unpack(info)
            finally:
                end.detach()
    return found


def _model(millions: float, per_replica: int) -> nn.Module:
    with torch.device("meta"):
        model = matrices(millions, _NUM_MATRICES)
    if per_replica > 1:
        shape = NUM_RANKS // per_replica, per_replica
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards"))
        fully_shard(model, mesh=mesh if per_replica < NUM_RANKS else mesh["shards"])
    torch.manual_seed(dist.get_rank() % per_replica)
    for parameter in model.to_empty(device="cpu").parameters():
        local_tensor(parameter).uniform_(-0.02, 0.02)
    return model if per_replica > 1 else DistributedDataParallel(model, init_sync=False)


def _train(hub: str, millions: float, per_replica: int) -> dict[str, Any]:
    """Takes steps that need no traffic of their own for two syncs, and measures the second."""
    model = _model(millions, per_replica)
    size = sum(x.numel() for x in model.parameters())
    weights = [local_tensor(x) for x in model.parameters()]
    Path("/proc/self/clear_refs").write_text("5")  # Forgets the peak of building the model.
    with_model = resident_memory(os.getpid())
    island = Island(model, address=hub, learner_id="island", join_timeout_s=LIMIT_S).__enter__()
    num_fragments = island.settings.num_fragments
    marks = []
    for num_syncs in (1, 2):
        while island.global_step < num_syncs * num_fragments:
            for each in weights:
                each[:, 0] += 1e-3
            time.sleep(millions * _STEP_S_PER_MILLION)
            island.step(num_tokens=1)
        marks.append((island.global_step, received_by_connection()))
    (first, before), (last, after) = marks
    synced = size * (last - first) / num_fragments
    return {
        "memory": (peak_memory(os.getpid()) - with_model) / size,
        "received": [(*ports, (x - before[ports]) / synced) for ports, x in after.items()],
        "digest": digest_of_values(digests_of(weights)),
    }


if __name__ == "__main__":
    dist.init_process_group("gloo")
    with mock.patch.object(machine, "identity", return_value=dist.get_rank() // int(sys.argv[5])):
        figures = _train(sys.argv[2], float(sys.argv[3]), int(sys.argv[4]))
    Path(sys.argv[1]).write_text(json.dumps(figures) + "\n")
    input()
