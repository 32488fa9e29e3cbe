"""The bounded, ordered queue to one standby. A standby that lags gets only the newest state."""

import asyncio
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.values.versions import Version
from synchronizer_server.store.base import Entries
from synchronizer_server.store.cut import Cut, Persisted

MAX_RECORDS: Final = 4
"""Records that wait for a standby, and records sent that it has not acknowledged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Shipment:
    """A record on its way to a standby.

    Attributes:
        cut: the record and its files.
        fragments: the fragments that the standby lacks, ascending.
        entries: by fragment, the log entry, for fragments that are sent as a single entry.
        states: the states of the fragments that are sent whole, unless the standby is catching up.
        held: the standby's versions if it is catching up; None if it has the record before.
    """

    cut: Cut
    fragments: tuple[int, ...]
    entries: Entries = field(default_factory=dict)
    states: Mapping[int, FragmentState] = field(default_factory=dict)
    held: Mapping[int, Version] | None = None


class Outbox:
    """One standby's records.

    Where more than `MAX_RECORDS` would wait, they are dropped and replaced by the newest cut: the
    newest record with every fragment that differs from what the standby was sent.

    Args:
        held: version that the standby holds of each fragment.
        behind: whether it begins with the newest cut.

    Attributes:
        acked_step: the global step of the last record that it acknowledged; -1 before the first.
    """

    def __init__(self, standby_id: str, held: Mapping[int, Version], *, behind: bool) -> None:
        self.standby_id = standby_id
        self.acked_step = -1
        self._held = dict(held)
        self._behind = behind
        self._waiting: deque[Shipment] = deque()
        self._unacked: deque[tuple[int, int]] = deque()
        self._catch_up: tuple[int, int] | None = None
        self._in_sync: bool | None = None
        self._closed = False
        self._error: Exception | None = None
        self._changed = asyncio.Event()

    @property
    def closed(self) -> bool:
        """True once nothing more is sent.

        Raises:
            Exception: the error passed to `close`.
        """
        if self._error is not None:
            raise self._error
        return self._closed

    def close(self, error: Exception | None = None) -> None:
        """Ends the stream and drops the queued records."""
        if not self._closed:
            self._closed = True
            self._error = error
            self._waiting.clear()
            self.wake()

    def wake(self) -> None:
        """Wakes the sender."""
        self._changed.set()

    async def changed(self) -> None:
        """Waits until there may be something to send."""
        await self._changed.wait()
        self._changed.clear()

    def offer(self, persisted: Persisted) -> None:
        """Queues a record; never waits."""
        if self._behind or self._closed:
            return
        if len(self._waiting) < MAX_RECORDS:
            entries = persisted.entries
            states = {p: x for p, x in persisted.fragments.items() if p not in entries}
            fragments = tuple(sorted(persisted.fragments))
            self._waiting.append(
                Shipment(cut=persisted.cut, fragments=fragments, entries=entries, states=states)
            )
        else:
            self._waiting.clear()
            self._behind = True
        self.wake()

    def take(self, newest: Cut | None) -> Shipment | None:
        """Returns the next record; None if there is none, or too many are not acknowledged."""
        if len(self._unacked) >= MAX_RECORDS or not (self._behind or self._waiting):
            return None
        if self._behind:
            assert newest is not None, "a standby can only be behind a record"
            if self._catch_up in self._unacked:
                return None  # one catch-up at a time, since each may hold the whole model
            self._catch_up = (newest.record.term, newest.record.global_step)
            # The standby's shards fetch what the leader's shards hold.
            versions = enumerate(() if newest.num_shards > 1 else newest.record.versions)
            lacks = tuple(p for p, x in versions if x != self._held.get(p))
            shipment = Shipment(cut=newest, fragments=lacks, held=self._held)
            self._behind = False
        elif self._catch_up in self._unacked and self._waiting[0].cut.num_shards > 1:
            return None  # Wait, or the standby's shards would fetch each stale record in turn.
        else:
            shipment = self._waiting.popleft()
        record = shipment.cut.record
        self._held = dict(enumerate(record.versions))
        self._unacked.append((record.term, record.global_step))
        return shipment

    def acked(self, ack: pb.ReplicateAck) -> None:
        """Records an acknowledgement. These arrive in the order of the records.

        Raises:
            DilocoError: MALFORMED if it is out of order.
        """
        if not self._unacked or self._unacked[0] != (ack.term, ack.global_step):
            due = self._unacked[0] if self._unacked else "none"
            raise malformed(
                f"an acknowledgement of round {ack.global_step} of term {ack.term}; expected {due}"
            )
        self._unacked.popleft()
        self.acked_step = ack.global_step
        self.wake()

    def tell(self, *, in_sync: bool) -> None:
        """Queues a notice of whether the standby is in sync, replacing any unsent one."""
        self._in_sync = in_sync
        self.wake()

    def take_state(self) -> bool | None:
        """Returns the queued in-sync notice and clears it."""
        state = self._in_sync
        self._in_sync = None
        return state
