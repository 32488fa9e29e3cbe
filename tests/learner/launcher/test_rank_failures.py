"""Only the pod in which an island's failure began ends with a code that its Job counts."""

import contextlib
import os
import shlex
import subprocess
import sys

import pytest

from diloco_fleet.local.plan import free_ports
from learner_client.launcher.attempt import AttemptProgress
from learner_client.launcher.output import failure_in, spans_machines
from learner_client.launcher.verdict import judge

GLOO = "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.2]:4711"
ISLAND = "decoupled_diloco.errors.DilocoError: UNAVAILABLE: a rank of this island died"
RESET = "ConnectionResetError: closed by peer"
CONFLICT = "decoupled_diloco.errors.UsageError: CONFIG_CONFLICT: in different calls"
NCCL = (
    "[E429 13:55:49 ProcessGroupNCCL.cpp:1896] [PG ID 0 Rank 0] Process group watchdog thread "
    "terminated with exception: "
)
STORE = "torch.distributed.DistStoreError: Timed out after 901 seconds waiting for clients."


def torchrun(lines, exits, closed=()):
    """Returns torchrun's output. A rank's pid is 100 + rank, and ``closed`` ranks got SIGTERM."""
    prefix = "torch/distributed/elastic/multiprocessing/api.py:1028]"
    return "\n".join(
        [
            *lines,
            *(f"{prefix} Sending process {100 + rank} closing signal SIGTERM" for rank in closed),
            f"{prefix} failed (exitcode: {exits[0]}) local_rank: 0 (pid: 100) of binary: python",
            "torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ",
            *(
                f"  rank      : {rank} (local_rank: {rank})\n"
                f"  exitcode  : {code} (pid: {100 + rank}) "
                for rank, code in enumerate(exits)
            ),
        ]
    )


@pytest.mark.parametrize(
    ("output", "with_other_pods", "alone"),
    [
        (torchrun([f"[rank0]: {GLOO}"], [1, -9], closed=[1]), 75, 1),
        (torchrun([f"[rank0]: {GLOO}", f"[rank0]: {ISLAND}"], [1]), 75, 75),
        (torchrun([f"[rank0]:{NCCL}NCCL error: remote process exited"], [-6]), 75, 1),
        (torchrun([STORE], [1]), 75, 1),
        (STORE, 75, 1),
        (torchrun([], [-15, -15]), 143, 143),
        (torchrun([f"[rank1]: {GLOO}"], [75, 1]), 75, 75),
        (torchrun(["[rank0]: KeyError: 'x'", f"[rank1]: {ISLAND}"], [1, 1]), 1, 1),
        (torchrun(["[rank1]: KeyError: 'x'", f"[rank0]: {GLOO}"], [1, 1], closed=[1]), 1, 1),
        (torchrun([f"[rank1]: {ISLAND}"], [-9, 1]), 1, 1),
        (torchrun([f"[rank1]: {GLOO}"], [1, 1]), 1, 1),
        (torchrun([f"[rank0]:{NCCL}CUDA error: an illegal memory access"], [-6]), 1, 1),
        (torchrun([], [-11, -15], closed=[1]), 1, 1),
        (torchrun(["ConnectionResetError: [Errno 104] Connection reset by peer"], [1]), 1, 1),
        (torchrun(["[rank0]: NameError: x", f"[rank1]: {GLOO}"], [1, 1]), 64, 64),
        (torchrun(["[rank1]: KeyError: 'x'", f"[rank0]: {CONFLICT}"], [1, 1]), 1, 1),
        (torchrun(["[rank0]: KeyError: 'x'", f"[rank0]: {CONFLICT}"], [1]), 64, 64),
        (torchrun([f"[rank0]: {RESET}", f"[rank0]: {ISLAND}: closed by peer"], [1]), 75, 75),
        (torchrun([f"[rank0]: {RESET}", f"[rank1]: {ISLAND}: timed out"], [1, 1]), 1, 1),
    ],
    ids=[
        "gloo loses a peer",
        "the island loses a rank",
        "NCCL loses a peer",
        "a peer never joins the process group",
        "a peer never joins the rendezvous",
        "SIGTERM spreads to all ranks",
        "a step timeout",
        "a bug, and then its consequence",
        "a bug in a rank that was slow to exit",
        "a rank runs out of memory",
        "a rank calls sys.exit",
        "a bug that NCCL's watchdog notices",
        "a segmentation fault",
        "the script's own connection",
        "a permanent error",
        "a bug in a rank that then closes the island",
        "an error of the library with its cause",
        "the island loses its connection to a rank",
        "a rank loses a connection of the script",
    ],
)
def test_exit_code_follows_the_first_cause(output, with_other_pods, alone):
    failures = (failure_in(output, has_remote_ranks=x) for x in (True, False))
    codes = [judge(1, x, AttemptProgress(), is_stopped=False).exit_code for x in failures]
    assert codes == [with_other_pods, alone]


@pytest.mark.parametrize(
    ("command", "nodes", "expected"),
    [
        ("torchrun train.py", "", False),
        ("torchrun train.py", "2", True),
        ("torchrun --nnodes 1 train.py", "2", False),
        ("sh -c 'torchrun --nnodes=1:4 train.py'", "", True),
        ("accelerate launch --num_machines 2 train.py", "", True),
    ],
)
def test_other_machines_are_known_from_flag_or_variable(command, nodes, expected):
    assert spans_machines(shlex.split(command), {"PET_NNODES": nodes}) is expected


@pytest.mark.release
def test_of_two_real_pods_only_the_one_with_the_bug_counts(tmp_path):
    (tmp_path / "train.py").write_text(
        "import torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "dist.barrier()\n"
        "assert dist.get_rank() == 0\n"
        "dist.barrier()\n"
    )
    variables = os.environ | {
        "DILOCO_COMMAND": shlex.join([sys.executable, "-m", "torch.distributed.run", "train.py"]),
        "DILOCO_LEARNER_ID": "a",
        "GLOO_SOCKET_IFNAME": "lo",
        "PET_NNODES": "2",
        "PET_MASTER_ADDR": "127.0.0.1",
        "PET_MASTER_PORT": str(free_ports(0)[0]),
    }
    command, pods = [sys.executable, "-m", "learner_client.cli", "train"], []
    with contextlib.ExitStack() as stack:
        for index in "01":
            pod = subprocess.Popen(command, cwd=tmp_path, env=variables | {"PET_NODE_RANK": index})
            pods.append(stack.enter_context(pod))
            stack.callback(pod.terminate)
        assert [pod.wait(100) for pod in pods] == [75, 1]
