"""The leader's side of replication: decides when a persisted round may be published.

One `ReplicationCore` serves one term. The driver calls `begin` once the store has begun the term,
and serves it when `begun` is True. Each round then passes through `on_persisted` and waits for its
`Release`, one round at a time. A standby passes through `on_connected`, catches up with `on_acked`,
enters the in-sync set once it owes nothing, and leaves it when it is overdue or after `on_lost`.

A store in the in-sync set may take over automatically, so it must have every round before any
learner sees that round. To publish without a store's acknowledgement, the leader first removes that
store from the set in the lease store.

`may_be_in_sync` holds every store that the lease store might still list. An id is added before the
write that adds it, and removed only after a set without it is confirmed. A lost answer therefore
never lets a stale standby lead. A late read that lists a removed store is harmless too, because the
leader only ever writes `members` and standbys that have caught up.

A term inherits the previous term's set. Our store may hold an unpublished round that the other
listed stores lack, so nothing is served until the lease store confirms a set for this term. That
set is written only after our store has begun the term, so the others can still lead if it fails to.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from synchronizer_server.core.events import RoundHeld
from synchronizer_server.core.standby_pace import StandbyPace

LEAST_BYTES_PER_S: Final = 1e6
"""Received bytes extend a standby's deadline at this rate, so a trickle cannot hold up rounds."""


@dataclass(slots=True, kw_only=True)
class Standby:
    """One standby that has connected.

    Attributes:
        standby_id: id of its store.
        connected: True while its stream is open.
        acked: the last global step that it has persisted; -1 before the first.
        owes_since: since when it owes an acknowledgement, seconds; None if it owes none.
        progressed_at: when it last reported progress on the record that it owes, seconds.
        received_bytes: the bytes of that record that it has received.
        awaited_until: when the waiting round stopped waiting for this standby, seconds; infinite
            while the round still waits, and None if it never waited.
        pace: how it keeps up.
        answered_at: when it last answered a notice of our stall, seconds.
        offers_to_lead: its answer.
    """

    standby_id: str
    connected: bool = True
    acked: int = -1
    owes_since: float | None = None
    progressed_at: float = 0.0
    received_bytes: int = 0
    awaited_until: float | None = None
    pace: StandbyPace = field(default_factory=StandbyPace)
    answered_at: float = -math.inf
    offers_to_lead: bool = False


@dataclass(frozen=True, slots=True)
class WriteInSync:
    """Write the in-sync set to the lease store. Answer with `ReplicationCore.on_written`.

    Attributes:
        standby_ids: the stores.
        revision: increases with each write, so that a delayed write cannot undo a later one.
    """

    standby_ids: frozenset[str]
    revision: int


@dataclass(frozen=True, slots=True)
class NotifyStandby:
    """Notify a standby whether it is in sync."""

    standby_id: str
    in_sync: bool


@dataclass(frozen=True, slots=True)
class Release:
    """The waiting round may be published.

    Attributes:
        global_step: the round.
        safe: False if a failover could lose it.
        acked: True if another process has persisted it.
    """

    global_step: int
    safe: bool
    acked: bool


Effect = WriteInSync | NotifyStandby | Release | RoundHeld


@dataclass(slots=True, kw_only=True)
class ReplicationCore:
    """Tracks the standbys' acknowledgements and releases rounds for publication.

    Attributes:
        mode: ``off``, ``one`` or ``one-or-degrade``.
        store_id: id of our own store, which is always in sync.
        ack_timeout_s: time without an acknowledgement or progress after which a standby leaves the
            in-sync set.
        drops_slow: whether a standby that slows the rounds leaves that set too.
        round_s: the planned time between two rounds, seconds; 0 while it is unknown.
        is_stalled: set by the driver while this leader makes no progress; see `core.handover`.
        position: last global step that is persisted here.
        published: last global step that was released.
        may_be_in_sync: stores that the lease store might list, excluding our own.
        members: the stores in ``may_be_in_sync`` that this term inherited or added, and has not
            removed since.
        notified: the in-sync status last sent to each standby.
        revision: number of the newest `WriteInSync` of this term; 0 before the first.
        is_writing: whether that write is in flight.
        begun: whether our store's contents may be served.
        is_forced: True while we lead by a forced promotion. The in-sync set cannot be written then,
            so no standby is in sync, and only another forced promotion can replace us.
    """

    mode: str
    store_id: str
    ack_timeout_s: float
    drops_slow: bool = False
    round_s: float = 0.0
    is_stalled: bool = False
    position: int
    published: int
    standbys: dict[str, Standby] = field(default_factory=dict)
    may_be_in_sync: set[str] = field(default_factory=set)
    members: set[str] = field(default_factory=set)
    notified: dict[str, bool] = field(default_factory=dict)
    revision: int = 0
    is_writing: bool = False
    begun: bool = False
    is_forced: bool = False
    _begins_since: float | None = None
    _stored_in_sync: frozenset[str] | None = None
    _retry_at: float = 0.0
    _waiting: int | None = None
    _waiting_since: float = 0.0
    _hold: str = ""
    _impairments: set[str] = field(default_factory=set)

    @property
    def why_not_begun(self) -> str:
        """Why the term is not served yet; empty if it is served or a write is in flight."""
        return "" if self.begun or self.is_writing else "begins once Redis confirms the in-sync set"

    @property
    def copies(self) -> frozenset[str]:
        """The other stores that certainly have every released round."""
        return frozenset(self.members if self.mode == "one" else ())

    def should_step_down(self, *, lease_held: bool) -> bool:
        """Whether to step down, because the term cannot begin without the lease."""
        return bool(self.why_not_begun) and self.mode == "one" and not lease_held

    # -- events ----------------------------------------------------------------------------------

    def begin(self, *, lease_held: bool, now: float) -> list[Effect]:
        """Records that our store has begun the term. It is served once `begun` is True."""
        self._begins_since = now
        return self.advance(lease_held=lease_held, now=now)

    def on_connected(self, standby_id: str, *, lease_held: bool, now: float) -> list[Effect]:
        """Registers a standby whose stream opened and that is now catching up."""
        pace = self.standbys[standby_id].pace if standby_id in self.standbys else StandbyPace()
        pace.stop_waiting()
        # Drop the disconnected standbys that cannot take over, since their ids may not return.
        for lost in [k for k, x in self.standbys.items() if not x.connected]:
            if lost not in self.may_be_in_sync:
                del self.standbys[lost]
                self.notified.pop(lost, None)
        self.standbys[standby_id] = Standby(standby_id=standby_id, pace=pace)
        self.notified.pop(standby_id, None)
        return self.advance(lease_held=lease_held, now=now)

    def on_acked(
        self, standby_id: str, global_step: int, *, lease_held: bool, now: float
    ) -> list[Effect]:
        """Records that a standby has persisted this term up to ``global_step``."""
        standby = self.standbys.get(standby_id)
        if standby is not None and standby.connected and global_step <= self.position:
            standby.acked = max(standby.acked, global_step)
            if standby.awaited_until is not None and standby.acked == self.position:
                standby.awaited_until = min(standby.awaited_until, now)
            if standby_id not in self.members and self.mode != "off" and not self.is_forced:
                standby.pace.on_acked(self.position, self.position - standby.acked, now)
                standby.owes_since = None  # restart the deadline for the next record that it lacks
        return self.advance(lease_held=lease_held, now=now)

    def on_progressed(self, standby_id: str, received_bytes: int, *, now: float) -> None:
        """Records that a standby is still receiving or persisting a record.

        This only postpones deadlines, so it has no effects. A standby that is overdue stays so.
        """
        standby = self.standbys.get(standby_id)
        if standby is not None and standby.owes_since is not None and now < self._due_at(standby):
            standby.progressed_at = now
            standby.received_bytes = max(standby.received_bytes, received_bytes)

    def on_lost(self, standby_id: str, *, lease_held: bool, now: float) -> list[Effect]:
        """Records that a standby's stream closed."""
        if (standby := self.standbys.get(standby_id)) is not None:
            standby.connected = False
        return self.advance(lease_held=lease_held, now=now)

    def on_impaired(
        self, cause: str, *, is_impaired: bool, lease_held: bool, now: float
    ) -> list[Effect]:
        """Records that this leader has lost a shard or all its learners, or has them back.

        No standby leaves the in-sync set meanwhile, because it may be the only store that can still
        lead. A standby cannot copy the waiting round from a lost shard, and no learner would
        benefit if the round were published without the standby.
        """
        if is_impaired == (cause in self._impairments):
            return []
        self._impairments ^= {cause}
        if not self._impairments:
            for standby in self.standbys.values():
                standby.owes_since = None  # its time starts again
        return self.advance(lease_held=lease_held, now=now)

    def on_answered(self, standby_id: str, *, offers_to_lead: bool, now: float) -> None:
        """Records a standby's answer to a notice of our stall."""
        if (standby := self.standbys.get(standby_id)) is not None:
            standby.answered_at = now
            standby.offers_to_lead = offers_to_lead

    def on_persisted(self, global_step: int, *, lease_held: bool, now: float) -> list[Effect]:
        """Queues a round for release. It is persisted here and sent to the standbys."""
        assert self._waiting is None, "rounds commit one after the other"
        assert global_step >= self.position, "rounds commit in order"
        self.position = self._waiting = global_step
        self._waiting_since = now
        for standby in self.standbys.values():
            is_listed = standby.standby_id in self.may_be_in_sync and self.mode != "off"
            standby.awaited_until = math.inf if is_listed or standby.pace.is_awaited else None
        return self.advance(lease_held=lease_held, now=now)

    def on_written(
        self, standby_ids: Collection[str], answer: bool | None, *, lease_held: bool, now: float
    ) -> list[Effect]:
        """Handles the answer to `WriteInSync`: True done, False refused, None unknown."""
        self.is_writing = False
        if answer:
            self._stored_in_sync = frozenset(standby_ids)
            self.members = set(self._stored_in_sync - {self.store_id})
            self.may_be_in_sync = set(self.members)
        else:
            self._stored_in_sync = None
            self._retry_at = now + self.ack_timeout_s / 4
        return self.advance(lease_held=lease_held, now=now)

    def on_stored_in_sync(self, in_sync: Collection[str] | None) -> None:
        """Records the in-sync set last read under our lease; None if the lease store lost it.

        The read may predate a later write, so it never shrinks `may_be_in_sync`, and adds no member
        once the term has begun. If it differs from the confirmed set, the set is written again.
        """
        if self.is_writing or in_sync == self._stored_in_sync:
            return
        self._stored_in_sync = None
        self.may_be_in_sync |= frozenset(in_sync or ()) - {self.store_id}
        if not self.begun:
            self.members |= self.may_be_in_sync

    def advance(self, *, lease_held: bool, now: float) -> list[Effect]:
        """Makes all possible progress. Also call it at `wake_at` and when the lease changes."""
        if self._begins_since is None:
            return []
        effects: list[Effect] = []
        self._note_debts(now)
        self._end_waits(now)
        wanted = self._wanted(now)
        may_write = not (self.is_forced or self.is_writing) and now >= self._retry_at
        if may_write and wanted != self._stored_in_sync:
            self.members |= wanted - {self.store_id}
            self.may_be_in_sync |= self.members
            self.is_writing = True
            self.revision += 1
            effects.append(WriteInSync(wanted, self.revision))
        self.begun = self.begun or self._may_begin(self._begins_since, now)
        effects += self._release(lease_held=lease_held, now=now)
        effects += self._notify_changes()
        return effects

    def wake_at(self, now: float) -> float | None:
        """The next deadline, seconds; None if there is none."""
        times = [self._due_at(s) for s in self.standbys.values() if s.owes_since is not None]
        if not self.is_writing:
            times.append(self._retry_at)
        if self._waiting is not None:
            times.append(self._waiting_since + self.ack_timeout_s)
        if self._begins_since is not None and not self.begun:
            times.append(self._begins_since + self.ack_timeout_s)
        return min((at for at in times if at > now), default=None)

    @property
    def has_successor(self) -> bool:
        """Whether a connected standby could take over immediately."""
        return any(s.connected and self.notified.get(s.standby_id) for s in self.standbys.values())

    def volunteer(self, since: float) -> str:
        """Returns an in-sync standby that has offered to lead since then; empty if none has."""
        for x in self._successors():
            if x.offers_to_lead and x.answered_at > since and x.acked >= self.published:
                return x.standby_id
        return ""

    def is_unanswered(self, since: float) -> bool:
        """Whether some standby may take over, and none of them has answered since then."""
        successors = self._successors()
        return bool(successors) and all(x.answered_at <= since for x in successors)

    def _successors(self) -> list[Standby]:
        return [x for k, x in self.standbys.items() if k in self.may_be_in_sync]

    @property
    def lag(self) -> int:
        """Number of published rounds that the most current standby lacks."""
        acked = [s.acked for s in self.standbys.values() if s.connected]
        return max(self.published - max(acked), 0) if acked else 0

    # -- the in-sync set ---------------------------------------------------------------------------

    def _note_debts(self, now: float) -> None:
        for standby in self.standbys.values():
            if not standby.connected or standby.acked >= self.position:
                standby.owes_since = None
            elif standby.owes_since is None:
                standby.owes_since = standby.progressed_at = now
                standby.received_bytes = 0

    def _end_waits(self, now: float) -> None:
        """Stops awaiting the standbys that have entered the set, or have failed to."""
        for standby in (x for x in self.standbys.values() if x.pace.is_awaited):
            is_overdue = standby.owes_since is not None and now >= self._due_at(standby)
            if is_overdue or not standby.connected:
                standby.pace.give_up(now)
            elif standby.standby_id in self.members:
                standby.pace.on_entered(now)
            elif self.is_forced:
                standby.pace.stop_waiting()

    def _due_at(self, standby: Standby) -> float:
        """When a standby that owes an acknowledgement has been silent or slow for too long."""
        assert standby.owes_since is not None, "it owes an acknowledgement"
        # Allow at least one round's time, because a transfer within that time delays nothing.
        earned_s = max(standby.received_bytes / LEAST_BYTES_PER_S, self.round_s)
        busy_until = min(standby.progressed_at, standby.owes_since + earned_s)
        if standby.pace.is_awaited:  # Allow one round's time for each round that it lacks.
            owed_s = (self.position - standby.acked) * self.round_s
            busy_until = max(busy_until, standby.owes_since + owed_s)
        return busy_until + self.ack_timeout_s

    def _wanted(self, now: float) -> frozenset[str]:
        """The stores that keep up and therefore belong in the in-sync set."""
        fitting = (standby_id for standby_id, x in self.standbys.items() if self._fits(x, now))
        return frozenset({self.store_id, *fitting})

    def _fits(self, standby: Standby, now: float) -> bool:
        is_in = standby.standby_id in self.members
        # A standby closes its stream in order to take over from a stalled leader. Keep it in the
        # set if it has every round.
        has_all = self.is_stalled and standby.acked >= self.position
        if is_in and (self._impairments or has_all):
            return True
        if not standby.connected or standby.pace.dropped_for is not None:
            return False
        if self.mode == "off":
            return standby.acked >= 0
        if standby.owes_since is None:
            return True
        # A member gets time to acknowledge. Any other standby must catch up completely first.
        return is_in and now < self._due_at(standby)

    def _notify_changes(self) -> list[Effect]:
        """Notifies each connected standby once whenever its in-sync status changes."""
        effects: list[Effect] = []
        in_sync = self.may_be_in_sync.intersection(self._stored_in_sync or ())
        for standby in self.standbys.values():
            is_in = standby.standby_id in in_sync
            if standby.connected and self.notified.get(standby.standby_id) != is_in:
                self.notified[standby.standby_id] = is_in
                effects.append(NotifyStandby(standby.standby_id, is_in))
        return effects

    def _may_begin(self, since: float, now: float) -> bool:
        is_confirmed = self._stored_in_sync is not None or self.is_forced
        if is_confirmed or self.mode == "off":
            return True
        return self.mode == "one-or-degrade" and now >= since + self.ack_timeout_s

    # -- the waiting round -----------------------------------------------------------------------

    def _release(self, *, lease_held: bool, now: float) -> list[Effect]:
        if self._waiting is None:
            return []
        acked = {s.standby_id for s in self.standbys.values() if s.acked >= self._waiting}
        missing = sorted(self.may_be_in_sync - acked)
        hold = self._why_held(missing, acked=bool(acked), lease_held=lease_held)
        wait = self._why_awaited(acked) if hold is None or self._gives_up(now) else hold
        if wait is not None:
            changed = wait.reason != self._hold
            self._hold = wait.reason
            return [wait] if changed else []
        self._time_standbys(lease_held=lease_held, now=now)
        safe = hold is None and (self.mode != "off" or not missing)
        release = Release(self._waiting, safe, bool(acked))
        self.published = self._waiting
        self._waiting = None
        effects: list[Effect] = [RoundHeld("", "")] if self._hold else []
        self._hold = ""
        return [*effects, release]

    def _why_awaited(self, acked: set[str]) -> RoundHeld | None:
        """Returns why a round that could be published waits for a standby outside the set."""
        awaited = {s.standby_id for s in self.standbys.values() if s.pace.is_awaited}
        names = ", ".join(sorted(awaited - acked))
        return RoundHeld("replica", f"{names} is finishing its catch-up") if names else None

    def _time_standbys(self, *, lease_held: bool, now: float) -> None:
        """Records how long the waiting round has waited for each standby."""
        drops_slow = self.drops_slow and lease_held  # Without Redis, no standby can leave the set.
        for standby in self.standbys.values():
            until = standby.awaited_until
            wait_s = 0.0 if until is None else min(until, now) - self._waiting_since
            standby.pace.on_released(wait_s, round_s=self.round_s, drops_slow=drops_slow, now=now)

    def _gives_up(self, now: float) -> bool:
        """Whether to publish the waiting round although that is not safe."""
        if self.mode != "one-or-degrade" or now < self._waiting_since + self.ack_timeout_s:
            return False
        return not any(
            s.owes_since is not None and self._fits(s, now) for s in self.standbys.values()
        )

    def _why_held(self, missing: list[str], *, acked: bool, lease_held: bool) -> RoundHeld | None:
        """Returns why the round cannot be published safely, or None if it can."""
        if self.mode == "off":
            return None
        if missing:
            names = ", ".join(missing)
            return RoundHeld("replica", f"{names} may take over and has not acknowledged")
        if lease_held or acked:
            return None
        return RoundHeld("lease", "the lease is not held, and no standby has acknowledged")
