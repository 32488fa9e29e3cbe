"""Iterates over a data loader for as many epochs as the run lasts."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sized
from typing import TypeVar

from decoupled_diloco.errors import Reason, UsageError

T = TypeVar("T")


class Batching(ABC):
    """Provides ``batches`` to ``Learner`` and ``Island``."""

    _uses_grpc = False

    def batches(self, loader: Iterable[T], *, start: int = 0) -> Iterator[T]:
        """Yields a loader's batches, epoch after epoch, until ``finished`` or ``draining``.

        Each epoch starts by calling ``set_epoch`` on the loader, sampler and data set, if they have
        it. This method does not split the data among learners; use ``shard`` for that.

        Args:
            loader: any iterable. An iterator gives only one epoch. In an island, the loader must
                have the same length on all ranks.
            start: number of batches already trained: ``local_step`` times the batches per inner
                step. Those in the current epoch are loaded and dropped. If the loader has no
                length, all of them are.

        Raises:
            UsageError: ``CONFIG_INVALID`` for an empty loader or a negative ``start``,
                ``CONFIG_CONFLICT`` if the loader's workers cannot be forked safely.
        """
        if self._uses_grpc:
            _check_workers(loader)
        batches = _passes(loader, start)
        while not (self.finished or self.draining):
            try:
                batch = next(batches)
            except StopIteration:
                return
            yield batch

    @property
    @abstractmethod
    def finished(self) -> bool:
        """True once the run is complete."""

    @property
    @abstractmethod
    def draining(self) -> bool:
        """True once the learner has been asked to leave."""


def _passes(loader: Iterable[T], start: int) -> Iterator[T]:
    """Returns the batches of all epochs, from batch number ``start``."""
    if start < 0:
        raise UsageError(Reason.CONFIG_INVALID, f"start is {start}; at least 0")
    if isinstance(loader, Iterator):
        return itertools.islice(loader, start, None)
    epoch = 0
    with contextlib.suppress(TypeError):  # A DataLoader over a stream has __len__, but it raises.
        if isinstance(loader, Sized) and len(loader):
            epoch, start = divmod(start, len(loader))
    return itertools.islice(_from_epoch(loader, epoch), start, None)


def _check_workers(loader: object) -> None:
    """Raises ``CONFIG_CONFLICT`` if gRPC's fork handlers would kill the loader's workers."""
    are_off = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "false")
    if are_off or not getattr(loader, "num_workers", 0):
        return
    context = getattr(loader, "multiprocessing_context", None) or multiprocessing
    if context.get_start_method() == "fork":
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "gRPC's fork handlers are on, as when grpc is imported before Learner, and would kill "
            "this loader's workers; start Python with GRPC_ENABLE_FORK_SUPPORT=0, or give the "
            'loader multiprocessing_context="spawn"',
        )


def _from_epoch(loader: Iterable[T], first: int) -> Iterator[T]:
    parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
    for epoch in itertools.count(first):
        for part in (loader, *parts, getattr(parts[-1], "sampler", None)):
            if set_epoch := getattr(part, "set_epoch", None):
                set_epoch(epoch)
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
        # The first epoch may be empty if the loader was restored at the end of an epoch.
        if is_empty and epoch > first:
            raise UsageError(
                Reason.CONFIG_INVALID,
                "a pass over the loader gave no batch; check its data, batch_size and drop_last",
            )
