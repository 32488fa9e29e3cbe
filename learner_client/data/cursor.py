"""Reads a script's loader, epoch after epoch, for ``learner.batches``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import Any, Generic, TypeVar

from decoupled_diloco.errors import Reason, UsageError

T = TypeVar("T")


class Cursor(ABC, Generic[T]):
    """Tracks how far one call of ``batches`` has read its loader.

    Attributes:
        loader: any iterable of batches. An iterator has only one epoch.
        has_begun: whether the script has asked for a batch.
        is_closed: whether it has stopped yielding batches.
        ended_at: the local step at which it last told the script to stop.
    """

    def __init__(self, loader: Iterable[T]) -> None:
        self.loader = loader
        self.has_begun = False
        self.is_closed = False
        self.ended_at: int | None = None

    def check(self) -> None:
        """Raises ``UsageError`` if the call's arguments do not fit the loader."""

    def begin(self) -> None:
        """Moves to the place at which this process continues, before the first batch."""

    @abstractmethod
    def next_batch(self) -> T:
        """Returns the next batch. An error of the loader propagates, and does not end the cursor.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the loader is empty.
        """

    @abstractmethod
    def close(self) -> None:
        """Releases the loader's iterator, which ends its workers. Idempotent."""


class LeasedCursor(Cursor[T]):
    """A cursor in a run with data leases. The leader holds the position, so it records none."""

    def __init__(self, loader: Iterable[T]) -> None:
        super().__init__(loader)
        self._next_epoch = epoch_of(loader)
        self._batches: Iterator[T] | None = None

    def next_batch(self) -> T:
        """See `Cursor`."""
        for _ in range(2):  # The first attempt may only find the end of an epoch.
            if self._batches is None:
                set_epoch(self.loader, self._next_epoch)
                self._batches = iter(self.loader)
                self._next_epoch += 1
            try:
                return next(self._batches)
            except StopIteration:
                if isinstance(self.loader, Iterator):
                    raise
                self._batches = None
        raise empty_loader_error()

    def close(self) -> None:
        """See `Cursor`."""
        self.is_closed = True
        self._batches = None


def empty_loader_error() -> UsageError:
    """Returns the error for a loader that has no batch in a whole epoch."""
    return UsageError(
        Reason.CONFIG_INVALID, "a pass over the loader gave no batch; check its data and drop_last"
    )


def loader_parts(loader: object) -> list[Any]:
    """Returns a loader, and whichever of its dataset and samplers exist."""
    parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
    inner = getattr(parts[-1], "batch_sampler", None)  # Accelerate wraps the batch sampler.
    parts += [getattr(x, "sampler", None) for x in (parts[-1], inner)]
    return [x for x in (loader, *parts) if x is not None]


def set_epoch(loader: object, epoch: int) -> None:
    """Calls ``set_epoch`` on each part of a loader that has it."""
    for part in loader_parts(loader):
        if method := getattr(part, "set_epoch", None):
            method(epoch)


def epoch_of(loader: object) -> int:
    """Returns the epoch that a loader's sampler has been set to, if it shows that, or else 0."""
    epochs = (getattr(x, "epoch", None) for x in loader_parts(loader) if hasattr(x, "set_epoch"))
    return next((x for x in epochs if type(x) is int), 0)
