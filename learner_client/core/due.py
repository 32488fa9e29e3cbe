"""Predicts which fragments the synchronizer will pull next, so a boundary can copy them."""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import lru_cache


@lru_cache(maxsize=2)  # All learners of a simulated fleet get the same schedule.
def _existing(fragments: tuple[int, ...], num_fragments: int) -> tuple[int, ...]:
    return tuple(dict.fromkeys(p for p in fragments if 0 <= p < num_fragments))


class DueFragments:
    """Follows the synchronizer's schedule, and computes it when the last one is out of date.

    A fragment is merged every P global steps, and at most tau rounds are in flight. Only the tau +
    1 rounds after the last committed one can therefore pull before the next boundary. The
    schedule of a slower learner is longer, because more rounds fall into its step.

    Args:
        num_fragments: P.
        overlap: tau.
    """

    def __init__(self, num_fragments: int, overlap: int) -> None:
        self._num_fragments = num_fragments
        self._overlap = overlap
        self._global_step = 0
        self._scheduled: tuple[int, ...] = ()
        self._scheduled_at = -1
        self._is_lockstep = False
        self._pulled: int | None = None  # the fragment of the last pull since the last step
        self._num_pulls = 0  # since the last step
        self._num_steady_steps = 0  # in a row, each of which served exactly one round

    @property
    def global_step(self) -> int:
        """The latest global step known to be committed."""
        return self._global_step

    @property
    def span(self) -> int:
        """The rounds that one step serves, according to the last schedule."""
        return max(len(self._scheduled) - self._overlap, 1)

    def observe(self, global_step: int) -> None:
        """Records a committed global step."""
        if global_step > self._global_step:  # noqa: PLR1730 - cheaper, twice a step
            self._global_step = global_step

    def rewound(self, global_step: int) -> None:
        """Records the global step at which a new term starts, which may be lower than before."""
        self._global_step = global_step
        self._scheduled_at = -1
        self._pulled = None

    def scheduled(
        self, global_step: int, fragments: Sequence[int], *, is_lockstep: bool = False
    ) -> None:
        """Records a schedule, ignoring unknown and repeated fragments."""
        self.observe(global_step)
        self._scheduled = _existing(tuple(fragments), self._num_fragments)
        self._scheduled_at = global_step
        self._is_lockstep = is_lockstep
        if self._scheduled[:1] == (self._pulled,):  # its round collects again
            self._pulled = None

    def pulled(self, fragment: int) -> None:
        """Records a pull, from which `take_needed` predicts the round of the next step."""
        self._pulled = fragment
        self._num_pulls += 1

    def take_needed(self, spares: Container[int] = ()) -> tuple[int, ...]:
        """Returns the fragments to copy for the step now ending.

        A step that follows a pull usually serves the next round. If the quorum needs every learner,
        that is certain. Otherwise that round may go ahead before this learner's report arrives, so
        every due fragment needs a copy.

        Args:
            spares: fragments whose earlier copy could be pushed without losing work. A learner
                that has served one round per step for a whole sync does not renew those.
        """
        due = self.now()
        following = None if self._pulled is None else (self._pulled + 1) % self._num_fragments
        self._num_steady_steps = self._num_steady_steps + 1 if self._num_pulls == 1 else 0
        self._pulled = None
        self._num_pulls = 0
        if following is None or following not in due:
            return due
        if self._is_lockstep:
            return (following,)
        if self.span == 1 and self._num_steady_steps > self._num_fragments:
            return tuple(p for p in due if p == following or p not in spares)
        return due

    def now(self) -> tuple[int, ...]:
        """Returns the due fragments, most urgent first. If the schedule is stale, it predicts."""
        if self._scheduled and self._scheduled_at >= self._global_step:
            return self._scheduled
        first = self._global_step + 1
        count = max(self._overlap + 1, len(self._scheduled))
        steps = range(first, first + min(count, self._num_fragments))
        return tuple(step % self._num_fragments for step in steps)
