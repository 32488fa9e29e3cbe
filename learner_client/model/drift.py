"""Detects buffers that are learned without gradients, and drift apart between learners."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from torch import Tensor

_MAX_SAMPLES: Final = 4096
_MIN_DISTANCE: Final = 0.25
"""The share of a buffer's scale by which two learners must differ."""
_MIN_CHANGES: Final = 2.0
"""The multiple of a buffer's usual change per full sync by which two learners must differ."""
_MIN_STREAK: Final = 3
_SMOOTHING: Final = 0.25
_SIGNLESS: Final = frozenset({"_u", "_v", "weight_u", "weight_v"})
"""The singular vectors of spectral normalization, whose signs have no effect."""


@dataclass(slots=True)
class _Trend:
    """A buffer's mean squared change per full sync, and the comparisons in a row that it failed."""

    change: float
    streak: int = 0


class DriftCheck:
    """Compares samples of this learner's buffers with a peer's from the same full sync.

    Statistics of like data differ between learners about as much as they change between two full
    syncs. A buffer has drifted if the difference is well above that, and large for its scale, in
    several comparisons in a row. Single numbers are not judged, because they may count steps.
    """

    def __init__(self) -> None:
        self._own: dict[int, dict[str, Tensor]] = {}
        self._trends: dict[str, _Trend] = {}
        self._compared = -1

    @property
    def has_changes(self) -> bool:
        """Whether any buffer has changed in training. If not, there is nothing to compare."""
        return bool(self._trends)

    def observe(self, full_sync: int, tensors: Mapping[str, Tensor]) -> None:
        """Samples this learner's unmerged buffers, on the CPU, at the start of a full sync."""
        samples = {name: _sample(x) for name, x in tensors.items() if _is_judged(name, x)}
        last = max(self._own, default=full_sync)
        before = self._own.get(last, {})
        for name, values in samples.items():
            change = _squared_distance(values, before.get(name))
            if change or name in self._trends:
                trend = self._trends.setdefault(name, _Trend(change))
                trend.change += _SMOOTHING * (change - trend.change)
        # A peer's set may still be arriving, and then the run serves the previous sync's set.
        self._own = {last: before, full_sync: samples}

    def compare(self, full_sync: int, tensors: Mapping[str, Tensor]) -> list[str]:
        """Compares the run's buffers of a full sync, and returns the names that have drifted."""
        own = self._own.get(full_sync, {}) if full_sync != self._compared else {}
        self._compared = full_sync
        for name in self._trends.keys() & own.keys() & tensors.keys():
            # The run's set may be this learner's own, which says nothing.
            if distance := _squared_distance(own[name], _sample(tensors[name])):
                trend = self._trends[name]
                least = _MIN_DISTANCE**2 * _squared_scale(name, own)
                is_far = distance > max(least, _MIN_CHANGES**2 * trend.change)
                trend.streak = trend.streak + 1 if is_far else 0
        return [name for name, trend in self._trends.items() if trend.streak >= _MIN_STREAK]


def _is_judged(name: str, tensor: Tensor) -> bool:
    is_vector = tensor.is_floating_point() and tensor.numel() > 1
    return is_vector and name.rpartition(".")[2] not in _SIGNLESS


def _sample(tensor: Tensor) -> Tensor:
    """Returns a copy of evenly spaced elements in fp32, with zeros for those that are infinite."""
    flat = tensor.reshape(-1)
    step = math.ceil(len(flat) / _MAX_SAMPLES) | 1  # Odd, so that it does not stay in one column.
    return flat[::step].float().nan_to_num(0.0, 0.0, 0.0)


def _mean_square(values: Tensor) -> float:
    return float(values.square().mean())


def _squared_distance(values: Tensor, other: Tensor | None) -> float:
    return 0.0 if other is None or other.shape != values.shape else _mean_square(values - other)


def _squared_scale(name: str, samples: Mapping[str, Tensor]) -> float:
    """Returns a buffer's squared scale: its mean square, or for a running mean, the variance."""
    variance = samples.get(name.removesuffix("_mean") + "_var") if name.endswith("_mean") else None
    return _mean_square(samples[name]) if variance is None else float(variance.mean())
