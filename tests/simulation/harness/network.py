"""The links between simulated processes: latency, bandwidth, loss and partitions."""

import asyncio
import math
import random
from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from tests.simulation.harness.loop import Scheduler

_RETRANSMISSION_S: Final = 0.2
_MOST_RETRANSMISSION_S: Final = 3.0
"""Acknowledgments of later packets end a longer series of losses early."""


@dataclass(slots=True)
class Link:
    """One direction between two hosts.

    Attributes:
        bytes_per_s: its bandwidth. Only tensors use it up, because in a real run they dwarf all
            other messages, which also have connections of their own.
        latency_s: added to the drawn latency of every message.
        busy_until: virtual time at which it has carried the tensors that wait for it.
        silent_since: virtual time from which it swallows every packet, without any error.
        drops_large: whether it swallows full-size packets, as a tunnel with a smaller MTU does.
        packet_loss: share of its packets that TCP must send again.
    """

    bytes_per_s: float = math.inf
    latency_s: float = 0.0
    busy_until: float = 0.0
    silent_since: float = math.inf
    drops_large: bool = False
    packet_loss: float = 0.0


class Network:
    """Decides whether and when a message arrives.

    Args:
        scheduler: virtual time.
        rng: draws latencies and losses.

    Attributes:
        links: by the names of the sending and the receiving host.
        loss: share of messages that are lost.
        delayed: share of messages that take seconds.
        slow_transfers: share of the messages of pushes and updates that take seconds.
        push_loss: share of the messages of pushes at which the stream breaks.
    """

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        self.scheduler = scheduler
        self.rng = rng
        self.links: defaultdict[tuple[str, str], Link] = defaultdict(Link)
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

    def swallows(self, sender: str, receiver: str) -> bool:
        """Returns whether this direction is silent now."""
        return self.links[sender, receiver].silent_since <= self.scheduler.now

    def silent_since(self, a: str, b: str) -> float:
        """Returns since when either direction is silent; infinity if both work."""
        return min(self.links[a, b].silent_since, self.links[b, a].silent_since)

    def loses(self, a: str, b: str) -> bool:
        """Draws whether a message between two hosts is lost."""
        return self.is_cut(a, b) or self.happens(self.loss)

    async def transmit(self, sender: str, receiver: str, num_bytes: int) -> None:
        """Holds a sender back until the link has carried its bytes, after those of earlier ones."""
        link = self.links[sender, receiver]
        scheduler = self.scheduler
        if not (duration_s := num_bytes / link.bytes_per_s):
            return
        link.busy_until = done_at = max(link.busy_until, scheduler.now) + duration_s
        try:
            await asyncio.sleep(done_at - scheduler.now)
        except asyncio.CancelledError:
            link.busy_until -= min(duration_s, done_at - scheduler.now)
            raise

    def happens(self, probability: float) -> bool:
        """Draws an event of this probability."""
        return probability > 0.0 and self.rng.random() < probability

    def latency_s(self) -> float:
        """Draws the latency of one message."""
        if self.happens(self.delayed):
            return self.rng.uniform(0.2, 4.0)
        return 0.001 + 0.02 * self.rng.random() ** 2

    def retransmission_s(self, sender: str, receiver: str) -> float:
        """Draws the time that TCP needs to get a packet through. Its timeout doubles each time."""
        total_s = 0.0
        while self.happens(self.links[sender, receiver].packet_loss):
            total_s = min(2 * total_s + _RETRANSMISSION_S, _MOST_RETRANSMISSION_S)
        return total_s

    def transfer_s(self) -> float:
        """Draws the extra time of a message that carries tensors."""
        if self.happens(self.slow_transfers):
            return self.rng.uniform(0.3, 3.0)
        return 0.02 * self.rng.random()

    def detection_s(self) -> float:
        """Draws how long one side takes to notice a broken connection."""
        return self.rng.uniform(0.05, 2.5)
