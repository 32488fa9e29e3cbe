"""Judges the end of a user's command by its exit code, its journal and its output."""

import re
import signal
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import (
    EXIT_OK,
    EXIT_RETRY,
    EXIT_STORAGE,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    EXIT_USAGE,
    DilocoError,
    Reason,
)
from learner_client.launcher.attempt import AttemptProgress
from learner_client.launcher.output import Cause, Failure, library_error_in

_CANNOT_START: Final = re.compile(
    r"(ModuleNotFound|Import|Syntax|Indentation|Tab|Name)Error\b|.*: can't open file '"
)
_CANNOT_START_CODES: Final = frozenset({2, 126, 127})
"""Exit codes for wrong arguments, and a shell's codes for a program that it cannot start."""
_SIGNALLED: Final = 128
"""A shell adds this to the number of the signal that has ended a command."""
_LOCAL_RESOURCES: Final = (Reason.PORT_IN_USE, Reason.DEVICE_UNAVAILABLE, Reason.DATA_MISSING)


@dataclass(frozen=True, slots=True)
class Verdict:
    """How a command ended.

    Attributes:
        exit_code: one of ours if it applies, or else the command's own.
        error: the error of the library that ended the command, if a retry alone cannot help.
    """

    exit_code: int
    error: DilocoError | None = None

    @property
    def fails_run(self) -> bool:
        """Whether the script or its settings are at fault. A fault of one machine can pass."""
        if self.error is None:
            return False
        return self.exit_code != EXIT_STORAGE and self.error.reason not in _LOCAL_RESOURCES


def judge(code: int, failure: Failure, progress: AttemptProgress, *, is_stopped: bool) -> Verdict:
    """Returns the verdict on a command with this exit code, which is negative for a signal.

    A command that ``is_stopped`` was asked to stop. It is then not done, even if it exits with 0.
    """
    if code == EXIT_OK and (progress.finished or progress.drained):
        return Verdict(EXIT_OK if progress.finished else EXIT_TOLD_TO_LEAVE)
    if is_stopped:
        return Verdict(EXIT_TERMINATED)
    if code == EXIT_OK:
        return Verdict(code)
    if progress.drained and not progress.finished:
        return Verdict(EXIT_TOLD_TO_LEAVE)
    # The output has the errors that the journal lacks: those of a constructor or of another rank.
    # Python and torchrun exit with 1 after any exception.
    printed = library_error_in(failure.error) if code == 1 else None
    # A script that has caught an error may ask for a restart, or to be left out.
    recorded = None if code in {EXIT_RETRY, EXIT_TOLD_TO_LEAVE} else progress.error
    for error in (recorded, printed):
        if error is not None and error.is_permanent:
            return Verdict(error.exit_code, error)
    if failure.cause is not Cause.OWN:
        return Verdict(EXIT_TERMINATED if failure.cause is Cause.TERMINATED else EXIT_RETRY)
    if printed is not None:
        return Verdict(printed.exit_code)
    cannot_start = code in _CANNOT_START_CODES or (code == 1 and _CANNOT_START.match(failure.error))
    if (cannot_start and not progress.num_steps) or (is_own_failure(code) and progress.is_over):
        return Verdict(EXIT_USAGE)
    return Verdict(code if code > 0 else _SIGNALLED - code)


def is_own_failure(code: int) -> bool:
    """Returns whether an exit code means that the command has failed, and was not interrupted."""
    is_signalled = code < 0 or code - _SIGNALLED in signal.valid_signals()
    return not is_signalled and code not in {EXIT_OK, EXIT_RETRY, EXIT_TOLD_TO_LEAVE}
