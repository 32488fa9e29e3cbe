"""SIGTERM for a whole process group, as torchrun and Slurm send it, spares a loader's workers."""

import signal
import subprocess
import sys
import textwrap

import pytest

from tests.support.tiers import for_release

pytestmark = pytest.mark.integration

METHODS = ["fork", *for_release("spawn", "forkserver")]

MODULE = """
import multiprocessing, os, signal, subprocess, sys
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

def has_preloaded(_):
    return "wave" in sys.modules

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[1])
    termination = Termination()
    termination.timeout_s = 120
"""

SCRIPT = """
with termination.handling():
    batches = iter(DataLoader(range(100), None, num_workers=1))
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
with termination.handling():
    [codes] = DataLoader([0], collate_fn=end_children, num_workers=1)
    print(*codes)
"""

DURING_THE_START = """
with termination.handling():
    batches = iter(DataLoader(range(100), None, num_workers=1))
    subprocess.run("kill -TERM 0", shell=True)
    print([next(batches) for _ in range(10)][-1])
"""

OTHER_PROCESSES = """
multiprocessing.set_forkserver_preload(["wave"])
with termination.handling():
    print(*DataLoader([0], collate_fn=has_preloaded, num_workers=1))
    other = multiprocessing.Process(target=signal.pause)
    other.start()
    other.terminate()
    other.join(60)
    print(other.exitcode)
"""


@pytest.fixture
def run(tmp_path):
    """Runs a script until it and all its processes have closed their output."""

    def run(script, method):
        path = tmp_path / "script.py"
        path.write_text(MODULE + textwrap.indent(script, "    "))
        return subprocess.run(
            [sys.executable, path, method],
            start_new_session=True,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )

    return run


@pytest.mark.parametrize("method", METHODS)
def test_workers_load_on_until_their_parent_ends_them(run, method):
    result = run(SCRIPT, method)
    assert result.stdout.split() == ["10", "0", "-15"], result.stderr
    assert result.returncode == -signal.SIGTERM


@pytest.mark.parametrize("method", METHODS)
def test_a_worker_can_terminate_its_own_children(run, method):
    result = run(CHILDREN, method)
    assert result.stdout.split() == ["-15", "-15"], result.stderr


@pytest.mark.release
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_worker_survives_the_signal_while_it_starts_and_ends_with_its_parent(run, method):
    result = run(DURING_THE_START, method)
    assert result.stdout.split() == ["9"], result.stderr
    assert result.returncode == -signal.SIGTERM


@pytest.mark.release
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_the_scripts_other_processes_and_its_preloads_stay_as_they_are(run, method):
    result = run(OTHER_PROCESSES, method)
    assert result.stdout.split() == [str(method == "forkserver"), "-15"], result.stderr
