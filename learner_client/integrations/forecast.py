"""Forecasts how often the rest of the run passes over each source of a sampler.

The budget counts tokens or rounds, and the weights count samples. The first steps show how these
relate, also if documents of any length are packed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from decoupled_diloco.errors import Reason
from learner_client.monitoring.progress import log_line

if TYPE_CHECKING:
    from learner_client import Island, Learner

_MEASURED_STEPS: Final = 8
_MANY_EPOCHS: Final = 4
"""Up to so many passes, repeated data is usually held to be nearly as good as new data."""
_TIMES_THE_MEAN: Final = 2
"""A run may be meant to repeat all its data, so a source must also exceed the mean by this."""
_MAX_LISTED: Final = 8


class _Totals(NamedTuple):
    """The learner's steps and tokens, and the batches that the sampler has yielded."""

    local_step: int
    num_tokens: int
    num_batches: int


class Forecast:
    """Measures a sampler's first steps, on rank 0 of a learner that has joined.

    Attributes:
        learner: as given.
        is_done: whether it needs no further batches.
    """

    def __init__(self, learner: Learner | Island, batch_size: int) -> None:
        self.is_done = not (learner.trainer_record.is_root and learner.settings.has_end)
        self.learner = learner
        self._batch_size = batch_size
        self._began_at = learner.local_step
        self._num_batches = 0
        self._first: _Totals | None = None

    def count_batch(self) -> float | None:
        """Counts a batch. Once, it returns the samples that the fleet has yet to draw in all."""
        self._num_batches += 1
        local_step = self.learner.local_step
        # The first step also fills the loader's prefetch queue, so it does not count.
        due_at = self._first.local_step + _MEASURED_STEPS if self._first else self._began_at + 1
        if local_step < due_at:
            return None
        num_tokens = self.learner._root.exchange.counts.num_tokens
        totals = _Totals(local_step, num_tokens, self._num_batches)
        if self._first is None:
            self._first = totals
            return None
        self.is_done = True
        return self._extrapolate(self._first, totals)

    def _extrapolate(self, first: _Totals, last: _Totals) -> float | None:
        learner = self.learner
        run = learner.settings
        progress = learner.trainer_record.progress
        _, num_shares = learner.rank_shard  # The batches that the whole fleet trains side by side.
        fleet_samples = (last.num_batches - first.num_batches) * self._batch_size * num_shares
        if not run.total_tokens:
            round_steps = run.sync_interval / len(learner.status.versions)
            steps_left = (progress.last_step - progress.global_step) * round_steps
            return fleet_samples * steps_left / (last.local_step - first.local_step)
        fleet_tokens = (last.num_tokens - first.num_tokens) * run.num_learners
        tokens_left = run.total_tokens - progress.num_tokens
        return fleet_samples * tokens_left / fleet_tokens if fleet_tokens else None

    def report(
        self, num_samples: float, lengths: Mapping[str, int], shares: Sequence[float]
    ) -> None:
        """Logs the sources' epochs, and warns of those that are too small for their weights.

        Args:
            num_samples: the result of `count_batch`.
            lengths: the samples of each source, by name.
            shares: each one's mean share of the samples in the rest of the run.
        """
        epochs = {
            name: max(num_samples, 0) * share / length
            for (name, length), share in zip(lengths.items(), shares, strict=True)
            if share
        }
        log_line(f"forecast of the epochs in the rest of the run: {_describe(epochs)}")
        mean = num_samples / sum(lengths[name] for name in epochs)
        most = max(_MANY_EPOCHS, _TIMES_THE_MEAN * mean)
        if repeated := {name: count for name, count in epochs.items() if count > most}:
            self.learner.trainer_record.warn(
                Reason.SOURCE_REPEATS,
                "if this mixture is read to the end of the run, its small sources repeat for many "
                f"epochs: {_describe(repeated)}; lower their weights, or give them more data",
            )


def _describe(epochs: Mapping[str, float]) -> str:
    """Lists the sources with the most epochs."""
    names = sorted(epochs, key=epochs.__getitem__, reverse=True)
    listed = ", ".join(f"{epochs[name]:,.2f} of {name}" for name in names[:_MAX_LISTED])
    num_others = len(names) - _MAX_LISTED
    return f"{listed}, and fewer of {num_others} others" if num_others > 0 else listed
