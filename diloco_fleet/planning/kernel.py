"""The event queue of the simulator: callbacks in order of virtual time and rank."""

from __future__ import annotations

import bisect
import heapq
import operator
from collections.abc import Callable
from typing import Any, Final, TypeVar

T = TypeVar("T")

_Event = tuple[int, Callable[[Any], None], Any]
"""Rank, callback and its argument."""
_RANK: Final = operator.itemgetter(0)


class Kernel:
    """Time and the events to come."""

    def __init__(self) -> None:
        self.now = 0.0
        self.num_events = 0
        # Learners act in step: there are few instants, with many events each.
        self._instants: list[float] = []
        self._due: dict[float, list[_Event]] = {}

    def at(self, delay: float, what: Callable[[], None]) -> None:
        """Calls back after a delay."""
        self.schedule(self.now + delay, operator.call, what)

    def schedule(self, time: float, what: Callable[[T], None], argument: T, rank: int = 0) -> None:
        """Calls ``what(argument)`` at a time; of one instant lower ranks first. `at` has rank 0."""
        event = (rank, what, argument)
        due = self._due.get(time)
        if due is None:
            self._due[time] = [event]
            heapq.heappush(self._instants, time)
        elif rank >= due[-1][0]:
            due.append(event)
        else:
            bisect.insort(due, event, key=_RANK)

    def run(self, until: float, done: Callable[[], bool] | None = None) -> bool:
        """Lets time pass; returns whether ``done`` came true."""
        instants = self._instants
        while True:  # Python 3.11 never specialises a loop that ends in a condition
            if not instants or (at := instants[0]) > until:
                break
            self.now = at
            due = self._due[at]
            _, what, argument = due.pop(0)
            if not due:
                del self._due[heapq.heappop(instants)]
            self.num_events += 1
            what(argument)
            if done is not None and done():
                return True
        self.now = max(self.now, until)
        return False
