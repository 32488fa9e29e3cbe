"""Lets one step of a slower learner serve all the rounds that fall into it.

Work that misses a round arrives a sync late and weighs less, and the recipe ``classic`` overwrites
it. A slower learner therefore copies more fragments at the end of a step, and the following rounds
pull these copies while it computes the next step. These rounds form the step's span.

A learner copies before it knows how long its next step will take. The span therefore covers its
long steps too, if they recur, as with a data loader that stalls or with batches of mixed length.
"""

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

_STALL_MEMORY: Final = 64
"""The number of reports for which a stall counts."""

_AVERAGED_STEPS: Final = 32


def longest_span(num_fragments: int, *, is_needed: bool = False) -> int:
    """The most rounds that one step serves, which bounds the copies that a learner holds.

    The limit is half of the fragments. Unless a learner keeps its delayed steps, a longer span
    would copy fragments that an update has just overwritten, and a span of n loses n / P of the
    learner's work. If the quorum needs every learner, the limit is a quarter, and rounds wait.
    """
    return max(num_fragments // (4 if is_needed else 2), 1)


def span_of(step_s: float, pace: Pace, *, is_needed: bool = False) -> int:
    """The span for a learner whose steps take ``step_s`` seconds; 1 unless it is slower."""
    if pace.step_s is None or step_s <= (_SLOWER_IF_NEEDED if is_needed else SLOWER) * pace.step_s:
        return 1
    longest = longest_span(pace.num_fragments, is_needed=is_needed)
    return min(math.ceil(_MARGIN * step_s / pace.round_s()), longest)


@dataclass(slots=True)
class Stalls:
    """A learner's recent *stalls*: unusually long steps, during which several rounds pulled.

    Attributes:
        recurring_s: the second longest stall, seconds; 0 with fewer than two. A single pause thus
            causes no extra copies.
        mean_step_s: the moving average of all its steps, seconds.
    """

    recurring_s: float = 0.0
    mean_step_s: float = 0.0
    _recent: deque[tuple[int, float]] = field(default_factory=deque)
    _num_steps: int = 0

    def on_step(self, step_s: float, *, is_stall: bool) -> None:
        """Records the duration of a step, seconds."""
        self._num_steps += 1
        self.mean_step_s += (step_s - self.mean_step_s) / min(self._num_steps, _AVERAGED_STEPS)
        recent = self._recent
        if is_stall:
            recent.append((self._num_steps + _STALL_MEMORY, step_s))
        if recent and recent[0][0] == self._num_steps:
            recent.popleft()
        elif not is_stall:
            return
        self.recurring_s = sorted(x for _, x in recent)[-2] if len(recent) > 1 else 0.0

    def pace_s(self, median_s: float) -> float:
        """Returns the step time that the learner contributes to the fleet's pace, seconds.

        If stalls recur, this is at least the mean step time. The median ignores stalls and rounds
        do not wait during a span, so at the median's pace a sync would hold far fewer than H steps.
        """
        return max(median_s, self.mean_step_s) if self.recurring_s else median_s


@dataclass(slots=True)
class Span:
    """The span of one learner's steps.

    Attributes:
        planned: the rounds for which schedules tell it to copy.
        copied: the rounds that its last reported step can serve.
        remaining: global steps of the further rounds that its last pulled step serves.
        laps: the lap of each of its recent reports; see `SpanPlanner`.
        stalls: its long steps.
        num_rounds: the rounds that had pulled when it last reported.
    """

    planned: int = 1
    copied: int = 1
    remaining: range = range(0)
    laps: deque[int] = field(default_factory=lambda: deque(maxlen=_REMEMBERED_REPORTS))
    stalls: Stalls = field(default_factory=Stalls)
    num_rounds: int = 0

    def extend(self, due: tuple[int, ...], num_fragments: int) -> tuple[int, ...]:
        """Returns the fleet's due fragments, and one more for each further round of the span."""
        if self.planned == 1 or not due:
            return due
        further = ((due[-1] + n) % num_fragments for n in range(1, self.planned))
        return tuple(dict.fromkeys((*due, *further)))

    def on_pulled(self, global_step: int, *, is_new_step: bool) -> None:
        """Records a pull. Only a new step begins a span, so a stalled learner's span runs out."""
        stop = global_step + self.copied if is_new_step else self.remaining.stop
        self.remaining = range(global_step + 1, stop)

    def on_put_off(self, global_step: int, *, is_new_step: bool) -> None:
        """Like `on_pulled`, but the next round has the same global step."""
        self.on_pulled(global_step, is_new_step=is_new_step)
        self.remaining = range(global_step, self.remaining.stop - 1)

    def end(self) -> None:
        """Lets the last pulled step serve no further round."""
        self.remaining = range(0)


class SpanPlanner:
    """Plans the spans from the learners' reports, in constant time for each.

    Step times alone are noisy, so a learner must also have been lapped. A *lap* ends when some
    learner reports for the second time in it. Learners that take turns are never lapped, so the
    rounds of a fleet that steps together do not depend on its timing. Likewise, a long step is a
    stall only if rounds went on during it, and not if they waited or the whole fleet paused.
    """

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._lap = 0
        self._num_rounds = 0

    def on_round_pulled(self) -> None:
        """Counts a round that has pulled the learners that could serve it."""
        self._num_rounds += 1

    def on_reported(
        self, span: Span, step_s: float | None, last_s: float, *, is_needed: bool
    ) -> None:
        """Updates a learner's span.

        Args:
            span: the span of the learner that has reported.
            step_s: its usual step time, seconds; None if that is unknown.
            last_s: the time of the reported step, seconds; 0 if that is unknown.
            is_needed: whether the quorum needs every learner.
        """
        laps = span.laps
        if laps and laps[-1] == self._lap:
            self._lap += 1
        laps.append(self._lap)
        num_missed = self._lap - laps[0] + 1 - len(laps)
        usual_s = 0.0 if step_s is None or num_missed < _LAPS_BEHIND else step_s
        if step_s is not None and last_s:
            is_stall = last_s > _MARGIN * step_s and self._num_rounds > span.num_rounds + 1
            # Cap a pause at the longest span, so that it cannot slow down the fleet's pace.
            most_s = longest_span(self._pace.num_fragments) * max(step_s, self._pace.round_s())
            span.stalls.on_step(min(last_s, most_s), is_stall=is_stall)
        span.num_rounds = self._num_rounds
        planned = span_of(max(usual_s, span.stalls.recurring_s), self._pace, is_needed=is_needed)
        span.copied = min(span.planned, planned)  # This step was copied under the earlier plan.
        span.planned = planned
