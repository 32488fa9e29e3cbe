"""The command of ``diloco-learner train`` gets each interrupt once, from any sender."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import EXIT_TERMINATED

pytestmark = [pytest.mark.release, pytest.mark.skipif(sys.platform != "linux", reason="Linux only")]

SCRIPT = """
import os, signal, sys
if sys.argv[1] == "own":
    os.setpgid(0, 0)
signal.pthread_sigmask(signal.SIG_BLOCK, numbers := {signal.SIGINT, signal.SIGTERM})
with open("signals", "a", buffering=1) as log:
    while signal.sigwait(numbers) == signal.SIGINT:
        log.write("SIGINT\\n")
"""


@pytest.mark.parametrize(
    ("sender", "group"), [("terminal", "same"), ("terminal", "own"), ("kill", "same")]
)
def test_an_interrupt_arrives_once(tmp_path, sender, group):
    command = shlex.join([sys.executable, "-c", SCRIPT, group])
    train = [sys.executable, "-m", "learner_client.cli", "train", "--learner-id=a"]
    log = tmp_path / "signals"
    with contextlib.ExitStack() as stack:
        keyboard, terminal = (stack.enter_context(os.fdopen(x, "r+b", 0)) for x in os.openpty())
        words = ["setsid", "--ctty", *train, f"--command={command}"]
        launcher = stack.enter_context(subprocess.Popen(words, stdin=terminal, cwd=tmp_path))
        stack.callback(launcher.terminate)
        wait_for(log.exists, "the script")
        if sender == "terminal":
            keyboard.write(b"\x03")
        else:
            launcher.send_signal(signal.SIGINT)
        wait_for(log.read_text, "the interrupt")
    assert (launcher.returncode, log.read_text()) == (EXIT_TERMINATED, "SIGINT\n")
