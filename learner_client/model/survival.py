"""Detects a training loop that undoes the fleet's updates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError
from learner_client.model.tensors import sample_of

_MIN_ELEMENTS: Final = 8
_SMALL: Final = 0.25
"""A distance below this share of the update's length counts as small."""
_MAX_UNDONE: Final = 3
_MAX_PAUSE_STEPS: Final = 64


@dataclass(slots=True)
class _Probe:
    """Samples of one tensor: before an update, after it, and after each of the next two steps."""

    name: str
    read: Callable[[], Tensor]
    samples: list[Tensor]

    def take_sample(self) -> None:
        self.samples.append(sample_of(self.read()).to(torch.float32, copy=True))


class SurvivalCheck:
    """Follows a few hundred elements of one update at a time through the next two steps.

    An update was undone if the first step jumps back to the old values and the second step is
    small. An ordinary step may also lead back to them, but then the next one is as long. While
    updates survive, the checks become rare, because each one waits for the device.
    """

    def __init__(self) -> None:
        self._probe: _Probe | None = None
        self._undone: Counter[str] = Counter()
        self._pause_steps = 0
        self._steps_left = 0

    def before_write(self, names: set[str], name: str, read: Callable[[], Tensor]) -> None:
        """Begins a check, if one is due.

        Args:
            names: all parameters that are about to be written.
            name: the one to follow.
            read: returns its region in the model.
        """
        if self._probe is not None and self._probe.name in names:
            self._probe = None
        if self._probe is None and self._steps_left <= 0 and read().numel() >= _MIN_ELEMENTS:
            self._probe = _Probe(name, read, [])
            self._probe.take_sample()

    def after_write(self) -> None:
        """Notes the values that were written."""
        if self._probe is not None and len(self._probe.samples) == 1:
            self._probe.take_sample()

    def on_step(self) -> None:
        """Continues the check after an inner step, before its updates are written.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` once several updates of one tensor were undone in a row.
        """
        self._steps_left -= 1
        if (probe := self._probe) is None:
            return
        probe.take_sample()
        if len(probe.samples) < 4:
            return
        self._probe = None
        old, new, first, second = probe.samples
        moves = torch.stack([new - old, first - old, second - first]).flatten(1)
        update, from_old, next_step = moves.norm(dim=1).tolist()
        if from_old < _SMALL * update and next_step < _SMALL * update:
            self._undone[probe.name] += 1
        elif from_old > 2 * _SMALL * update:
            del self._undone[probe.name]
        self._pause_steps = 0 if self._undone else min(self._pause_steps + 1, _MAX_PAUSE_STEPS)
        self._steps_left = self._pause_steps
        if self._undone[probe.name] >= _MAX_UNDONE:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"the training step undid {_MAX_UNDONE} updates of {probe.name!r} in a row, so "
                "this learner does not train with the fleet. The optimizer or the loop keeps its "
                "own copy of the weights: give the Learner the optimizer, or name the copies with "
                "weight_copies=... (docs/training-loop.md). If this is intended, pass "
                "check_updates=False",
                tensor=probe.name,
            )
