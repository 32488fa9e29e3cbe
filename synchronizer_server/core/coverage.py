"""The local steps of one process that have reached at least one fragment."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import Final

_MAX_INTERVALS: Final = 4096


class Coverage:
    """Tracks which local steps the committed pushes of one process have covered.

    Data leases use this to *settle* the steps in order, as either merged or lost.

    An interval ``(start, stop)`` holds the steps after ``start``, up to and including ``stop``. The
    pushes of a healthy learner overlap, so it has a single interval.

    Attributes:
        settled_step: the steps up to this one are settled.
    """

    def __init__(self, settled_step: int = 0) -> None:
        self.settled_step = settled_step
        self._intervals: list[tuple[int, int]] = []
        self._closed: dict[int, int] = {}
        """By fragment, the step up to which no further work can reach it."""
        self._missed: dict[int, tuple[int, int]] = {}
        """By fragment, the global and the local step of a round that the process missed."""

    def on_merged(self, fragment: int, start: int, stop: int) -> None:
        """Records the interval of a committed push."""
        self._close(fragment, stop)
        self.add_interval(start, stop)

    def add_interval(self, start: int, stop: int) -> None:
        """Records that some steps have reached a fragment."""
        intervals = self._intervals
        first = bisect_left(intervals, start, key=itemgetter(1))
        last = bisect_right(intervals, stop, key=itemgetter(0))
        if first < last:
            start = min(start, intervals[first][0])
            stop = max(stop, intervals[last - 1][1])
        intervals[first:last] = [(start, stop)]
        # Forgetting an interval is safe: its samples are just trained again.
        del intervals[:-_MAX_INTERVALS]

    def on_missed(
        self, fragment: int, global_step: int, local_step: int, applied: Sequence[int]
    ) -> None:
        """Records a round that is committed without the process.

        The process loses its work on the fragment only when it applies that round's update. Until
        then, a push from the older base can still deliver the work.

        Args:
            fragment: the round's fragment.
            global_step: the round.
            local_step: the last step that the process has reported.
            applied: global step of the version that it has applied, by fragment.
        """
        if fragment in self._missed and fragment < len(applied):
            earlier_round, step_then = self._missed[fragment]
            if applied[fragment] >= earlier_round:
                self._close(fragment, step_then)
        self._missed.setdefault(fragment, (global_step, local_step))

    def _close(self, fragment: int, step: int) -> None:
        self._closed[fragment] = max(self._closed.get(fragment, 0), step)
        self._missed.pop(fragment, None)

    def closed_step(self, num_fragments: int) -> int:
        """Returns the step up to which no further work can reach any fragment."""
        return min(self._closed.values()) if len(self._closed) == num_fragments else 0

    @property
    def reached_step(self) -> int:
        """The step up to which every unsettled step has reached a fragment."""
        return self.reached_from(self.settled_step)

    def reached_from(self, step: int) -> int:
        """Like `reached_step`, but considers only the steps after ``step``."""
        step = max(step, self.settled_step)
        count = bisect_right(self._intervals, step, key=itemgetter(0))
        return max(step, self._intervals[count - 1][1]) if count else step

    def settle(self, step: int) -> bool:
        """Settles all steps through ``step``. Returns whether each of them reached a fragment."""
        has_reached = step <= self.reached_step
        self.settled_step = max(self.settled_step, step)
        del self._intervals[: bisect_right(self._intervals, step, key=itemgetter(1))]
        return has_reached
