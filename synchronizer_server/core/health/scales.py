"""Makes the learners' losses comparable, whether their scripts record a mean, a sum or a part.

A loss divided by its learner's *scale* is a *level*. A process begins with the fleet's weights, so
its first loss is assumed to be at the fleet's level, which is 1 when the leader begins. Multiplying
all losses of a learner by a constant therefore changes no level.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Final

_BATCH_FACTOR: Final = 1.5
"""A sum follows the batch, so a scale is measured again once that has changed by this factor."""

_LIMIT: Final = 1e30


@dataclass(slots=True)
class _Scale:
    value: float
    tokens_per_step: float = 0.0


class LossScales:
    """The scale of each learner's losses."""

    def __init__(self) -> None:
        self._fleet_level = 1.0
        self._scales: dict[str, _Scale] = {}

    def of(self, learner_id: str) -> float:
        """The learner's scale; NaN until it has reported a positive loss."""
        scale = self._scales.get(learner_id)
        return math.nan if scale is None else scale.value

    def on_loss(self, learner_id: str, loss: float) -> None:
        """Records a loss. The first positive one sets the learner's scale."""
        if learner_id not in self._scales and _is_usable(loss):
            self._scales[learner_id] = _Scale(loss / self._fleet_level)

    def on_push(self, learner_id: str, tokens_per_step: float) -> None:
        """Records a merged push's mean batch size. A large change resets the learner's scale."""
        if (scale := self._scales.get(learner_id)) is None or not tokens_per_step:
            return
        scale.tokens_per_step = scale.tokens_per_step or tokens_per_step
        if not 1 / _BATCH_FACTOR < tokens_per_step / scale.tokens_per_step < _BATCH_FACTOR:
            self.forget(learner_id)

    def on_round(self, levels: Sequence[float]) -> None:
        """Sets the fleet's level to the median level of a round's contributors."""
        if usable := list(filter(_is_usable, levels)):
            self._fleet_level = median_low(usable)

    def forget(self, learner_id: str) -> None:
        """Lets the learner's next loss set its scale."""
        self._scales.pop(learner_id, None)


def _is_usable(value: float) -> bool:
    """Whether it is positive, and quotients of such values neither overflow nor vanish."""
    return 1 / _LIMIT < value < _LIMIT
