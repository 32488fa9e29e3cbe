"""Feeds leased samples to the loader that Accelerate has prepared for a Hugging Face Trainer.

In a run that leases its data, the leader decides which samples each learner trains on. The loader
reads ahead, so a batch is reported only once it is trained, and the leader can lease the rest
again.
"""

# ruff: noqa: ANN401 - Accelerate's loaders pose as the class that they wrap

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, SeedableRandomSampler
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler

from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island, Learner
from learner_client.integrations.loading import check_data_length

_SEEDS: Final[Mapping[type, int | None]] = {
    SequentialSampler: None,
    RandomSampler: 0,
    SeedableRandomSampler: 0,
}
"""The shuffle that replaces each sampler. The Trainer's own seed may differ between learners."""


class LeasedEpochs:
    """A batch sampler whose epochs have the length that the Trainer has planned with.

    Args:
        learner: a learner or island that has joined.
        loader: the Trainer's loader of the whole data set.
        num_batches: batches per epoch.

    Attributes:
        batch_size: samples per batch on this rank.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` if leases cannot replace the loader's sampler, or if the
            run leases another number of samples.
    """

    def __init__(self, learner: Learner | Island, loader: Any, num_batches: int) -> None:
        if isinstance(loader.dataset, IterableDataset):
            raise _cannot_lease("a stream has no indices", "give it an indexable data set")
        if type(loader) is not DataLoaderShard:
            raise _cannot_lease(
                f"its loader is a {type(loader).__name__}",
                "use its own loader, without dispatch_batches",
            )
        batches = loader.batch_sampler
        num_parts = 1
        if isinstance(batches, BatchSamplerShard):
            num_parts = batches.num_processes if batches.split_batches else 1
            batches = batches.batch_sampler
        only_groups = getattr(type(batches), "__iter__", None) is BatchSampler.__iter__
        kind = type(batches.sampler if only_groups else batches)
        if kind not in _SEEDS:
            raise _cannot_lease(
                f"a {kind.__name__} chooses its batches", "sample at random or in sequence"
            )
        self._length = len(loader.dataset)
        check_data_length(learner, self._length)
        self.batch_size: int = batches.batch_size // num_parts
        self._learner = learner
        self._num_batches = num_batches
        self._seed = _SEEDS[kind]
        self._num_untrained_batches = 0
        # A filler, in case the run ends before the first leased batch.
        self._last_batch = [i % self._length for i in range(self.batch_size)]

    def __len__(self) -> int:
        return self._num_batches

    def __iter__(self) -> Iterator[list[int]]:
        self._num_untrained_batches = 0
        data = self._learner.data
        for _ in range(self._num_batches):
            # Once the run has ended, there is no new batch. The Trainer saves and stops only after
            # a whole step, so the last batch is repeated until then.
            if batch := data.batch(self.batch_size, length=self._length, shuffle_seed=self._seed):
                self._last_batch = [index for _, index in batch]
                self._num_untrained_batches += 1
            yield self._last_batch

    def on_batch_trained(self) -> None:
        """Reports the oldest batch as trained in this step. A repeated last batch counts as 0."""
        is_leased = self._num_untrained_batches > 0
        self._num_untrained_batches -= is_leased
        self._learner.record_samples(self.batch_size if is_leased else 0)


def _cannot_lease(why: str, remedy: str) -> UsageError:
    return UsageError(
        Reason.CONFIG_CONFLICT,
        f"the Trainer cannot take leased samples, because {why}; {remedy}, or serve "
        "data_mode = shards",
    )
