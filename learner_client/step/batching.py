"""Any loader, pass after pass."""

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
    """The loop over a loader, which ``Learner`` and ``Island`` share."""

    _uses_grpc = False

    def batches(self, loader: Iterable[T], *, start: int = 0) -> Iterator[T]:
        """Yields a loader's batches, pass after pass, until ``finished`` or ``draining``.

        Each pass begins with ``set_epoch`` where loader, sampler or data set have it. The data is
        not split among learners here: see ``shard``.

        Args:
            loader: any iterable; an iterator has one pass, and the loop ends with it. In an island
                it must be equally long on all ranks.
            start: batches trained on before, over all passes: ``local_step`` times the batches of
                one inner step. Those of the current pass are loaded and dropped; all of them where
                the loader has no length.

        Raises:
            UsageError: ``CONFIG_INVALID`` for an empty loader, or a start below 0;
                ``CONFIG_CONFLICT`` where its workers could not be forked safely.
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
        """True once it was asked to leave."""


def _passes(loader: Iterable[T], start: int) -> Iterator[T]:
    """The batches of all passes from number ``start`` on."""
    if start < 0:
        raise UsageError(Reason.CONFIG_INVALID, f"start is {start}; at least 0")
    if isinstance(loader, Iterator):
        return itertools.islice(loader, start, None)
    epoch = 0
    with contextlib.suppress(TypeError):  # a DataLoader over a stream has __len__ and no length
        if isinstance(loader, Sized) and len(loader):
            epoch, start = divmod(start, len(loader))
    return itertools.islice(_from_epoch(loader, epoch), start, None)


def _check_workers(loader: object) -> None:
    """Refuses, with ``CONFIG_CONFLICT``, a loader whose workers gRPC's fork handlers would kill."""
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
        # The first may be empty for a loader that was restored at the end of a pass.
        if is_empty and epoch > first:
            raise UsageError(
                Reason.CONFIG_INVALID,
                "a pass over the loader gave no batch; check its data, batch_size and drop_last",
            )
