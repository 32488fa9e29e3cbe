"""Recommends the recipe ``finetune`` to a run that flattening holds back.

Flattening shortens the strongest directions of a merged gradient. If the model still has far to go
along them, the learners push the same directions again in every sync. The monitor measures that
*persistence*: the cosine between a fragment's pushes in two consecutive *windows*. A window is
one sync, or as many short ones as reach the recipe's H. Directions also persist while a model
settles into its minimum, so a run whose loss has leveled off gets no warning.

It only warns, because the first syncs of pre-training look the same, and flattening gains most
there. See docs/outer-optimizers.md.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from statistics import median
from typing import Final

import numpy as np

from decoupled_diloco.errors import Reason
from decoupled_diloco.kernels import Doubles, Floats
from decoupled_diloco.layout import Layout
from decoupled_diloco.recipes import FAST, WIDE_OPTIMIZERS
from decoupled_diloco.settings import RunSettings
from synchronizer_server.merge.flattening import flattened_matrices
from synchronizer_server.stats.run_warnings import RunWarnings

_HIGH: Final = 0.75
_LOW: Final = 0.6
"""The median persistence above which the warning is raised, and below which it is resolved."""
_WINDOW_STEPS: Final = RunSettings.from_recipe(FAST).sync_interval
"""Over fewer inner steps, the inner optimizer's momentum makes the pushes of any run persist."""
_IGNORED_WINDOWS: Final = 5
_JUDGED_WINDOWS: Final = 5
_LEVEL_PACE: Final = 0.2
"""A loss has leveled off if it changes at less than this share of its earlier pace."""
_MIN_SIDE: Final = 64
"""A narrower matrix has so few directions that flattening takes little from the strongest."""
_SUBJECT: Final = "recipe"


class FlatteningMonitor:
    """Raises and resolves the warning ``FLATTENING_SLOWS``, from the samples of the pushes."""

    def __init__(self, layout: Layout, run: RunSettings, warnings: RunWarnings) -> None:
        self._warnings = warnings
        self._window_syncs = math.ceil(_WINDOW_STEPS / run.sync_interval)
        window_rounds = self._window_syncs * layout.num_fragments
        self._first_step = _IGNORED_WINDOWS * window_rounds
        self._trend = _LossTrend(window_rounds)
        self._fragments = _find_wide_fragments(layout, run)
        self._windows: dict[int, list[Doubles]] = {}
        self._directions: dict[int, Doubles] = {}
        self._cosines: deque[float] = deque(maxlen=_JUDGED_WINDOWS * len(self._fragments))
        self._is_raised = False

    def on_published(
        self, global_step: int, fragment: int, samples: Collection[Floats], loss: float | None
    ) -> None:
        """Takes the samples of a round's pushes, each a finite fp32 [n], and its loss."""
        if loss is not None:
            self._trend.add(loss)
        if fragment not in self._fragments or not samples:
            return
        window = self._windows.setdefault(fragment, [])
        window.append(_sum_of(*samples))
        if len(window) < self._window_syncs:
            return
        total: Doubles = np.sum(self._windows.pop(fragment), axis=0)
        norm = math.sqrt(total @ total)
        if not norm:
            return
        previous = self._directions.get(fragment)
        self._directions[fragment] = total / norm
        if previous is not None and global_step > self._first_step:
            self._cosines.append(float(previous @ total) / norm)
        if len(self._cosines) == self._cosines.maxlen:
            self._report(median(self._cosines))

    def _report(self, persistence: float) -> None:
        if persistence < _LOW:
            self._is_raised = False
            self._warnings.resolve(Reason.FLATTENING_SLOWS, _SUBJECT)
        elif persistence > _HIGH and not (self._is_raised or self._trend.has_leveled_off()):
            self._is_raised = True
            num_syncs = _JUDGED_WINDOWS * self._window_syncs
            self._warnings.warn(
                Reason.FLATTENING_SLOWS,
                _SUBJECT,
                f"the learners have pushed nearly the same direction for {num_syncs} syncs "
                f"(cosine {persistence:.2f}), and flattening shortens the steps along it. If this "
                "run fine-tunes a model, start or resume it with --recipe finetune. Healthy "
                "training from scratch can show this too, with large batches or an easy task",
            )


class _LossTrend:
    """Compares the loss's pace in the judged windows with its average pace before them."""

    def __init__(self, window_rounds: int) -> None:
        self._window_rounds = window_rounds
        self._window: list[float] = []
        self._means: deque[float] = deque(maxlen=_JUDGED_WINDOWS + 1)
        self._first_mean = 0.0
        self._num_windows = 0

    def add(self, loss: float) -> None:
        """Takes the loss of a round."""
        self._window.append(loss)
        if len(self._window) < self._window_rounds:
            return
        self._means.append(sum(self._window) / self._window_rounds)
        self._window.clear()
        self._num_windows += 1
        if self._num_windows == 1:
            self._first_mean = self._means[0]

    def has_leveled_off(self) -> bool:
        """False unless this leader has seen the loss fall before the judged windows."""
        num_earlier = self._num_windows - len(self._means)
        if not num_earlier:
            return False
        earlier_pace = (self._first_mean - self._means[0]) / num_earlier
        pace = abs(self._means[0] - self._means[-1]) / _JUDGED_WINDOWS
        return pace < _LEVEL_PACE * earlier_pace


def _sum_of(first: Floats, *others: Floats) -> Doubles:
    """Adds samples in place, because a matrix of them all would not fit the processor's cache."""
    total = first.astype(np.float64)
    for sample in others:
        total += sample
    return total


def _find_wide_fragments(layout: Layout, run: RunSettings) -> set[int]:
    """Returns the fragments that consist mostly of wide, flattened matrices."""
    found: set[int] = set()
    if run.recipe != FAST or run.outer_optimizer not in WIDE_OPTIMIZERS:
        return found  # The operator has chosen how this run merges.
    for fragment, matrices in zip(layout.fragments, flattened_matrices(layout, run), strict=True):
        wide = sum(x.rows * x.columns for x in matrices if min(x.rows, x.columns) >= _MIN_SIDE)
        if wide > fragment.num_elements / 2:
            found.add(fragment.index)
    return found
