"""The usual norm of a fragment's outer gradients, and the bound that follows from it.

The norm after n inner steps grows like the length of a random walk: about sqrt(n) if the steps are
independent, and at most n if they agree. Norms are therefore compared after division by sqrt(n).
"""

from __future__ import annotations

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
        accepted = self._accepted.get(fragment, ())
        if len(accepted) < _FEWEST:
            return None
        by_learner: dict[str, list[float]] = {}
        for learner_id, value in accepted:
            by_learner.setdefault(learner_id, []).append(value)
        if len(by_learner) < _FEWEST_LEARNERS:
            return None
        scale = statistics.median_high([statistics.median(x) for x in by_learner.values()])
        return self._factor * scale * math.sqrt(num_steps)

    def find_exceeded(self, fragment: int, norm: float, num_steps: int) -> float | None:
        """Returns the `bound` if a norm is above it. Skips the medians if the norm is small."""
        least = min(map(itemgetter(1), self._accepted.get(fragment, ())), default=0.0)
        if norm <= self._factor * least * math.sqrt(num_steps):
            return None
        bound = self.bound(fragment, num_steps)
        return bound if bound is not None and norm > bound else None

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
