"""``diloco join``: makes this machine a learner of a run elsewhere, and keeps it training.

The launcher, ``diloco-learner train``, gets and renews the certificate, and judges how the user's
command has ended. This command adds what a scheduler would: a folder, an id and restarts.
"""

import logging
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

import click

from decoupled_diloco.config.loading import ENV_PREFIX, click_options, load_settings, variables_for
from decoupled_diloco.errors import EXIT_OK, EXIT_RETRY, EXIT_TERMINATED, conflict, invalid
from decoupled_diloco.files import make_private_folder, storage_errors
from decoupled_diloco.processes import describe_exit
from decoupled_diloco.security.codes import read_code
from decoupled_diloco.telemetry.logs import configure_logging
from diloco_fleet.local.command_argument import TakesCommand
from diloco_fleet.local.process import STABLE_S, RestartPolicy
from diloco_fleet.local.process_tree import KILL_TREE, reaper_command
from diloco_fleet.local.signals import on_stop_signals
from learner_client.config.settings import LearnerSettings
from learner_client.launcher.attempt import Attempt
from learner_client.launcher.environment import setting_variables
from learner_client.launcher.identity import take_id
from learner_client.launcher.output import spans_machines

logger = logging.getLogger(__name__)

_CODE_VARIABLE: Final = f"{ENV_PREFIX}JOIN_CODE"
_LAUNCHER: Final = (sys.executable, "-Pm", "learner_client.cli", "train")
_OPTIONS: Final = ("learner_id", "checkpoints", "integration", "site", "min_nodes", "pace")

_POLICY: Final = RestartPolicy(max_restarts=sys.maxsize).for_learners()
_MAX_EQUAL_FAILURES: Final = 5
_SOUND_S: Final = 600.0
"""A command that has run for this long is not broken. Most of an island's nodes see no steps."""


@click.command(cls=TakesCommand)
@click.argument("code", required=False)
@click.option(
    "--run-dir",
    type=click.Path(path_type=Path),
    help="folder for the id, certificate and checkpoints [default: in joined/]",
)
@click_options(LearnerSettings, include=_OPTIONS)
def command(code: str | None, command: tuple[str, ...], **flags: object) -> int:
    """Train on this machine as a learner of a run elsewhere.

    CODE is the word that the hub or `diloco invite` has printed, or a file with it. It defaults to
    DILOCO_JOIN_CODE. Your command is restarted until the run is complete. To come back after a
    stop, repeat the same line in the same folder, even if the code has expired.

    For torchrun on several nodes, run this on each of them, with the same --learner-id.
    """
    given = code or os.environ.get(_CODE_VARIABLE)
    if not given or not command:
        raise click.UsageError("give a code and a command: diloco join CODE -- python train.py")
    parsed = read_code(given)
    if code in sys.argv and not os.path.isfile(given):
        _hide(given)
    folder = Path("joined", f"{parsed.run_id}-{parsed.fingerprint.hex()[:8]}")
    flags = {**flags, "join_code": given, "command": shlex.join(command)}
    environ = variables_for(LearnerSettings, os.environ)
    settings = load_settings(
        LearnerSettings, flags=flags, environ=environ, defaults={"run_dir": folder}
    ).value
    is_island = spans_machines(command, os.environ)
    chosen = {name: getattr(settings, name) for name in flags if flags[name] is not None}
    chosen |= _place(settings, is_island=is_island)
    configure_logging(log_format="text", process="join")
    logger.info("joining as %s, with its files in %s", chosen["learner_id"], settings.run_dir)
    variables = {**os.environ, **setting_variables(chosen)}
    restarts = _Restarts(variables, chosen["journal"], is_island=is_island)
    with on_stop_signals(restarts.on_signal):
        return restarts.run()


def _hide(code: str) -> NoReturn:
    """Starts again with the code in a variable, because other accounts can read arguments."""
    arguments = sys.argv[1:]
    arguments.remove(code)
    program = [sys.executable, "-Pm", "diloco_fleet.cli", *arguments]
    os.execve(sys.executable, program, {**os.environ, _CODE_VARIABLE: code})


def _place(settings: LearnerSettings, *, is_island: bool) -> dict[str, Any]:
    """Creates the folder, and returns the settings that give this machine its place in it."""
    folder = settings.run_dir.absolute()
    if is_island and not settings.learner_id:
        raise invalid(
            "the command spans several nodes, which are one learner; give all of them the same "
            "--learner-id, such as --learner-id east"
        )
    with storage_errors(folder, "creating"):
        make_private_folder(folder)
    host = re.sub(r"[^\w-]", "", socket.gethostname().partition(".")[0], flags=re.ASCII) or "site"
    learner_id = settings.learner_id or take_id(folder / "ids", folder, host, "", prefix=host)
    # An island's nodes may share the folder, but a launcher must see only its own node's journal.
    node = f".{os.environ.get('PET_NODE_RANK', host)}" if is_island else ""
    journal = settings.journal or folder / "metrics" / f"{learner_id}{node}.jsonl"
    return {"run_dir": folder, "learner_id": learner_id, "journal": journal}


class _Restarts:
    """Runs the launcher until its work is done, a restart cannot help, or a signal stops it.

    A signal lets the command save its state, and a second Ctrl-C kills it.
    """

    def __init__(self, variables: Mapping[str, str], journal: Path, *, is_island: bool) -> None:
        self._variables = variables
        self._journal = journal
        self._is_island = is_island
        self._stopped = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None

    def run(self) -> int:
        """Returns the exit code. Raises UsageError if the command never joins."""
        num_short_runs = 0
        failures: list[tuple[int, int]] = []
        while True:
            attempt = Attempt(None, self._journal)
            began = time.monotonic()
            code = self._run_once()
            lasted_s = time.monotonic() - began
            progress = attempt.progress()
            if code == EXIT_OK and not (progress.joined or self._is_island):
                raise conflict(
                    "the command ended without joining the run; it must enter a Learner or Island, "
                    "use a callback, or run the trainer that --integration names"
                )
            num_short_runs = num_short_runs + 1 if lasted_s < STABLE_S else 0
            delay_s = _POLICY.delay_s(code, num_short_runs)
            if code == EXIT_OK or delay_s is None or progress.finished:
                return code
            # An absent hub or a lost node may come back at any time.
            if code >= 0 and code not in {EXIT_RETRY, EXIT_TERMINATED}:
                failure = (code, progress.num_steps)
                is_repeated = failure in failures and lasted_s < _SOUND_S
                failures = [*failures, failure] if is_repeated else [failure]
            if len(failures) >= _MAX_EQUAL_FAILURES:
                logger.error("giving up: the command has failed %d times alike", len(failures))
                return code
            if not self._stopped.is_set():
                logger.warning("restarting in %g s after %s", delay_s, describe_exit(code))
            if self._stopped.wait(delay_s):
                return EXIT_TERMINATED

    def _run_once(self) -> int:
        with open(os.devnull, "wb") as unread:
            pipe = unread.fileno()
            # A new session keeps Ctrl-C at the terminal from reaching the command twice.
            self._process = subprocess.Popen(
                reaper_command(_LAUNCHER, pipe) if sys.platform == "linux" else _LAUNCHER,
                env=self._variables,
                stdin=subprocess.DEVNULL,
                pass_fds=[pipe],
                start_new_session=True,
            )
        if self._stopped.is_set():  # The signal came before the process existed.
            self._process.terminate()
        return self._process.wait()

    def on_signal(self, number: signal.Signals) -> None:
        is_impatient = self._stopped.is_set() and number == signal.SIGINT
        self._stopped.set()
        if self._process is not None:
            self._process.send_signal(KILL_TREE if is_impatient else signal.SIGTERM)
