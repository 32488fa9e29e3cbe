"""SIGTERM for a whole process group, as torchrun and Slurm send it, spares a loader's workers."""

import signal
import subprocess
import sys

import pytest

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="needs sigwaitinfo"),
]

SCRIPT = """
import multiprocessing, os, signal, subprocess
from torch.utils.data import DataLoader
from learner_client.step.termination import Termination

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


def test_workers_load_on_until_their_parent_ends_them():
    result = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        start_new_session=True,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert result.stdout.split() == ["10", "0", "-15"], result.stderr
    assert result.returncode == -signal.SIGTERM
