"""Feeds leased samples to a Hugging Face Trainer, through its loader.

In a run that leases its data, the leader decides which samples each learner trains on. The loader
reads ahead, so a batch is reported only once it is trained, and the leader can lease the rest
again.
"""

# ruff: noqa: ANN401 - Accelerate's loaders pose as the class that they wrap

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, Final

from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, SeedableRandomSampler
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler

from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island, Learner
from learner_client.data.leases.sources import check_length
from learner_client.integrations.loading import FleetBatchSampler, is_fleet_sampler

_SEEDS: Final[Mapping[type, Any]] = {
    SequentialSampler: None,
    RandomSampler: 0,
    SeedableRandomSampler: 0,
}
"""The shuffle that replaces each sampler, where None keeps the order of leased samples. The
Trainer's own seed may differ between learners."""


class LeasedEpochs:
    """A batch sampler that gives the Trainer all the batches that it has planned with.

    Once the run has ended, there is no new leased batch. The Trainer saves and stops only after a
    whole step, so the last batch is repeated until then.

    Args:
        sampler: draws the leased batches.
        num_batches: batches per epoch, or 0 if the Trainer has planned one endless epoch.

    Attributes:
        sampler: as given.
        batch_size: samples per batch on this rank.
    """

    def __init__(self, sampler: FleetBatchSampler, num_batches: int) -> None:
        self.sampler = sampler
        self.batch_size = sampler._batch_size
        self._num_batches = num_batches
        # A filler, in case the run ends before the first leased batch.
        self._last_batch = [i % sampler._length for i in range(self.batch_size)]

    def __len__(self) -> int:
        if not self._num_batches:
            raise TypeError("an endless sampler has no length")
        return self._num_batches

    def __iter__(self) -> Iterator[list[int]]:
        batches = iter(self.sampler)
        for _ in range(self._num_batches) if self._num_batches else itertools.count():
            self._last_batch = next(batches, self._last_batch)
            yield self._last_batch


def find_sampler(loader: Any) -> FleetBatchSampler | None:
    """Returns the script's own sampler, whether or not Accelerate has prepared the loader."""
    batches = getattr(loader, "batch_sampler", None)
    if isinstance(batches, BatchSamplerShard):
        batches = batches.batch_sampler
    return batches if is_fleet_sampler(batches) else None


def make_sampler_like(learner: Learner | Island, loader: Any) -> FleetBatchSampler:
    """Returns a sampler that can replace that of the Trainer's loader of the whole data set.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` if leases cannot replace the loader's sampler, or if the
            run leases another number of samples.
    """
    if isinstance(loader.dataset, IterableDataset):
        raise _cannot_lease("a stream has no indices", "give it an indexable data set")
    if type(loader) is not DataLoaderShard:
        raise _cannot_lease(
            f"its loader is a {type(loader).__name__}",
            "use its own loader without dispatch_batches, or one with a FleetBatchSampler",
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
    length = len(loader.dataset)
    check_length(length, learner.settings.data_length or length)  # It is 0 until it is known.
    return FleetBatchSampler(learner, length, batches.batch_size // num_parts, seed=_SEEDS[kind])


def _cannot_lease(why: str, remedy: str) -> UsageError:
    return UsageError(
        Reason.CONFIG_CONFLICT,
        f"the Trainer cannot take leased samples, because {why}; {remedy}, or serve "
        "data_mode = shards",
    )
