"""A program that the tests fork behaves like one in a new interpreter."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.process import DIE_WITH_PARENT
from diloco_fleet.local.launch import launch_command
from diloco_fleet.local.process_tree import reaper_command
from tests.support.forking.programs import is_forkable

pytestmark = pytest.mark.integration

# The string makes the script forkable without the cost of the import in a new interpreter.
PRELUDE = '"""\nimport torch\n"""\nimport atexit, json, os, signal, sys, threading\n'
DESCRIBE = """
import ctypes
ctypes.CDLL(None).prctl(2, ctypes.byref(on_death := ctypes.c_int()))  # PR_GET_PDEATHSIG
print(json.dumps({
    "forked": "torch" in sys.modules,
    "names": [__name__, __file__, sys.argv, sys.orig_argv, sys.path, os.getcwd()],
    "command": open("/proc/self/cmdline").read().rstrip("\\0"),
    "variable": os.environ["GIVEN"],
    "input": sys.stdin.read(),
    "files": sorted(os.listdir("/proc/self/fd")),
    "is_child": os.getppid() == int(sys.argv[1]),
    "on_death": on_death.value,
    "leads": [os.getsid(0) == os.getpid(), os.getpgid(0) == os.getpid()],
    "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    "handlers": [str(signal.getsignal(x)) for x in (signal.SIGTERM, signal.SIGPIPE)],
    "buffering": [(x.line_buffering, x.write_through) for x in (sys.stdout, sys.stderr)],
}))
"""


@pytest.fixture
def script(tmp_path, fork_client, monkeypatch):
    """Writes a script and returns its command."""
    if fork_client is None:
        pytest.skip("forking is turned off")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")

    def write(text: str) -> list[str]:
        (tmp_path / "script.py").write_text(PRELUDE + text)
        return [sys.executable, str(tmp_path / "script.py")]

    return write


def forked_and_fresh(fork_client, command, **options) -> list[subprocess.CompletedProcess[str]]:
    results = []
    for enabled in (True, False):
        fork_client.set_enabled(enabled)
        results += [subprocess.run(command, capture_output=True, text=True, check=False, **options)]
    return results


@pytest.mark.each_value
@pytest.mark.parametrize("wrapper", ["none", "harness", "launch", "reaper"])
@pytest.mark.parametrize("varied", [False, True])
def test_a_fork_starts_in_the_same_state(script, fork_client, tmp_path, wrapper, varied):
    command = [*script(DESCRIBE), str(os.getpid()), "two words"]
    switches = dict.fromkeys(("PYTHONUNBUFFERED", "PYTHONSAFEPATH"), "1" if varied else "")
    with (tmp_path / "passed").open("wb") as passed:
        commands = {
            "none": command,
            "harness": [*DIE_WITH_PARENT, *command],
            "launch": launch_command(command),
            "reaper": reaper_command(command, passed.fileno()),
        }
        results = forked_and_fresh(
            fork_client,
            commands[wrapper],
            input="hello",
            cwd=tmp_path,
            env=os.environ | switches | {"GIVEN": "a=b", "PYTHONPATH": str(tmp_path / "more")},
            pass_fds=[passed.fileno()],
            start_new_session=varied,
        )
    forked, fresh = (json.loads(result.stdout) for result in results)
    assert (forked.pop("forked"), fresh.pop("forked")) == (True, False)
    assert forked == fresh


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("threading.Timer(0.05, print, ['thread']).start()", 0),
        ("file = open(1, 'w', closefd=False); file.write('never flushed')", 0),
        ("sys.exit(75)", 75),
        ("sys.exit('reason')", 1),
        ("1 / 0", 1),
        ("signal.raise_signal(signal.SIGTERM)", -signal.SIGTERM),
        ("raise KeyboardInterrupt", -signal.SIGINT),
    ],
)
def test_a_fork_ends_in_the_same_way(script, fork_client, ending, code):
    command = script(f"atexit.register(print, 'exit')\n{ending}")
    forked, fresh = forked_and_fresh(fork_client, command)
    assert forked.returncode == fresh.returncode == code
    assert (forked.stdout, forked.stderr) == (fresh.stdout, fresh.stderr)


@pytest.mark.release
def test_a_fork_imports_the_project_from_its_own_path(script, fork_client, tmp_path):
    (package := tmp_path / "release/learner_client").mkdir(parents=True)
    (package / "__init__.py").touch()
    command = script("import learner_client; print(learner_client.__file__)")
    for path in ("", str(package.parent)):
        variables = os.environ | {"PYTHONPATH": path}
        forked, fresh = forked_and_fresh(fork_client, command, env=variables)
        assert forked.stdout == fresh.stdout
    assert forked.stdout.startswith(str(package))


def test_a_fork_can_be_frozen_and_killed(script):
    with subprocess.Popen(script("sys.stdin.read()"), stdin=subprocess.PIPE) as process:
        process.send_signal(signal.SIGSTOP)
        _, status = os.waitpid(process.pid, os.WUNTRACED)
        process.kill()
    assert os.WIFSTOPPED(status)
    assert process.returncode == -signal.SIGKILL


@pytest.mark.release
def test_a_launcher_forks_its_children_with_different_random_states(script, tmp_path):
    _, path = script(
        "import random\n"
        "torch, numpy = sys.modules['torch'], sys.modules['numpy']\n"
        "draws = [torch.initial_seed(), numpy.random.rand(), random.random()]\n"
        "open(os.environ['RANK'], 'w').write(json.dumps([os.getppid(), *draws]))"
    )
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    one_seed = os.environ | {"PYTHONHASHSEED": "0"}  # Otherwise only rank 0 is forked.
    with subprocess.Popen([*torchrun, path], cwd=tmp_path, env=one_seed) as launcher:
        assert launcher.wait() == 0
    first, second = (json.loads((tmp_path / rank).read_text()) for rank in "01")
    assert first[0] == second[0] == launcher.pid
    assert not set(first[1:]) & set(second[1:])


def test_programs_that_need_a_new_interpreter_get_one(tmp_path: Path):
    def forks(*arguments: str, **variables: str) -> bool:
        command = launch_command([sys.executable, *arguments])
        return is_forkable(command, {"OMP_NUM_THREADS": "1"} | variables, str(tmp_path))

    (tmp_path / "sitecustomize.py").touch()
    assert forks("-m", "learner_client.cli")
    assert not forks("-m", "learner_client.cli", PYTHONPATH=str(tmp_path))
    assert not forks("-m", "learner_client.cli", OMP_NUM_THREADS="2")
    assert not forks("-m", "synchronizer_server.cli")
    assert not forks("-c", "import torch")
