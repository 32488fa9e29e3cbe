"""Sums how long merging waited, by reason, from the marks of one synchronizer.

A wait counts from when the synchronizer logs it, shortly after it began; short waits are never
logged. It ends when the synchronizer logs its end or exits. A paused process can log nothing, so it
logs the whole pause afterwards.
"""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from decoupled_diloco.telemetry.records import Mark

PAUSED: Final = "paused"
"""Reason of a wait in which the leader's process did not run. Its mark has the ``seconds``."""

_MERGING: Final = re.compile(r"seed|round \d+")
_FOLLOWS: Final = "earlier_round"
"""Reason of a round that waits for an earlier round, whose own wait gives the cause."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitTime:
    """Time in which the seed or a round waited for one reason.

    Attributes:
        reason: the wait reason code.
        times: number of waits.
        total_s: total seconds; overlapping waits count once.
        longest_s: duration of the longest wait, seconds.
        longest_detail: the last detail text of the longest wait.
    """

    reason: str
    times: int
    total_s: float
    longest_s: float
    longest_detail: str

    def __add__(self, other: WaitTime) -> WaitTime:
        longest = max(self, other, key=lambda x: x.longest_s)
        return replace(
            longest, times=self.times + other.times, total_s=self.total_s + other.total_s
        )


class Waits:
    """Follows the waits in a journal.

    Args:
        totals: the waits that ended before, by reason.
    """

    def __init__(self, totals: Mapping[str, WaitTime]) -> None:
        self.totals = dict(totals)
        self._open: dict[str, Mark] = {}
        self._now = 0.0

    def add(self, marks: Iterable[Mark]) -> None:
        """Takes the next marks of the journal, of any kind."""
        for mark in marks:
            if mark.kind in {"start", "stop"}:
                # The waits of a killed process end at its last record.
                self.end_all(mark.time if mark.kind == "stop" else 0.0)
            self._now = max(self._now, mark.time)
            subject = _text(mark, "subject")
            reason = _text(mark, "reason")
            if mark.kind == "wait" and reason == PAUSED:
                self._open[subject] = replace(mark, time=mark.time - _seconds(mark))
                self._end(subject, mark.time)
            if mark.kind != "wait" or not _MERGING.fullmatch(subject):
                continue
            before = self._open.get(subject)
            if before is not None and _text(before, "reason") == reason:
                self._open[subject] = replace(mark, time=before.time)
                continue
            if before is not None:
                self._end(subject, mark.time)
            if reason and reason != _FOLLOWS:
                self._open[subject] = mark

    def end_all(self, time: float) -> None:
        """Ends the open waits at a unix time, or at the last mark if that is later."""
        for subject in list(self._open):
            self._end(subject, max(time, self._now))

    def open_marks(self) -> list[Mark]:
        """Returns marks from which another instance can continue the waits that have not ended."""
        now = Mark(kind="waiting", time=self._now, values={})
        return [*self._open.values(), now] if self._open else []

    def _end(self, subject: str, time: float) -> None:
        wait = self._open.pop(subject)
        reason = _text(wait, "reason")
        # Time that overlaps another open wait is counted when that one ends.
        overlaps = [x.time for x in self._open.values() if _text(x, "reason") == reason]
        ended = WaitTime(
            reason=reason,
            times=1,
            total_s=max(min([time, *overlaps]) - wait.time, 0.0),
            longest_s=max(time - wait.time, 0.0),
            longest_detail=_text(wait, "detail"),
        )
        self.totals[reason] = self.totals[reason] + ended if reason in self.totals else ended


def _seconds(mark: Mark) -> float:
    seconds = mark.values.get("seconds")
    return seconds if isinstance(seconds, float) and 0 < seconds < math.inf else 0.0


def _text(mark: Mark, key: str) -> str:
    return str(mark.values.get(key, ""))
