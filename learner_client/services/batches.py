"""The iterators that ``batches`` and ``resume_loader`` return."""

import itertools
from collections.abc import Callable, Generator, Iterator
from typing import Any

from decoupled_diloco.errors import UsageError
from learner_client.data.cursor import Cursor
from learner_client.data.loaders.reader import Reader
from learner_client.data.record import Place
from learner_client.services.passes import Call


class ScriptBatches[T](Generator[T]):
    """The result of ``batches``. It has its loader's length and attributes, and can replace it.

    Unlike a generator function, it survives an error of the loader.

    Args:
        call: the first call's cursor.
        reopen: returns the cursor of a further call with the same arguments.
        may_go_on: called before each batch. Its first call begins the cursor.
        on_batch: called with each batch.
    """

    def __init__(
        self,
        call: Call[T],
        reopen: Callable[[], Call[T]],
        may_go_on: Callable[[Cursor[T]], bool],
        on_batch: Callable[[T], None],
    ) -> None:
        self._cursor = call
        self._reopen = reopen
        self._may_go_on = may_go_on
        self._on_batch = on_batch
        self._num_loops = 0

    def send(self, _value: None) -> T:
        """Returns the next batch."""
        if not self._may_go_on(self._cursor) or self._cursor.is_closed:
            self.close()
            raise StopIteration
        try:
            batch = self._cursor.next_batch()
        except UsageError:
            if self._may_go_on(self._cursor):
                raise
            self.close()  # The loader is empty because its leases have ended with the run.
            raise StopIteration from None
        except StopIteration:
            self._may_go_on(self._cursor)  # The run may have ended while it waited for a lease.
            raise
        self._on_batch(batch)
        return batch

    def throw(self, error: Any, *_: object) -> T:  # noqa: ANN401 - a class or an instance
        """Ends the iteration, and raises the error."""
        self._cursor.close()
        raise error

    def __del__(self) -> None:
        self._cursor.close()

    def __iter__(self) -> Iterator[T]:  # type: ignore[override]
        """Goes on, or begins further passes if one loop has made all the previous ones.

        A script that takes the batches in several pieces, as with ``islice``, waits for an end.
        """
        call = self._cursor
        if call.is_complete and self._num_loops == 1 and not isinstance(call.loader, Iterator):
            self._cursor = self._reopen()
            self._num_loops = 0
        self._num_loops += 1
        return map(next, itertools.repeat(self))

    def __len__(self) -> int:
        return len(self._cursor.loader)  # type: ignore[arg-type]

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - such as ``dataset``
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._cursor.loader, name)


class Batches[T](Iterator[T]):
    """The batches of a trainer, which has its own epochs and decides when to stop."""

    def __init__(self, reader: Reader[T]) -> None:
        self.reader = reader

    def __next__(self) -> T:
        if self.reader.is_closed:
            raise StopIteration
        return self.reader.next_batch()

    def rest_of_epoch(self) -> Iterator[T]:
        """Yields the batches up to the end of the current epoch. A further call begins the next."""
        while not self.reader.is_closed:
            try:
                batch = self.reader.next_batch(within_epoch=True)
            except StopIteration:
                return
            yield batch

    @property
    def place(self) -> Place:
        """The place after the last batch that was yielded or skipped."""
        return self.reader.epochs.place

    def close(self) -> None:
        """Releases the loader. Idempotent."""
        self.reader.close()

    __del__ = close
