"""An island of two real pods ends as one, and correct scripts finish their work."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import textwrap
import time

import pytest

from decoupled_diloco.processes import descendants, parent_of
from diloco_fleet.local.plan import free_ports

TORCHRUN = shlex.join([sys.executable, "-m", "torch.distributed.run", "train.py"])
PATIENCE_S = 150
STOP_S = 1
PAST_GRACE_S = STOP_S + 6
"""Longer than a pod outlives the failure of another."""

START = """
import os, signal, time, torch
from pathlib import Path
from decoupled_diloco.errors import DilocoError
from learner_client import Island

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))

def train(until=lambda island: island.finished):
    with Island(model) as island:
        while not until(island):
            island.step(num_tokens=8)
            Path("trains").touch()
            time.sleep(0.02)

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)
"""


class Pods:
    """A synchronizer, and pods with the command and the variables of the chart."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self._port, self._master_port = free_ports(0, 0)

    def prepare(self, script, *, steps=4, command=TORCHRUN, stop_s=STOP_S):
        (self.folder / "train.py").write_text(START + textwrap.dedent(script))
        address = {"DILOCO_ADDRESS": f"127.0.0.1:{self._port}"}
        flags = "--num-learners=1", f"--total-global-steps={steps}"
        self._run(address, "synchronizer_server.cli", "serve", *flags)
        self._variables = address | {
            "DILOCO_COMMAND": command,
            "DILOCO_LEARNER_ID": "a",
            "DILOCO_STOP_TIMEOUT_S": str(stop_s),
            "GLOO_SOCKET_IFNAME": "lo",
            "PET_NNODES": "2",
            "PET_MASTER_ADDR": "127.0.0.1",
            "PET_MASTER_PORT": str(self._master_port),
        }

    def start(self, index, ranks=1):
        own = {"PET_NODE_RANK": str(index), "PET_NPROC_PER_NODE": str(ranks)}
        return self._run(self._variables | own, "learner_client.cli", "train", f"--run-dir={index}")

    def run(self, script, **options):
        self.prepare(script, **options)
        return codes(self.start(0), self.start(1))

    def has(self, name):
        return (self.folder / name).exists()

    def wait_for(self, name):
        give_up = time.monotonic() + PATIENCE_S
        while not self.has(name):
            assert time.monotonic() < give_up, name
            time.sleep(0.02)

    def _run(self, variables, *words):
        process = subprocess.Popen(
            [sys.executable, "-m", *words], cwd=self.folder, env=os.environ | variables
        )
        self._stack.enter_context(process)
        self._stack.callback(kill, process)
        return process


@pytest.fixture
def pods(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Pods(tmp_path, stack)


def codes(*processes):
    return [x.wait(PATIENCE_S) for x in processes]


def kill(pod):
    """Ends all processes of a pod at once."""
    if pod.poll() is None:
        for pid in (pod.pid, *descendants(pod.pid)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.release
@pytest.mark.parametrize(
    ("failing", "expected"),
    [(0, [64, 75]), (1, [75, 64])],
)
def test_no_pod_succeeds_if_a_rank_fails_after_the_loop(pods, failing, expected):
    assert pods.run(f"train(); assert rank != {failing}") == expected


@pytest.mark.release
def test_a_rank_in_a_collective_ends_behind_a_shell_after_its_peer_has_crashed(pods):
    script = """
    def hang(island):
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        Path("pid").write_text(str(os.getpid()))
        time.sleep(600)  # As NCCL may.
    train(hang)
    """
    assert pods.run(script, command=shlex.join(["sh", "-c", f"{TORCHRUN}; exit $?"])) == [75, 1]
    assert parent_of(int((pods.folder / "pid").read_text())) is None, "rank 0 is gone"


@pytest.mark.release
def test_a_replacement_waits_for_the_island_that_lost_a_pod_in_its_final_save(pods, capfd):
    script = """
    is_first = not Path("saves").exists()
    train()
    Path("saves").touch()
    time.sleep(600 if is_first else 0)
    """
    pods.prepare(script, stop_s=20)
    survivor, killed = pods.start(0), pods.start(1)
    pods.wait_for("saves")
    kill(killed)
    replacement = pods.start(1)
    assert codes(survivor) == [75]
    assert "waiting until the earlier island" in capfd.readouterr().out
    assert codes(pods.start(0), replacement) == [0, 0]


@pytest.mark.release
def test_rank_0_has_the_stop_timeout_to_save_after_another_pod_is_preempted(pods):
    script = """
    train(lambda island: island.draining)
    if rank == 0:
        time.sleep(35)  # torchrun waits 30 s.
        Path("saved").touch()
    """
    pods.prepare(script, steps=0, stop_s=100)
    both = pods.start(0, ranks=2), pods.start(1)
    pods.wait_for("trains")
    both[1].terminate()
    assert codes(*both) == [143, 143]
    assert pods.has("saved")


@pytest.mark.release
def test_a_second_island_and_a_long_save_of_rank_0_alone_succeed(pods):
    script = f"""
    train(lambda island: island.local_step >= 2)
    train()
    if rank == 0:
        time.sleep({PAST_GRACE_S})
        Path("saved").touch()
    """
    assert pods.run(script) == [0, 0]
    assert pods.has("saved")


@pytest.mark.release
def test_a_long_save_outlasts_the_preemption_of_a_pod_that_is_done(pods):
    script = f"""
    train()
    if rank == 1:
        Path("pid").write_text(str(os.getpid()))
    else:
        wait_for("pid")
        while Path("/proc", Path("pid").read_text()).exists():
            time.sleep(0.02)
        time.sleep(1)
        Path("alone").touch()
        time.sleep({PAST_GRACE_S})
        Path("saved").touch()
    """
    pods.prepare(script)
    both = pods.start(0), pods.start(1)
    pods.wait_for("alone")
    both[1].terminate()
    pods.wait_for("saved")
    assert codes(*both) == [75, 143]


@pytest.mark.release
def test_a_script_that_catches_the_loss_of_a_rank_saves_its_state(pods):
    script = """
    try:
        train()
    except DilocoError:
        time.sleep(5)
        Path("saved").touch()
        raise
    """
    pods.prepare(script, steps=0, stop_s=25)
    survivor, killed = pods.start(0), pods.start(1)
    pods.wait_for("trains")
    kill(killed)
    assert codes(survivor) == [75]
    assert pods.has("saved")
