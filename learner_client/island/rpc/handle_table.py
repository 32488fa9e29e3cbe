"""Lets rank 0 refer to values that are spread over the ranks, such as a published copy."""

from __future__ import annotations

import itertools
import weakref
from collections import deque
from collections.abc import Iterable
from typing import Any, TypeVar

T = TypeVar("T")


class HandleTable:
    """This rank's share of each value, by number.

    On rank 0, a `Handle`, or an object that describes the value, stands for the value. The ranks
    keep their shares for as long as that handle exists, so the learner's own references decide what
    is kept, as in one process.

    Attributes:
        shares: this rank's shares.
    """

    def __init__(self) -> None:
        self.shares: dict[int, Any] = {}
        self._numbers: dict[int, int] = {}
        self._counter = itertools.count()
        # Finalizers run in any thread at any time, so they take no lock.
        self._released: deque[int] = deque()

    def add(self, handle: T) -> T:
        """Makes an object the handle of a new value, and returns it."""
        self._numbers[id(handle)] = next(self._counter)
        # The callback gets only the id, because a reference would keep the handle alive.
        weakref.finalize(handle, self._release, id(handle)).atexit = False
        return handle

    def number(self, handle: object) -> int:
        """Returns the number by which the ranks know a handle's value."""
        return self._numbers[id(handle)]

    def number_or_none(self, handle: object | None) -> int | None:
        """Like `number`, for an optional value."""
        return None if handle is None else self.number(handle)

    def take_released(self) -> list[int]:
        """Returns the values whose handles are gone. The caller must have all ranks `drop` them."""
        # Several threads may pop at once, so a test for emptiness could be outdated.
        numbers = []
        try:
            while True:
                numbers.append(self._released.popleft())
        except IndexError:
            return numbers

    def drop(self, numbers: Iterable[int]) -> None:
        """Frees this rank's shares."""
        for number in numbers:
            self.shares.pop(number, None)

    def _release(self, handle_id: int) -> None:
        self._released.append(self._numbers.pop(handle_id))
