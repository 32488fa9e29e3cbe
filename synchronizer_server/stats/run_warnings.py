"""The run's warnings: problems that stop nothing, but that an operator should see.

Status, status page and metrics show this list. The console, the report and the verdict of a chaos
scenario follow from it too.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.text import printable
from decoupled_diloco.v1 import admin_pb2

logger = logging.getLogger(__name__)

MAX_WARNINGS: Final = 128
MAX_MESSAGE_CHARS: Final = 1000

_ALWAYS_WRITTEN: Final = 10
_REPEAT_AFTER_S: Final = 60.0


@dataclass(slots=True)
class _Entry:
    message: str = ""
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
        self._entries: dict[tuple[Reason, str], _Entry] = {}

    def warn(self, reason: Reason, subject: str, message: str) -> None:
        """Lists, logs and journals a warning. One that keeps repeating is written once a minute.

        Args:
            reason: its code.
            subject: a learner id, or a part of the run such as ``snapshot``.
            message: the cause and the remedy.
        """
        now = self._clock()
        entry = self._entries.pop((reason, subject), None) or _Entry()
        self._entries[reason, subject] = entry
        if len(self._entries) > MAX_WARNINGS:
            del self._entries[next(iter(self._entries))]
        is_news = entry.is_resolved or entry.count < _ALWAYS_WRITTEN
        one_line = " ".join(message[:MAX_MESSAGE_CHARS].split())
        entry.message = printable(one_line)[:MAX_MESSAGE_CHARS]
        entry.global_step = self._global_step()
        entry.raised_at = now
        entry.is_resolved = False
        entry.count += 1
        self.counts[reason] += 1
        if is_news or now >= entry.written_at + _REPEAT_AFTER_S:
            entry.written_at = now
            logger.warning("%s: %s: %s", subject, reason, entry.message)
            self._write("warning", reason, subject, message=entry.message)

    def resolve(self, reason: Reason, subject: str) -> None:
        """Marks a warning as resolved, if there is one. It stays in the list."""
        entry = self._entries.get((reason, subject))
        if entry is not None and not entry.is_resolved:
            entry.is_resolved = True
            logger.info("%s: %s is resolved", subject, reason)
            self._write("warning_resolved", reason, subject)

    def set(self, reason: Reason, subject: str, message: str) -> None:
        """Warns, or resolves the warning if the message is empty."""
        if message:
            self.warn(reason, subject, message)
        else:
            self.resolve(reason, subject)

    def to_messages(self) -> list[admin_pb2.RunWarning]:
        """Returns the list, oldest first."""
        now = self._clock()
        return [
            admin_pb2.RunWarning(
                reason=str(reason),
                subject=subject,
                message=x.message,
                global_step=x.global_step,
                seconds_ago=now - x.raised_at,
                count=x.count,
                resolved=x.is_resolved,
            )
            for (reason, subject), x in self._entries.items()
        ]

    def _write(self, kind: str, reason: Reason, subject: str, **more: str) -> None:
        step = self._global_step()
        self._journal.write(kind, reason=str(reason), subject=subject, global_step=step, **more)
