"""Measures the progress of long work, so that a timeout runs only while the work is stalled."""

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_REMINDER_S: Final = 15.0
_TRACKING: ContextVar[ProgressMeter | None] = ContextVar("progress_meter", default=None)


class ProgressMeter:
    """Counts the advances of some work. Any thread may advance or read it.

    Attributes:
        count: changes with every advance. It has no unit.
    """

    def __init__(self) -> None:
        self.count = 0
        self._furthest: dict[Hashable, int] = {}

    def advance(self) -> None:
        """Records an advance."""
        self.count += 1

    def reach(self, item: Hashable, position: int) -> None:
        """Advances if ``position`` is the furthest yet in ``item``. A retry is thus no advance."""
        if position > self._furthest.get(item, -1):
            self._furthest[item] = position
            self.advance()

    def forget_positions(self) -> None:
        """Lets items count from their start again, for example to fetch them in a later version."""
        self._furthest.clear()

    @contextmanager
    def tracking(self) -> Iterator[None]:
        """Counts this thread's calls of `note_progress`, even from inside a user's callback."""
        with _TRACKING.set(self):
            yield


def note_progress() -> None:
    """Advances the meter that is tracking this thread, if there is one."""
    if (meter := _TRACKING.get()) is not None:
        meter.advance()


class Reminder:
    """Spaces the log lines that show the progress of a long wait.

    Args:
        clock: returns monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._due_at = clock() + _REMINDER_S

    def is_due(self) -> bool:
        """Whether to log a line now. If so, the next interval begins."""
        if self._clock() < self._due_at:
            return False
        self._due_at = self._clock() + _REMINDER_S
        return True


class Watchdog:
    """Detects that a meter stands still. It notices an advance only when it is polled.

    Args:
        limit_s: seconds allowed without an advance.
        clock: returns monotonic seconds.
    """

    def __init__(self, meter: ProgressMeter, limit_s: float, clock: Callable[[], float]) -> None:
        self._meter = meter
        self._limit_s = limit_s
        self._clock = clock
        self._count = meter.count
        self._advanced_at = clock()

    def has_expired(self) -> bool:
        """Whether the meter has not advanced for ``limit_s``."""
        now = self._clock()
        count = self._meter.count
        if count != self._count:
            self._count = count
            self._advanced_at = now
        return now >= self._advanced_at + self._limit_s
