"""Observes the training loop, so that the leader can compare the learners."""

from __future__ import annotations

import math
from collections.abc import Sequence

from torch import Tensor, nn
from torch.optim import Optimizer

from learner_client.core.openings import OpeningRecorder
from learner_client.core.reports import LoaderNotes, Signals
from learner_client.data.position import DataPosition
from learner_client.step.fingerprints import BatchFingerprints
from learner_client.step.skips import SkippedSteps


class LoopProbe:
    """Reads the learning rate and the batches of each inner step. In an island, only rank 0's runs.

    Args:
        position: keeps the learner's first opening in its checkpoints.

    Attributes:
        recorded_rate: a learning rate to report instead of the optimizers'.
        recorded_epochs: passes over the data to report instead of the loaders'.
        fingerprints: samples the batches.
        skips: notices training without steps, on every rank.
        loaders: the record of all ranks' loaders after this step.
    """

    def __init__(self, position: DataPosition) -> None:
        self.recorded_rate: float | None = None
        self.recorded_epochs: float | None = None
        self.fingerprints = BatchFingerprints()
        self.skips = SkippedSteps()
        self.loaders: LoaderNotes | None = None
        self.position = position
        self._model: nn.Module | None = None
        self._optimizers: Sequence[Optimizer] = ()
        self._recorder: OpeningRecorder | None = None

    def attach(self, model: object, optimizers: Sequence[Optimizer]) -> None:
        """Names the loop's model and optimizers. Only an ``nn.Module`` shows its batches."""
        self._model = model if isinstance(model, nn.Module) else None
        self._optimizers = optimizers
        self.skips.attach(model)

    def on_batch(self, batch: object) -> None:
        """Takes a batch that ``batches`` yields."""
        self.fingerprints.on_batch(batch)
        self.skips.on_iteration()

    def watch_batches(self, local_step: int) -> None:
        """Begins to sample the batches of the steps after ``local_step``."""
        if self._model is not None:
            self._recorder = OpeningRecorder(local_step)
            self.fingerprints.start(self._model)

    def after_step(self) -> Signals:
        """Ends an inner step. Call it before the schedulers advance."""
        rate = self._highest_rate() if self.recorded_rate is None else self.recorded_rate
        epochs = self.position.num_passes if self.recorded_epochs is None else self.recorded_epochs
        if (recorder := self._recorder) is None:
            return Signals(rate, loaders=self.loaders, epochs=epochs)
        for fingerprint in self.fingerprints.after_step():
            recorder.observe(fingerprint)
        if recorder.is_done:
            self.fingerprints.stop()
        own, first = recorder.opening, self.position.first_opening
        if own is not None and (first is None or first == own._replace(recurs=False)):
            first = self.position.first_opening = own
        return Signals(rate, own, None if first == own else first, self.loaders, epochs)

    def _highest_rate(self) -> float | None:
        """Returns the highest rate of all groups. Reading one on a GPU would wait for that GPU."""
        groups = (x for each in self._optimizers for x in getattr(each, "param_groups", ()))
        given = (group.get("lr") for group in groups)
        readable = (x for x in given if isinstance(x, int | float) or _is_host_scalar(x))
        return max(filter(math.isfinite, map(float, readable)), default=None)


def _is_host_scalar(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_cpu and value.numel() == 1
