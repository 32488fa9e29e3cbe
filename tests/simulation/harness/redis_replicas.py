"""Asynchronous replication between the nodes of the simulated Redis."""

import copy
import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from tests.simulation.harness.memory_lease import MemoryLeaseServer
from tests.simulation.harness.network import Network

Snapshot = dict[str, Any]
"""All data of one node."""

_FIELDS: Final = tuple(
    field.name
    for field in dataclasses.fields(MemoryLeaseServer)
    if field.name not in {"clock", "started_at"}
)
_STALL_POLL_S: Final = 0.1


def snapshot_of(data: MemoryLeaseServer) -> Snapshot:
    """Copies a node's data. The values inside its containers are immutable."""
    return {name: copy.copy(getattr(data, name)) for name in _FIELDS}


def restore(data: MemoryLeaseServer, snapshot: Snapshot) -> None:
    """Replaces a node's data."""
    for name, value in snapshot.items():
        setattr(data, name, copy.copy(value))


@dataclass(slots=True, eq=False)
class Replica:
    """A node that holds an earlier state of its primary.

    Attributes:
        snapshot: its data.
        offset: the number of the primary's commands that it has received.
        stalled_until: virtual time before which it receives nothing.
    """

    snapshot: Snapshot
    offset: int
    stalled_until: float = 0.0


class Primary:
    """A node that accepts writes, and sends them to its replicas afterwards.

    Args:
        data: what it holds.
        network: draws the latencies of replication.

    Attributes:
        data: as above.
        replicas: the nodes that follow it.
        has_replicas: whether it ever had any, and its clients therefore wait for one.
    """

    def __init__(self, data: MemoryLeaseServer, network: Network) -> None:
        self.data = data
        self.replicas: list[Replica] = []
        self.has_replicas = False
        self._network = network
        self._offset = 0
        self._waiting: dict[Callable[[bool], None], int] = {}

    def add_replicas(self, number: int) -> None:
        """Adds replicas that hold the current data."""
        self.has_replicas = True
        self.replicas += [Replica(snapshot_of(self.data), self._offset) for _ in range(number)]

    def replicate(self) -> int:
        """Sends the state after a command to the replicas, and returns its offset."""
        self._offset += 1
        if self.replicas:
            snapshot = snapshot_of(self.data)
            for replica in self.replicas:
                self._send(self._network.latency_s(), replica, snapshot, self._offset)
        return self._offset

    def wait(self, offset: int, timeout_s: float, on_done: Callable[[bool], None]) -> None:
        """Redis's WAIT 1: calls back once, with whether a replica reached the offset in time."""
        self._waiting[on_done] = offset
        self._network.scheduler.call_later(timeout_s, self._end_wait, on_done, False)

    def resume_replication(self) -> None:
        """Ends all stalls."""
        for replica in self.replicas:
            replica.stalled_until = 0.0

    def promote_replica(self, data: MemoryLeaseServer) -> Primary:
        """Loads the most current replica into ``data``, and returns it as the new primary.

        This node loses its replicas, and what was in flight to them never arrives.
        """
        replicas = self.replicas
        self.replicas = []
        restore(data, max(replicas, key=lambda replica: replica.offset).snapshot)
        promoted = Primary(data, self._network)
        promoted.add_replicas(len(replicas))
        return promoted

    def _send(self, delay_s: float, replica: Replica, snapshot: Snapshot, offset: int) -> None:
        self._network.scheduler.call_later(delay_s, self._deliver, replica, snapshot, offset)

    def _deliver(self, replica: Replica, snapshot: Snapshot, offset: int) -> None:
        if replica not in self.replicas or offset <= replica.offset:
            return
        if self._network.scheduler.now < replica.stalled_until:
            self._send(_STALL_POLL_S, replica, snapshot, offset)
            return
        replica.snapshot = snapshot
        replica.offset = offset
        for on_done in [x for x, wanted in self._waiting.items() if wanted <= offset]:
            self._end_wait(on_done, True)

    def _end_wait(self, on_done: Callable[[bool], None], is_acked: bool) -> None:
        if self._waiting.pop(on_done, None) is not None:
            on_done(is_acked)
