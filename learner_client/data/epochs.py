"""Repeats a data loader in a reproducible order, and skips batches without loading them."""

from __future__ import annotations

import contextlib
import copy
import itertools
from collections.abc import Iterable, Iterator, Sequence, Sized
from typing import Any, Generic, TypeVar

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from decoupled_diloco.errors import Reason, UsageError

T = TypeVar("T")


class Epochs(Generic[T]):
    """The endless sequence of a loader's epochs. An iterator has only one.

    Args:
        loader: any iterable. It is not changed, apart from calls of ``set_epoch``.
        seed: with the epoch, determines the order of PyTorch's random samplers. None leaves the
            order to the loader.

    Attributes:
        epoch: the current epoch, from 0.
    """

    def __init__(self, loader: Iterable[T], seed: int | None) -> None:
        self.loader: Any = loader
        self.seed = seed
        self.epoch = 0
        self._seeking: _SeekingLoader | None = None
        if isinstance(loader, DataLoader) and seed is not None and can_seek(loader):
            self._seeking = _SeekingLoader(loader, seed)

    def from_batch(self, start: int) -> Iterator[T]:
        """Returns the batches from number ``start``, counted over all epochs."""
        if isinstance(self.loader, Iterator):
            return itertools.islice(self.loader, start, None)
        if length := _length_of(self.loader):
            return self.from_epoch(*divmod(start, length))
        return itertools.islice(self.from_epoch(0), start, None)

    def from_epoch(self, first: int, skip: int = 0) -> Iterator[T]:
        """Yields the batches from number ``skip`` of an epoch.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the loader is empty.
        """
        for epoch in itertools.count(first):
            self.epoch = epoch
            for part in _parts_of(self.loader):
                if set_epoch := getattr(part, "set_epoch", None):
                    set_epoch(epoch)
            is_empty = True
            for batch in self._one_epoch(skip if epoch == first else 0):
                is_empty = False
                yield batch
            # The first epoch may be empty if the loader was restored at the end of an epoch.
            if is_empty and epoch > first:
                raise UsageError(
                    Reason.CONFIG_INVALID,
                    "a pass over the loader gave no batch; check its data and drop_last",
                )

    def _one_epoch(self, skip: int) -> Iterable[T]:
        if self._seeking is not None:
            return self._seeking.at(self.epoch, skip)
        return itertools.islice(self.loader, skip, None)


def has_state(loader: object) -> bool:
    """Whether a loader saves its own position, as a ``StatefulDataLoader`` does."""
    # Accelerate's loaders have these methods even if they cannot work.
    is_enabled = getattr(loader, "use_stateful_dataloader", True)
    has_methods = hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")
    return is_enabled and has_methods and not isinstance(loader, Iterator)


def can_seek(loader: object) -> bool:
    """Whether skipping loads nothing, and no part of the loader keeps a position of its own."""
    if not isinstance(loader, DataLoader):
        return isinstance(loader, Sequence | torch.Tensor)
    return (
        type(loader).__iter__ is DataLoader.__iter__
        and not isinstance(loader.dataset, IterableDataset)
        and _length_of(loader) > 0
        and not any(map(has_state, _parts_of(loader)))
    )


class _SeekingLoader:
    """A shallow copy of a ``DataLoader``, for which this object is the sampler of indices."""

    def __init__(self, loader: DataLoader[Any], seed: int) -> None:
        self._seed = seed
        self._epoch = self._skip = 0
        self._order = torch.Generator(torch.get_default_device())
        self._worker_seeds = torch.Generator(torch.get_default_device())
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self._sampler = getattr(loader, name)
        self._loader = copy.copy(loader)
        # A DataLoader refuses the assignment of a sampler. With its own generator, starting in the
        # middle of an epoch does not advance the global one.
        vars(self._loader).update({name: self, "generator": self._worker_seeds, "_iterator": None})

    def at(self, epoch: int, skip: int) -> DataLoader[Any]:
        """Returns the loader for an epoch without its first ``skip`` batches."""
        self._epoch, self._skip = epoch, skip
        self._worker_seeds.manual_seed(hash((self._seed, epoch, skip)))
        return self._loader

    def __iter__(self) -> Iterator[Any]:
        self._order.manual_seed(hash((self._seed, self._epoch)))
        yield from itertools.islice(self._seeded(self._sampler), self._skip, None)

    def __len__(self) -> int:
        return len(self._sampler) - self._skip

    def _seeded(self, sampler: Any) -> Any:  # noqa: ANN401 - any iterable is a sampler
        if type(sampler) in (RandomSampler, SubsetRandomSampler, WeightedRandomSampler):
            sampler = copy.copy(sampler)
            sampler.generator = self._order
        elif type(sampler) is BatchSampler:
            sampler = copy.copy(sampler)
            sampler.sampler = self._seeded(sampler.sampler)
        return sampler


def _parts_of(loader: object) -> list[object]:
    parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
    return [loader, *parts, getattr(parts[-1], "sampler", None)]


def _length_of(loader: object) -> int:
    """Returns the batches per epoch, or 0 if that is unknown."""
    with contextlib.suppress(TypeError):  # A DataLoader over a stream has __len__, but it raises.
        if isinstance(loader, Sized):
            return len(loader)
    return 0
