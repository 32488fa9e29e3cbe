"""The run's warnings: problems that stop nothing, but that an operator should see.

Status, status page and metrics show this list. The console, the report and the verdict of a chaos
scenario follow from it too.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.text import MAX_OUTPUT_CHARS, printable
from decoupled_diloco.v1 import admin_pb2

logger = logging.getLogger(__name__)

MAX_WARNINGS: Final = 128
MAX_MESSAGE_CHARS: Final = 1000

_ALWAYS_WRITTEN: Final = 10
_REPEAT_AFTER_S: Final = 60.0
_EVENTS: Final = frozenset({Reason.FRESH_STATE, Reason.WEIGHTS_REPLACED, Reason.DATA_SET_ASIDE})
"""The reasons that tell of something past, which no remedy undoes. The report still lists them."""


@dataclass(slots=True)
class _Warning:
    message: str = ""
    output: str = ""
    global_step: int = 0
    raised_at: float = 0.0
    written_at: float = 0.0
    count: int = 0
    is_resolved: bool = False


class RunWarnings:
    """The newest warnings of one term, one per reason and subject. Use it in the event loop.

    Args:
        journal: receives the events ``warning`` and ``warning_resolved``.
        clock: monotonic seconds.
        global_step: returns the last committed global step.

    Attributes:
        counts: the number of warnings by reason, including those that the list has dropped.
    """

    def __init__(
        self, journal: Journal, clock: Callable[[], float], global_step: Callable[[], int]
    ) -> None:
        self.counts: Counter[Reason] = Counter()
        self._journal = journal
        self._clock = clock
        self._global_step = global_step
        self._warnings: dict[tuple[Reason, str], _Warning] = {}

    def warn(self, reason: Reason, subject: str, message: str, output: str = "") -> None:
        """Lists, logs and journals a warning. One that keeps repeating is written once a minute.

        Args:
            reason: its code.
            subject: a learner id, or a part of the run such as ``snapshot``.
            message: the cause and the remedy.
            output: lines of a process, which the status shows below the message.
        """
        now = self._clock()
        warning = self._warnings.pop((reason, subject), None) or _Warning()
        self._warnings[reason, subject] = warning
        if len(self._warnings) > MAX_WARNINGS:
            del self._warnings[next(iter(self._warnings))]
        is_news = warning.is_resolved or warning.count < _ALWAYS_WRITTEN
        one_line = " ".join(message[:MAX_MESSAGE_CHARS].split())
        warning.message = printable(one_line)[:MAX_MESSAGE_CHARS]
        warning.output = printable(output[-MAX_OUTPUT_CHARS:])[-MAX_OUTPUT_CHARS:]
        warning.global_step = self._global_step()
        warning.raised_at = now
        warning.is_resolved = False
        warning.count += 1
        self.counts[reason] += 1
        if is_news or now >= warning.written_at + _REPEAT_AFTER_S:
            warning.written_at = now
            logger.warning("%s: %s: %s", subject, reason, warning.message)
            quoted = {"output": warning.output} if output else {}
            self._write("warning", reason, subject, message=warning.message, **quoted)

    def warn_of_failure(self, learner_id: str, notice: str) -> None:
        """Warns of a failed learner, given a line with the cause and then its last output."""
        cause, _, output = notice.partition("\n")
        self.warn(Reason.LEARNER_FAILED, learner_id, cause, output)

    def failures(self) -> dict[str, str]:
        """Returns the cause of each learner's failure that is not resolved, the newest last."""
        return {
            subject: x.message
            for (reason, subject), x in self._warnings.items()
            if reason is Reason.LEARNER_FAILED and not x.is_resolved
        }

    def resolve(self, reason: Reason, subject: str) -> None:
        """Marks a warning as resolved, if there is one. It stays in the list."""
        warning = self._warnings.get((reason, subject))
        if warning is not None and not warning.is_resolved:
            warning.is_resolved = True
            logger.info("%s: %s is resolved", subject, reason)
            self._write("warning_resolved", reason, subject)

    def resolve_all(self, subject: str, reasons: Collection[Reason] = frozenset(Reason)) -> None:
        """Resolves a subject's warnings, of some reasons or of all."""
        for reason, about in self._warnings:
            if about == subject and reason in reasons:
                self.resolve(reason, subject)

    def resolve_events(self, before_step: int) -> None:
        """Resolves the warnings of single events that last happened before this global step."""
        for (reason, subject), warning in self._warnings.items():
            if reason in _EVENTS and warning.global_step < before_step:
                self.resolve(reason, subject)

    def set(self, reason: Reason, subject: str, message: str) -> None:
        """Warns, or resolves the warning if the message is empty."""
        if message:
            self.warn(reason, subject, message)
        else:
            self.resolve(reason, subject)

    def keep_open(
        self, reasons: Collection[Reason], messages: Mapping[tuple[Reason, str], str]
    ) -> None:
        """Makes these the only open warnings of some reasons. One that is open is not repeated."""
        were_open = [
            key for key, x in self._warnings.items() if key[0] in reasons and not x.is_resolved
        ]
        for key in were_open:
            if key not in messages:
                self.resolve(*key)
        for key, message in messages.items():
            if key not in were_open:
                self.warn(*key, message)

    def open_reasons(self) -> frozenset[str]:
        """Returns the reason codes of the warnings that are not resolved."""
        return frozenset(str(key[0]) for key, x in self._warnings.items() if not x.is_resolved)

    def to_messages(self) -> list[admin_pb2.RunWarning]:
        """Returns the list, oldest first."""
        now = self._clock()
        return [
            admin_pb2.RunWarning(
                reason=str(reason),
                subject=subject,
                message=f"{x.message}\n{x.output}" if x.output else x.message,
                global_step=x.global_step,
                seconds_ago=now - x.raised_at,
                count=x.count,
                resolved=x.is_resolved,
            )
            for (reason, subject), x in self._warnings.items()
        ]

    def _write(self, kind: str, reason: Reason, subject: str, **more: str) -> None:
        step = self._global_step()
        self._journal.write(kind, reason=str(reason), subject=subject, global_step=step, **more)
