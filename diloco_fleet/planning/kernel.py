"""The simulator's virtual time: its queue of events, and the links that delay messages.

Callbacks run in order of time, and within one instant in order of rank.
"""

import bisect
import heapq
import operator
import random
from collections.abc import Callable
from typing import Any, Final

from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.timeline import on_grid

TIMER: Final = -1
MESSAGE: Final = 0
STEP: Final = 1
"""Ranks for `Kernel.schedule`; steps and reports of learner i have STEP + i."""

_RETRANSMISSION_S: Final = 0.2  # Linux's minimum TCP retransmission delay, beyond a round trip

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

    def schedule[T](
        self, time: float, what: Callable[[T], None], argument: T, rank: int = 0
    ) -> None:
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

    def run(self, until: float, done: Callable[[], bool] | None = None) -> None:
        """Lets time pass, unless ``done`` comes true earlier."""
        instants = self._instants
        while instants and (at := instants[0]) <= until:
            self.now = at
            due = self._due[at]
            _, what, argument = due.pop(0)
            if not due:
                del self._due[heapq.heappop(instants)]
            self.num_events += 1
            what(argument)
            if done is not None and done():
                return
        self.now = max(self.now, until)


class Pipe:
    """Carries one message at a time, in order. A lost packet delays everything behind it.

    Attributes:
        latency_s: one-way latency, seconds.
        free_at: when everything sent so far has left, seconds.
    """

    __slots__ = ("_loss", "_rng", "free_at", "latency_s")

    def __init__(self, model: FleetModel, rng: random.Random) -> None:
        self._loss = model.loss
        self._rng = rng
        self.latency_s = on_grid(model.latency)
        self.free_at = 0.0

    def send(self, now: float, transfer_s: float = 0.0) -> float:
        """Occupies the link for ``transfer_s`` and returns when the last byte arrives."""
        while self._loss and self._rng.random() < self._loss:
            now += _RETRANSMISSION_S + 2 * self.latency_s
        self.free_at = (now if now > self.free_at else self.free_at) + transfer_s  # noqa: FURB136
        return self.free_at + self.latency_s
