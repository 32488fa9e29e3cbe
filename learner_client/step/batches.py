"""The iterator that ``batches`` returns."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, TypeVar

from decoupled_diloco.errors import UsageError
from learner_client.data.position import DataPosition, Reader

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
        self._position, self._reader = position, reader
        self._may_go_on, self._on_batch = may_go_on, on_batch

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

    def throw(self, error: Any, *_: object) -> T:  # noqa: ANN401 - a class or an instance
        """Ends the iteration, and raises the error."""
        self._position.close(self._reader)
        raise error

    def __del__(self) -> None:
        self._position.close(self._reader)
