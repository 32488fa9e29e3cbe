"""Collects the figures of a training loop by which the leader compares the learners."""

from __future__ import annotations

import math
from collections.abc import Sequence

from torch import Tensor
from torch.optim import Optimizer

from decoupled_diloco.values.openings import Opening
from learner_client.core.reports import LoaderNotes, Signals
from learner_client.data.position import DataPosition


class LoopProbe:
    """Reads the learning rate and the epochs of each inner step. An island reports rank 0's.

    Args:
        position: counts the passes over the data.
        optimizers: the optimizers that the script has passed.

    Attributes:
        recorded_rate: a learning rate to report instead of the optimizers'.
        recorded_epochs: passes over the data to report instead of the loaders'.
        steps_left: the steps until a trainer's limit, if it has one.
        opening: the first batches of this process, if they are known.
    """

    def __init__(self, position: DataPosition, optimizers: Sequence[Optimizer] = ()) -> None:
        self.recorded_rate: float | None = None
        self.recorded_epochs: float | None = None
        self.steps_left: int | None = None
        self.opening: Opening | None = None
        self._position = position
        self._optimizers = optimizers

    def signals(self, loaders: LoaderNotes | None = None) -> Signals:
        """Describes an inner step. Call it before the schedulers advance.

        Args:
            loaders: the record of all ranks' loaders after this step.
        """
        rate = self._highest_rate() if self.recorded_rate is None else self.recorded_rate
        epochs = self._position.num_passes if self.recorded_epochs is None else self.recorded_epochs
        first = self._position.first_opening
        first = None if first == self.opening else first
        return Signals(rate, self.opening, first, loaders, epochs, self.steps_left)

    def _highest_rate(self) -> float | None:
        """Returns the groups' highest rate. It skips rates on a GPU, to avoid waiting for it."""
        highest = None
        for optimizer in self._optimizers:
            for group in getattr(optimizer, "param_groups", ()):
                rate = group.get("lr")
                is_readable = isinstance(rate, (int, float)) or _is_host_scalar(rate)
                if is_readable and math.isfinite(rate := float(rate)):
                    highest = rate if highest is None else max(highest, rate)
        return highest


def _is_host_scalar(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_cpu and value.numel() == 1
