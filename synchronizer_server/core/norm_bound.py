"""The usual norm of a fragment's outer gradients, and the bound that follows from it.

The norm after n inner steps grows like the length of a random walk: about sqrt(n) if the steps are
independent, and at most n if they agree. Norms are therefore compared after division by sqrt(n).
"""

import math
import statistics
from collections import deque
from collections.abc import Collection
from operator import itemgetter
from typing import Final

_WINDOW: Final = 64
_FEWEST: Final = 8
_FEWEST_LEARNERS: Final = 2
_OUTLIER_ROUNDS: Final = 5
_LONG_FACTOR: Final = 8.0
"""A site with its own data pushes up to about three times as far as its peers."""


class NormScale:
    """Running scale per fragment, and the test of a norm against it.

    The scale is the upper median, over learners, of each learner's median accepted norm. Every
    learner thus has one vote. Among three or more, a hostile learner can move the scale no further
    than to its honest neighbour's value.

    Accepted contributions alone could never show a jump of the whole fleet, such as a restart of
    the learning rate. The latest norm of each learner, accepted or not, is therefore kept as well:
    see `is_shared`.

    The bound applies after eight contributions from at least two learners. A lone learner has no
    peers to protect and would get no update that corrects it. The scale is not persisted and is
    learned again after a restart.

    Args:
        factor: an outer gradient may be this many times the scale.
    """

    def __init__(self, factor: float) -> None:
        self._factor = factor
        self._accepted: dict[int, deque[tuple[str, float]]] = {}
        self._latest: dict[int, dict[str, float]] = {}
        self._rounds_refused: dict[str, int] = {}

    def bound(self, fragment: int, num_steps: int) -> float | None:
        """The largest allowed L2 norm after ``num_steps``; None until the bound applies."""
        scale = self._scale_of(fragment)
        return None if scale is None else self._factor * math.sqrt(num_steps) * scale

    def find_exceeded(self, fragment: int, norm: float, num_steps: int) -> float | None:
        """Returns the `bound` if a norm is above it."""
        return self._find_limit(fragment, norm, self._factor * math.sqrt(num_steps))

    def trust_in(self, fragment: int, norm: float, num_steps: int, sync_interval: int) -> float:
        """Returns the share of its weight that a push keeps: 1, unless it is far too long.

        In an average, such a push would choose the direction. Its share falls with the square of
        its length, so that the longer it is, the less it moves the model.
        """
        # Beyond one sync, allow for steps that all agree.
        growth = math.sqrt(num_steps * max(num_steps / sync_interval, 1.0))
        limit = self._find_limit(fragment, norm, _LONG_FACTOR * growth)
        return 1.0 if limit is None else (limit / norm) ** 2

    def _find_limit(self, fragment: int, norm: float, factor: float) -> float | None:
        """Returns a multiple of the scale if a norm is above it. A small norm needs no medians."""
        least = min(map(itemgetter(1), self._accepted.get(fragment, ())), default=0.0)
        if norm <= factor * least or (scale := self._scale_of(fragment)) is None:
            return None
        return factor * scale if norm > factor * scale else None

    def _scale_of(self, fragment: int) -> float | None:
        accepted = self._accepted.get(fragment, ())
        if len(accepted) < _FEWEST:
            return None
        by_learner: dict[str, list[float]] = {}
        for learner_id, value in accepted:
            by_learner.setdefault(learner_id, []).append(value)
        if len(by_learner) < _FEWEST_LEARNERS:
            return None
        return statistics.median_high([statistics.median(x) for x in by_learner.values()])

    def observe(self, fragment: int, learner_id: str, norm: float, num_steps: int) -> None:
        """Records the norm of an accepted push. Zero vectors do not affect the scale."""
        self._rounds_refused.pop(learner_id, None)
        if norm > 0.0:
            window = self._accepted.setdefault(fragment, deque(maxlen=_WINDOW))
            window.append((learner_id, norm / math.sqrt(num_steps)))

    def note_latest(self, fragment: int, learner_id: str, norm: float, num_steps: int) -> None:
        """Records the norm of a valid push, before it is accepted or refused."""
        self._latest.setdefault(fragment, {})[learner_id] = norm / math.sqrt(num_steps)

    def is_shared(self, fragment: int, learner_id: str, voters: Collection[str]) -> bool:
        """Whether most learners have moved about as far as this one in their latest pushes.

        The fleet's level is the highest norm that more than half of the voters reach, which with
        two voters is the lower norm. If that level is above the bound, it is the new usual norm,
        and the learner may exceed it by ``factor``. Otherwise the learner may exceed it by the
        square root of ``factor``, so that a fleet near the bound is not split into accepted and
        refused learners. A sole voter sets the level itself, unless it `is_outlier`.

        Args:
            fragment: a fragment whose `bound` applies.
            learner_id: the learner whose latest push is above that bound.
            voters: ids of the learners that train now; the learner itself always votes.
        """
        latest = self._latest[fragment]
        usual_bound = self.bound(fragment, 1)
        others = [latest.get(x, 0.0) for x in voters if x != learner_id]
        if usual_bound is None or not others:
            return usual_bound is None or not self.is_outlier(learner_id)
        level = statistics.median_low([latest[learner_id], *others])
        factor = self._factor if level > usual_bound else math.sqrt(self._factor)
        return latest[learner_id] <= factor * level

    def note_outvoted(self, learner_id: str) -> None:
        """Counts a round in which other learners did not share this one's refused norm."""
        self._rounds_refused[learner_id] = self._rounds_refused.get(learner_id, 0) + 1

    def is_outlier(self, learner_id: str) -> bool:
        """Whether the learner was outvoted too many rounds in a row to be just ahead of peers."""
        return self._rounds_refused.get(learner_id, 0) >= _OUTLIER_ROUNDS
