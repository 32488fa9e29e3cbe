"""The links between simulated processes: latency, loss and partitions."""

from __future__ import annotations

import random

from diloco_fleet.simulation.loop import Scheduler


class Network:
    """Decides whether and when a message arrives.

    Args:
        scheduler: virtual time.
        rng: draws latencies and losses.

    Attributes:
        loss: share of messages that are lost.
        delayed: share of messages that take seconds.
        slow_transfers: share of the messages of pushes and updates that take seconds.
        push_loss: share of the messages of pushes at which the stream breaks.
    """

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        self.scheduler = scheduler
        self.rng = rng
        self.loss = self.delayed = self.slow_transfers = self.push_loss = 0.0
        self._cut_until: dict[tuple[str, str], float] = {}

    def cut(self, a: str, b: str, seconds: float) -> None:
        """Partitions two hosts from each other from now on; 0 seconds heals the link."""
        self._cut_until[a, b] = self._cut_until[b, a] = self.scheduler.now + seconds

    def heal(self) -> None:
        """Ends all partitions, losses and delays."""
        self.loss = self.delayed = self.slow_transfers = self.push_loss = 0.0
        self._cut_until.clear()

    def is_cut(self, a: str, b: str) -> bool:
        """Returns whether two hosts are partitioned now."""
        return self._cut_until.get((a, b), 0.0) > self.scheduler.now

    def loses(self, a: str, b: str) -> bool:
        """Draws whether a message between two hosts is lost."""
        return self.is_cut(a, b) or self.happens(self.loss)

    def happens(self, probability: float) -> bool:
        """Draws an event of this probability."""
        return probability > 0.0 and self.rng.random() < probability

    def latency_s(self) -> float:
        """Draws the latency of one message."""
        if self.happens(self.delayed):
            return self.rng.uniform(0.2, 4.0)
        return 0.001 + 0.02 * self.rng.random() ** 2

    def transfer_s(self) -> float:
        """Draws the extra time of a message that carries tensors."""
        if self.happens(self.slow_transfers):
            return self.rng.uniform(0.3, 3.0)
        return 0.02 * self.rng.random()

    def detection_s(self) -> float:
        """Draws how long one side takes to notice a broken connection."""
        return self.rng.uniform(0.05, 2.5)
