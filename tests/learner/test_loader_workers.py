"""SIGTERM for a whole process group, as torchrun and Slurm send it, spares a loader's workers."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

SCRIPT = """
import multiprocessing, os, signal, subprocess
from torch.utils.data import DataLoader
from learner_client.services.termination import Termination

termination = Termination()
termination.timeout_s = 60
with termination.handling():
    batches = iter(DataLoader(range(100), None, num_workers=1, multiprocessing_context="fork"))
    next(batches)
    [worker] = multiprocessing.active_children()
    other = multiprocessing.get_context("fork").Process(target=signal.pause)
    other.start()
    subprocess.run("kill -TERM 0", shell=True)
    print([next(batches) for _ in range(10)][-1])
    worker.terminate()
    for process in (worker, other):
        process.join()
        print(process.exitcode)
"""


CHILDREN = """
import multiprocessing, signal, subprocess
from torch.utils.data import DataLoader
from learner_client.services.termination import Termination

def end_children(_):
    program = subprocess.Popen(["sleep", "600"])
    fork = multiprocessing.get_context("fork").Process(target=signal.pause)
    multiprocessing.current_process().daemon = False  # A daemon may not have children.
    fork.start()
    program.terminate()
    fork.terminate()
    fork.join(60)
    return program.wait(60), fork.exitcode

with Termination().handling():
    workers = {"num_workers": 1, "multiprocessing_context": "fork"}
    [codes] = DataLoader([0], collate_fn=end_children, **workers)
    print(*codes)
"""


def run(script):
    return subprocess.run(
        [sys.executable, "-c", script],
        start_new_session=True,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )


def test_workers_load_on_until_their_parent_ends_them():
    result = run(SCRIPT)
    assert result.stdout.split() == ["10", "0", "-15"], result.stderr
    assert result.returncode == -signal.SIGTERM


def test_a_worker_can_terminate_its_own_children():
    result = run(CHILDREN)
    assert result.stdout.split() == ["-15", "-15"], result.stderr
