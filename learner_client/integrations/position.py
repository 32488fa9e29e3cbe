"""Continues a trainer's data after a restart without the trainer's own checkpoint."""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
from collections.abc import Iterator
from typing import Any, Final

from torch.utils.data import DataLoader

from learner_client.data.epochs import Epochs
from learner_client.data.loaders import follows_local_step, is_indexed, length_of

_LOG: Final = logging.getLogger(__name__)

_LIBRARIES: Final = ("torch", "accelerate", "transformers", "lightning")
"""Their samplers keep no position. A script's own sampler may already follow the local step."""


@contextlib.contextmanager
def continuing(
    loader: object, local_step: int, *, batches_per_step: int, batches_per_epoch: float | None
) -> Iterator[bool]:
    """Makes a loader continue after the batches of earlier inner steps, or warns that it cannot.

    The loader keeps its length, from which the trainer has planned its epochs. Each of those
    therefore takes the rest of one pass over the data and the beginning of the next.

    Args:
        loader: the trainer's loader. It is changed until the block ends.
        local_step: inner steps before the restart.
        batches_per_step: batches that the trainer accumulates.
        batches_per_epoch: batches that it takes from this loader in every epoch, if that is known.

    Yields:
        Whether the loader was changed. If so, its existing iterators are out of date.
    """
    if not local_step or follows_local_step(loader):
        yield False
        return
    if not (isinstance(loader, DataLoader) and _is_plain(loader, batches_per_epoch)):
        _LOG.warning(
            "this learner has taken %d inner steps, but the callback cannot skip their data in "
            "this loader; unless the script does so, resume from the trainer's checkpoint, or use "
            "FleetBatchSampler or ShardedStream",
            local_step,
        )
        yield False
        return
    # Both trainers end an epoch with a step, even if it has fewer batches.
    epoch, step = divmod(local_step, math.ceil(len(loader) / batches_per_step))
    sampler = loader.batch_sampler
    set_batch_sampler(loader, _ContinuedSampler(sampler, epoch, step * batches_per_step))
    try:
        yield True
    finally:
        set_batch_sampler(loader, sampler)


class _ContinuedSampler:
    """Stands in for a batch sampler, and starts at batch number ``skip`` of an epoch."""

    def __init__(self, sampler: Any, epoch: int, skip: int) -> None:  # noqa: ANN401 - no base class
        self._sampler = sampler
        self._batches = self._from_batch(epoch * len(sampler) + skip)

    def _from_batch(self, number: int) -> Iterator[list[int]]:
        epochs: Epochs[list[int]] = Epochs(self._sampler)
        epochs.skip(number, {}, None)
        yield from epochs

    def __iter__(self) -> Iterator[list[int]]:
        return itertools.islice(self._batches, len(self))

    def __len__(self) -> int:
        return len(self._sampler)

    def __getattr__(self, name: str) -> object:
        """Passes on the attributes that trainers read, such as the batch size."""
        return getattr(object.__getattribute__(self, "_sampler"), name)


def set_batch_sampler(loader: DataLoader[Any], sampler: object) -> None:
    """Replaces the batch sampler of an existing loader."""
    # A DataLoader refuses the assignment, and the iterator of persistent workers has the old one.
    vars(loader).update(batch_sampler=sampler, _iterator=None)


def _is_plain(loader: DataLoader[Any], batches_per_epoch: float | None) -> bool:
    return (
        is_indexed(loader)
        and loader.batch_sampler is not None
        and 0 < length_of(loader) == batches_per_epoch
        and all(type(x).__module__.partition(".")[0] in _LIBRARIES for x in _samplers_of(loader))
    )


def _samplers_of(outer: object) -> Iterator[object]:
    for name in ("sampler", "batch_sampler"):
        if (inner := getattr(outer, name, None)) is not None:
            yield inner
            yield from _samplers_of(inner)
