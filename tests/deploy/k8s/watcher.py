"""Tracks the leader and the global step on a cluster while a test injects faults."""

import threading
import time
from dataclasses import dataclass

from tests.deploy.k8s.cluster import POLL_S, Cluster

_WATCH_S = 2.5 * POLL_S


@dataclass(frozen=True, slots=True)
class Look:
    """One observation of the leader.

    Attributes:
        time: monotonic, seconds.
        term: of the leader.
        global_step: last committed.
    """

    time: float
    term: int
    global_step: int


class Watcher(threading.Thread):
    """Polls the global step continuously.

    Attributes:
        seen: the observations; none is added while there is no leader.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(name="watcher", daemon=True)
        self._cluster = cluster
        self._stopping = threading.Event()
        self.seen: list[Look] = []

    def run(self) -> None:
        while not self._stopping.wait(_WATCH_S):
            found = self._cluster.leader()
            if found is not None:
                said = found[1]
                term, step = int(said["claim"]["term"]), int(said["global_step"])
                self.seen.append(Look(time.monotonic(), term, step))

    def stop(self) -> None:
        """Ends it."""
        self._stopping.set()
        self.join(120)

    def longest_pause_s(self) -> float:
        """The longest time for which the global step was not seen to rise."""
        longest, last = 0.0, self.seen[0]
        for look in self.seen:
            longest = max(longest, look.time - last.time)
            if look.global_step > last.global_step:
                last = look
        return longest
