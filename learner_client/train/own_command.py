"""Runs a user's command in place of the shipped trainer, as the main process of a container.

The command gets this learner's id, certificate, journal and checkpoint folder as variables. Its
outcome becomes one of our exit codes, by which an orchestrator decides whether a restart can help.
"""

from __future__ import annotations

import logging
import math
import os
import re
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from io import BufferedReader
from typing import Final, cast

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.errors import (
    EXIT_OK,
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    EXIT_USAGE,
    Reason,
    UsageError,
)
from decoupled_diloco.processes import adopt_orphans, end_descendants
from learner_client.config.command_line import split_command
from learner_client.config.settings import LearnerSettings
from learner_client.integrations.launching import integration_variables
from learner_client.monitoring.attempt import Attempt, AttemptProgress, library_error_in
from learner_client.train.rank_failures import Cause, Failure, failure_in, spans_machines

logger = logging.getLogger(__name__)

_CONSUMED: Final = ("command", "learner_id_file", "tls_pool")
"""Settings that this process has acted on, and that the command must not act on again."""
_PERMANENT_ERROR: Final = re.compile(
    r"(ModuleNotFound|Import|Syntax|Indentation|Tab|Name)Error\b|.*: can't open file '"
)
_PERMANENT_CODES: Final = frozenset({2, 126, 127})
"""Exit codes for wrong arguments, and a shell's codes for a program that it cannot start."""
_KEPT_LINES: Final = 4000
_MAX_LINE_BYTES: Final = 4096
_FLUSH_S: Final = 2.0
_EXIT_S: Final = 2
"""Time for a script to exit once its stop timeout is over."""


def run_command(settings: LearnerSettings, given: frozenset[str]) -> int:
    """Runs ``settings.command`` to its end, forwards stop signals, and returns the exit code.

    Args:
        settings: with a learner id.
        given: names of the settings that the user gave. They are passed on as variables.

    Raises:
        UsageError: CONFIG_INVALID if the command cannot be started, CONFIG_CONFLICT if it ends
            without using the library that ``settings.integration`` names.
        DilocoError: ENDED_EARLY with ``fail_if_ended_early``.
    """
    journal = settings.journal or settings.run_dir / "metrics" / f"{settings.learner_id}.jsonl"
    attempt = Attempt(None, journal)
    variables = _variables(settings, given) | {f"{ENV_PREFIX}JOURNAL": str(journal.absolute())}
    command = split_command(settings.command)
    process = _start(command, variables)
    stopped = threading.Event()

    def forward(number: int, _frame: object) -> None:
        stopped.set()
        if sys.platform == "linux":
            adopt_orphans()
        process.send_signal(number)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, forward)
    lines: deque[bytes] = deque(maxlen=_KEPT_LINES)
    copier = threading.Thread(target=_copy, args=(process.stderr, lines), daemon=True)
    copier.start()
    code = process.wait()
    if stopped.is_set() and sys.platform == "linux":
        # A shell ends at once, and our exit would end the container before the script has saved.
        end_descendants(settings.stop_timeout_s + _EXIT_S)
    copier.join(_FLUSH_S)  # An orphaned descendant may keep the pipe open.
    output = b"".join(lines.copy()).decode(errors="replace")
    has_remote_ranks, progress = spans_machines(command, variables), attempt.progress()
    failure = failure_in(output, has_remote_ranks=has_remote_ranks)
    result = exit_code_for(code, failure, progress, is_stopped=stopped.is_set())
    # Only the machine of rank 0 has a journal.
    if result == EXIT_OK and settings.integration and not (progress.joined or has_remote_ranks):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the command ended without training with {settings.integration}, so it never joined "
            "the run; name the library that it uses, and let it keep the inherited PYTHONPATH",
        )
    if result == EXIT_OK and settings.fail_if_ended_early:
        attempt.progress().check_not_early()
    if result == EXIT_USAGE:
        why = failure.error or f"code {code}"
        logger.error("the command failed, and a restart cannot help: %s", why)
    return settings.drained_exit_code if result == EXIT_TOLD_TO_LEAVE else result


def exit_code_for(
    code: int, failure: Failure, progress: AttemptProgress, *, is_stopped: bool
) -> int:
    """Translates the end of a command into one of our exit codes.

    Args:
        code: the command's exit code; negative for a signal.
        failure: according to its output.
        progress: according to its journal.
        is_stopped: whether it was asked to stop. It is then not done, even if it exits with 0.
    """
    if code == EXIT_OK and (progress.finished or progress.drained):
        return EXIT_TOLD_TO_LEAVE if not progress.finished else EXIT_OK
    if is_stopped:
        return EXIT_TERMINATED
    if code != EXIT_OK and failure.cause is not Cause.OWN:
        return EXIT_TERMINATED if failure.cause is Cause.TERMINATED else EXIT_RETRY
    if code < 0:
        return 128 - code
    error = failure.error
    # Python and torchrun exit with 1 after any exception.
    if code == 1 and (ours := library_error_in(error)) is not None:
        return ours.exit_code
    is_permanent = code in _PERMANENT_CODES or (code == 1 and _PERMANENT_ERROR.match(error))
    return EXIT_USAGE if is_permanent and not progress.num_steps else code


def torchrun_stop_variable(stop_timeout_s: float, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variable that keeps torchrun from killing its ranks while they still save."""
    name = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
    return {name: environ.get(name) or str(math.ceil(stop_timeout_s) + _EXIT_S)}


def _variables(settings: LearnerSettings, given: frozenset[str]) -> dict[str, str]:
    variables = {**os.environ, **torchrun_stop_variable(settings.stop_timeout_s, os.environ)}
    variables |= integration_variables(settings.integration, os.environ)
    if settings.recover != "params":
        # An empty variable turns checkpoints off, as in a pod whose run directory is temporary.
        folder = settings.run_dir.absolute() / "checkpoints"
        variables.setdefault(f"{ENV_PREFIX}CHECKPOINTS", str(folder))
    for setting in settings_of(LearnerSettings):
        name, value = ENV_PREFIX + setting.name.upper(), getattr(settings, setting.name)
        if setting.name in _CONSUMED:
            variables.pop(name, None)
        # A script has no default address, and another default for `recover`.
        elif setting.name in {*given, "address", "recover"} or value != setting.default:
            variables[name] = ",".join(value) if isinstance(value, tuple) else str(value)
    return variables


def _start(command: tuple[str, ...], variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(command, env=variables, stderr=subprocess.PIPE)
    except OSError as error:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"the command {command[0]!r} cannot be started ({error.strerror}); name a program that "
            "is on PATH, as in: python train.py",
        ) from error


def _copy(source: object, lines: deque[bytes]) -> None:
    """Copies the command's stderr to ours without delay, and keeps its last lines."""
    while chunk := cast("BufferedReader", source).read1():
        with suppress(OSError):  # The command would block if we stopped reading.
            sys.stderr.buffer.write(chunk)
            sys.stderr.buffer.flush()
        lines.extend(line[-_MAX_LINE_BYTES:] for line in chunk.splitlines(keepends=True))
