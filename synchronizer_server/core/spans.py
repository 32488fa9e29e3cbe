"""Lets one step of a slower learner serve all the rounds that fall into it.

A round's update overwrites the work of each learner that the round left out. A slower learner
therefore copies more fragments at the end of a step, and the following rounds pull these copies
while it computes the next step. The number of rounds that a step serves is its *span*.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final

from synchronizer_server.core.pacing import SLOWER, Pace

_MARGIN: Final = 1.25
"""A span also covers a step that takes this much longer than usual."""

_SLOWER_IF_NEEDED: Final = 1.15
"""Rounds that wait for every learner lose no work, so a small difference is not worth copies."""

_REMEMBERED_REPORTS: Final = 20
_LAPS_BEHIND: Final = 2


def longest_span(num_fragments: int, *, is_needed: bool = False) -> int:
    """The most rounds that one step serves, which bounds the copies that a learner holds.

    Beyond half of the fragments, a learner would copy those that it has just overwritten. Updates
    overwrite the step in which they arrive, so a span of n loses n / P of the work. If the quorum
    needs every learner, rounds wait rather than lose more than a quarter.
    """
    return max(num_fragments // (4 if is_needed else 2), 1)


def span_of(step_s: float, pace: Pace, *, is_needed: bool = False) -> int:
    """The span for a learner whose steps take ``step_s`` seconds; 1 unless it is slower."""
    if pace.step_s is None or step_s <= (_SLOWER_IF_NEEDED if is_needed else SLOWER) * pace.step_s:
        return 1
    round_s = max(pace.opening_interval_s(), pace.step_s)
    longest = longest_span(pace.num_fragments, is_needed=is_needed)
    return min(math.ceil(_MARGIN * step_s / round_s), longest)


@dataclass(slots=True)
class Span:
    """The span of one learner's steps.

    Attributes:
        planned: the rounds for which schedules tell it to copy.
        copied: the rounds that its last reported step can serve.
        remaining: global steps of the further rounds that its last pulled step serves.
        laps: the lap of each of its recent reports; see `SpanPlanner`.
    """

    planned: int = 1
    copied: int = 1
    remaining: range = range(0)
    laps: deque[int] = field(default_factory=lambda: deque(maxlen=_REMEMBERED_REPORTS))

    def extend(self, due: tuple[int, ...], num_fragments: int) -> tuple[int, ...]:
        """Returns the fleet's due fragments, and one more for each further round of the span."""
        if self.planned == 1 or not due:
            return due
        further = ((due[-1] + n) % num_fragments for n in range(1, self.planned))
        return tuple(dict.fromkeys((*due, *further)))

    def on_pulled(self, global_step: int, *, is_new_step: bool) -> None:
        """Records a pull. Only a new step begins a span, so that of a stalled learner runs out."""
        stop = global_step + self.copied if is_new_step else self.remaining.stop
        self.remaining = range(global_step + 1, stop)

    def end(self) -> None:
        """Lets the last pulled step serve no further round."""
        self.remaining = range(0)


class SpanPlanner:
    """Plans the spans from the learners' reports, in constant time for each.

    Step times alone are noisy, so a learner must also have been lapped. A *lap* ends when some
    learner reports for the second time in it. Learners that take turns are never lapped, so the
    rounds of a fleet that steps together do not depend on its timing.
    """

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._lap = 0

    def on_reported(self, span: Span, step_s: float | None, *, is_needed: bool) -> None:
        """Updates a learner's span.

        Args:
            span: that of the learner that has reported.
            step_s: its usual step time, seconds; None if that is unknown.
            is_needed: whether the quorum needs every learner.
        """
        laps = span.laps
        if laps and laps[-1] == self._lap:
            self._lap += 1
        laps.append(self._lap)
        num_missed = self._lap - laps[0] + 1 - len(laps)
        if step_s is None or num_missed < _LAPS_BEHIND:
            span.planned = span.copied = 1
            return
        planned = span_of(step_s, self._pace, is_needed=is_needed)
        span.copied = min(span.planned, planned)  # This step was copied under the earlier plan.
        span.planned = planned
