"""CGAD's gate, which scales an outer gradient down by its age (arXiv 2605.09126).

The step that follows is in `decoupled_diloco.outer.adam`. See docs/outer-optimizers.md.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

import numpy as np

# The source's constants.
_DECAY: Final = 0.2
_CUTOFF: Final = 32


def merges_between(earlier_step: int, global_step: int, num_fragments: int) -> int:
    """Counts the merges of the fragment of round ``global_step`` since an earlier global step.

    With the step of a push's base, that is the age of the push.
    """
    return max(global_step - earlier_step - 1, 0) // num_fragments


def gate_at(age: int) -> float:
    """Returns the factor of a push whose base has missed ``age`` merges of its fragment."""
    if age >= _CUTOFF:
        return 0.0
    exact = (1 + math.cos(math.pi * age / _CUTOFF)) / 2 * math.exp(-_DECAY * age)
    return float(np.float32(exact))  # math libraries differ in the last bits of a double


@dataclass(slots=True)
class RoundGate:
    """The weighted mean of the gates of a round's pushes."""

    _weight: float = 0.0
    _gated_weight: float = 0.0

    def add(self, weight: float, age: int) -> float:
        """Counts a push, and returns its weight in the merge."""
        gated = weight * gate_at(age)
        self._weight += weight
        self._gated_weight += gated
        return gated

    @property
    def mean(self) -> float:
        """The gate of the merged gradient; 1 if no push has any weight."""
        return self._gated_weight / self._weight if self._weight else 1.0
