"""The iterator that ``batches`` and ``resume_loader`` return."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import Any, TypeVar

from decoupled_diloco.errors import UsageError
from learner_client.data.loaders.position import DataPosition
from learner_client.data.loaders.reader import Reader
from learner_client.data.record import Place

T = TypeVar("T")


class Batches(Generator[T, None, None]):
    """Gives a reader's batches. Unlike a generator function, it survives an error of the loader.

    Args:
        position: records the reader's place.
        reader: the loader.
        may_go_on: is asked before each batch, and begins the reader.
        on_batch: takes each batch.
    """

    def __init__(
        self,
        position: DataPosition,
        reader: Reader[T],
        may_go_on: Callable[[Reader[T]], bool],
        on_batch: Callable[[T], None],
    ) -> None:
        self._position = position
        self._reader = reader
        self._may_go_on = may_go_on
        self._on_batch = on_batch

    def send(self, _value: None) -> T:
        """Returns the next batch."""
        if not self._may_go_on(self._reader) or self._reader.is_closed:
            self.close()
            raise StopIteration
        try:
            batch = self._position.next_batch(self._reader)
        except UsageError:
            if self._may_go_on(self._reader):
                raise
            self.close()  # The loader is empty because its leases have ended with the run.
            raise StopIteration from None
        self._on_batch(batch)
        return batch

    def rest_of_epoch(self) -> Iterator[T]:
        """Yields the batches up to the end of the current epoch. A further call begins the next."""
        while self._may_go_on(self._reader) and not self._reader.is_closed:
            try:
                batch = self._position.next_batch(self._reader, within_epoch=True)
            except StopIteration:
                return
            self._on_batch(batch)
            yield batch

    def end_epoch(self) -> None:
        """Leaves out the rest of the current epoch, if it has begun. Idempotent."""
        self._reader.epochs.end_epoch()

    @property
    def place(self) -> Place:
        """The place after the last batch that was given or skipped."""
        return self._reader.epochs.place

    @property
    def is_resumed(self) -> bool:
        """Whether the loader continues where an earlier process was, without a ``start``."""
        return self._reader.match is not None

    @property
    def is_verified(self) -> bool:
        """Whether it `is_resumed` because it has the recorded samples, and not only by a count."""
        return self._reader.match is not None and not self._reader.match.doubt

    @property
    def is_latest(self) -> bool:
        """Whether it continues data that fed the last recorded step, and not an earlier stage."""
        position = self._reader.resumed_from
        return position is not None and not position.is_idle

    @property
    def num_ahead(self) -> int:
        """Batches that are fetched but not trained. A prefetching loop sets it before a step."""
        return self._reader.num_ahead

    @num_ahead.setter
    def num_ahead(self, count: int) -> None:
        self._reader.num_ahead = count

    def throw(self, error: Any, *_: object) -> T:  # noqa: ANN401 - a class or an instance
        """Ends the iteration, and raises the error."""
        self._position.close(self._reader)
        raise error

    def __del__(self) -> None:
        self._position.close(self._reader)
