"""Reads a script's loader, epoch after epoch, for ``learner.batches``."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from decoupled_diloco.errors import UsageError, invalid

_MAX_ATTEMPTS: Final = 3
"""The first attempts at a batch may only find the end of an epoch, or the number of the next."""


class Cursor[T](ABC):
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

    def check(self) -> None:  # noqa: B027 - optional
        """Raises ``UsageError`` if the call's arguments do not fit the loader."""

    def begin(self) -> None:  # noqa: B027 - optional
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


class LeasedCursor[T](Cursor[T]):
    """A cursor whose loader draws leased samples. The leader holds the position, so it has none.

    Args:
        is_exhausted: returns whether the loader has stopped because the leases of the script's
            passes have run out, and not only at the end of an epoch.
        batches: the first epoch, if it has begun.
    """

    def __init__(
        self,
        loader: Iterable[T],
        is_exhausted: Callable[[], bool],
        batches: Iterator[T] | None = None,
    ) -> None:
        super().__init__(loader)
        self._is_exhausted = is_exhausted
        self._next_epoch = epoch_of(loader) + (batches is not None)
        self._batches = batches

    def next_batch(self) -> T:
        """See `Cursor`. After StopIteration, it goes on if further samples have been leased."""
        for _ in range(_MAX_ATTEMPTS):
            if self._batches is None:
                self._batches = self._open_epoch()
            try:
                return next(self._batches)
            except StopIteration:
                self._batches = None
                if isinstance(self.loader, Iterator) or self._is_exhausted():
                    raise
        raise empty_loader_error()

    def _open_epoch(self) -> Iterator[T]:
        set_epoch(self.loader, self._next_epoch)
        self._next_epoch += 1
        return iter(self.loader)

    def restart(self) -> None:
        """Drops the loader's iterator. The next batch comes from a new one."""
        self._batches = None

    def close(self) -> None:
        """See `Cursor`."""
        self.is_closed = True
        self._batches = None


def empty_loader_error() -> UsageError:
    """Returns the error for a loader that has no batch in a whole epoch."""
    return invalid("a pass over the loader gave no batch; check its data and drop_last")


def loader_parts(loader: object) -> list[Any]:
    """Returns a loader, and whichever of its dataset and samplers exist."""
    parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
    inner = getattr(parts[-1], "batch_sampler", None)  # Accelerate wraps the batch sampler.
    parts += [getattr(x, "sampler", None) for x in (parts[-1], inner)]
    return [x for x in (loader, *parts) if x is not None]


def nested_parts(loader: object) -> list[Any]:
    """Returns the `loader_parts` and their parts, since a wrapper may hold a sampler or stream."""
    return [inner for part in loader_parts(loader) for inner in loader_parts(part)]


def set_epoch(loader: object, epoch: int) -> None:
    """Calls ``set_epoch`` on each part of a loader that has it."""
    for part in loader_parts(loader):
        if method := getattr(part, "set_epoch", None):
            method(epoch)


def epoch_of(loader: object) -> int:
    """Returns the epoch that a loader's sampler has been set to, if it shows that, or else 0."""
    epochs = (getattr(x, "epoch", None) for x in loader_parts(loader) if hasattr(x, "set_epoch"))
    return next((x for x in epochs if type(x) is int), 0)
