"""Lets rank 0 refer to values that are spread over the ranks, such as a published copy."""

from __future__ import annotations

import itertools
import weakref
from collections import deque
from collections.abc import Iterable
from typing import Any, TypeVar

import torch

T = TypeVar("T")


class Held:
    """This rank's share of each value, by number.

    On rank 0, any object can be the *token* of a value. The ranks keep their shares for as long as
    the token exists, so the learner's own references decide what is kept, as in one process.

    Attributes:
        shares: this rank's shares.
    """

    def __init__(self) -> None:
        self.shares: dict[int, Any] = {}
        self._numbers: dict[int, int] = {}
        self._counter = itertools.count()
        # Finalizers run in any thread at any time, so they take no lock.
        self._released: deque[int] = deque()

    def add(self, token: T) -> T:
        """Makes an object the token of a new value, and returns it."""
        self._numbers[id(token)] = next(self._counter)
        weakref.finalize(token, self._release, id(token)).atexit = False
        return token

    def new_token(self) -> torch.Tensor:
        """Returns an empty tensor that is the token of a new value."""
        return self.add(torch.empty(0, device="cpu"))

    def number(self, token: object) -> int:
        """Returns the number by which the ranks know a token's value."""
        return self._numbers[id(token)]

    def numbers(self, **tokens: object) -> dict[str, int]:
        """Returns the `number` of each token that is not None."""
        return {name: self.number(x) for name, x in tokens.items() if x is not None}

    def take_released(self) -> list[int]:
        """Returns the values whose tokens are gone. The caller must have all ranks `drop` them."""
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

    def _release(self, key: int) -> None:
        self._released.append(self._numbers.pop(key))
