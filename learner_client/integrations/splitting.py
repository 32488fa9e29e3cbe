"""Splits a script's own data set or loader among the learners, without overlap.

``datasets`` is not imported unless the script has done so.
"""

# ruff: noqa: ANN401 - data sets and samplers have no common base class

import copy
import math
import sys
from dataclasses import dataclass
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from decoupled_diloco.errors import UsageError, conflict
from learner_client.integrations.loading import FleetBatchSampler, ShardedStream


def share_of(data: Any, shard: int, num_shards: int) -> Any:
    """Returns every ``num_shards``-th sample of a data set, or file of a ``datasets`` stream.

    All shares of an indexable data set have the same length. A shorter one repeats a sample.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` for too few samples, or a stream of another kind.
    """
    if num_shards == 1 or isinstance(data, ShardedStream):  # That stream splits itself.
        return data
    if _is_of_datasets(data, "DatasetDict"):  # sentence-transformers trains on all its parts.
        return type(data)({name: share_of(x, shard, num_shards) for name, x in data.items()})
    if _is_of_datasets(data, "IterableDataset"):
        if data.num_shards >= num_shards:
            return data.shard(num_shards, shard, contiguous=False)
        from datasets.distributed import split_dataset_by_node  # noqa: PLC0415

        return split_dataset_by_node(data, shard, num_shards)
    if isinstance(data, IterableDataset) or not hasattr(data, "__len__"):
        raise _cannot_split(f"a {type(data).__name__}, which cannot be indexed")
    indices: Any = _Stride(len(data), shard, num_shards)
    return data.select(list(indices)) if _is_of_datasets(data, "Dataset") else _Share(data, indices)


def loader_of_share(loader: Any, shard: int, num_shards: int) -> Any:
    """Returns a copy of a loader that reads only `share_of` its data, in the same manner.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` as `share_of`, or for a loader or sampler of the script's
            own, whose indices would no longer fit.
    """
    if num_shards == 1 or isinstance(getattr(loader, "batch_sampler", None), FleetBatchSampler):
        return loader
    if not isinstance(loader, DataLoader):
        raise _cannot_split(f"a {type(loader).__name__}, which is not a DataLoader")
    changes: dict[str, Any] = {"_iterator": None}  # Persistent workers hold the unsplit data.
    if isinstance(loader.dataset, IterableDataset):
        changes["dataset"] = share_of(loader.dataset, shard, num_shards)
    elif loader.batch_sampler is None:
        changes["dataset"], changes["sampler"] = _split(
            loader.dataset, loader.sampler, shard, num_shards
        )
    else:
        data, batches = _split(loader.dataset, loader.batch_sampler, shard, num_shards)
        changes |= {"dataset": data, "batch_sampler": batches, "sampler": batches.sampler}
    result = copy.copy(loader)
    vars(result).update(changes)  # A DataLoader refuses these assignments.
    return result


def _split(data: Any, sampler: Any, shard: int, num_shards: int) -> tuple[Any, Any]:
    """Returns the data set and the sampler of one share."""
    kind = type(sampler)
    copied = copy.copy(sampler)
    if kind is BatchSampler:
        data, copied.sampler = _split(data, sampler.sampler, shard, num_shards)
        return data, copied
    if kind is SubsetRandomSampler:
        copied.indices = share_of(sampler.indices, shard, num_shards)
        return data, copied
    share = share_of(data, shard, num_shards)
    if kind is SequentialSampler:
        copied.data_source = share
    elif kind is RandomSampler:
        copied = RandomSampler(
            share,
            replacement=copied.replacement,
            num_samples=math.ceil(len(sampler) / num_shards),
            generator=copied.generator,
        )
    elif kind is WeightedRandomSampler:
        copied.weights = sampler.weights[list(_Stride(len(data), shard, num_shards))]
        copied.num_samples = math.ceil(len(sampler) / num_shards)
    elif kind is DistributedSampler:
        copied = DistributedSampler(
            share, copied.num_replicas, copied.rank, copied.shuffle, copied.seed, copied.drop_last
        )
    else:
        raise _cannot_split(f"a loader with a {kind.__name__}")
    return share, copied


@dataclass(frozen=True, slots=True)
class _Stride:
    """Every ``num_shards``-th index from ``shard`` on. A short share ends with its first again."""

    length: int
    shard: int
    num_shards: int

    def __post_init__(self) -> None:
        if self.length < self.num_shards:
            raise _cannot_split(f"{self.length} samples among {self.num_shards} learners")

    def __len__(self) -> int:
        return math.ceil(self.length / self.num_shards)

    def __getitem__(self, position: int) -> int:
        # Indexing a range resolves negative positions, and raises IndexError beyond the end.
        index = self.shard + range(len(self))[position] * self.num_shards
        return index if index < self.length else self.shard

    def __iter__(self) -> Any:
        return map(self.__getitem__, range(len(self)))


class _Share(Subset[Any]):
    """A subset that keeps the data set's attributes, such as its classes or ``set_epoch``."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        # `self.dataset` would recurse in a copy that has no attributes yet.
        return getattr(object.__getattribute__(self, "dataset"), name)


def _is_of_datasets(data: object, name: str) -> bool:
    """Whether it is an instance of ``datasets.<name>``, without importing that package."""
    return isinstance(data, getattr(sys.modules.get("datasets"), name, ()))


def _cannot_split(what: str) -> UsageError:
    return conflict(
        f"the callback cannot split {what}; give each learner data of its own, and pass "
        "split_data=False or, under the launcher's option `integration`, set "
        "DILOCO_SPLIT_DATA=false"
    )
