"""Keeps the data leases consistent with the roster: decides who may lease, and when leases expire.

While a term runs, a learner asks for leases, reports how far it has read, and may return the ends
of some. It loses all that are unmerged when it leaves, or when it holds `MAX_OPEN_LEASES`. Its
incarnation is then marked ``lease_lost``, so that none of its work on these samples is merged after
another learner has received them. A silent learner may still be training. After the heartbeat
timeout, it therefore loses its leases only once they are *needed*, at the end of an epoch.

A new term has a problem: a lease is granted at once, but only the next round records it. Learners
may thus hold leases that the new leader does not know. The term therefore begins like this:

1. The *claim period* starts, in which the leader grants nothing and lets no lease expire.
2. Each learner rejoins, and lists its leases as *claims*. The shell calls `why_lost` first, and
   refuses the join if they are unsafe. The learner then discards its work and joins without them.
3. `on_joined` moves the claimed leases to the new incarnation, and frees the learner's others.
4. The period ends when every possible claimant has joined or left, or else at ``claims_until``. A
   later claim is accepted only for leases that a record lists and that have not expired.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import LeaseWish, SourceClaims
from synchronizer_server.core.effects import GrantData
from synchronizer_server.core.events import (
    DataFailed,
    DataRequested,
    DataReturned,
    LearnerJoined,
    StepReported,
)
from synchronizer_server.core.roster import Learner, LearnerState
from synchronizer_server.core.state import CoreState

_HERE = frozenset({LearnerState.LIVE, LearnerState.LEFT})


@dataclass(slots=True)
class DataDispatcher:
    """Applies the learners' events to the data leases. It does nothing with fixed shards."""

    state: CoreState
    _full: dict[str, Incarnation] = field(default_factory=dict)
    """The learners that have reached `MAX_OPEN_LEASES`, until `expired` returns them."""
    _needed: set[str] = field(default_factory=set)
    """The absent learners whose samples are all that others have left of an epoch."""
    _reconnects_until: float = 0.0

    def note_needs(self, event: DataRequested, now: float) -> None:
        """Finds the absent learners whose leases should expire before a request is served."""
        leases = self.state.data
        assert leases is not None, "only leased data expires"
        self._allow_reconnects(now)  # A request may overtake its sender's new stream.
        for learner in self._away():
            wanted = ((leases.sources.get(wish.source.name), wish) for wish in event.wishes)
            is_needed = any(x and x.is_withheld_by(learner.learner_id, wish) for x, wish in wanted)
            if is_needed and learner.learner_id != event.learner_id:
                self._needed.add(learner.learner_id)

    def take(self, event: DataRequested | DataReturned | DataFailed, now: float) -> None:
        """Handles a learner's request for leases, its return of leases, or a failure on samples."""
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        leases = self.state.data
        if leases is None or learner is None:
            return  # A later incarnation has joined, and has claimed or freed this one's leases.
        if isinstance(event, DataFailed):
            leases.failed(
                event.learner_id, event.incarnation, event.ranges, event.num_steps, event.source
            )
            return
        learner.last_seen_at = now
        if isinstance(event, DataReturned):
            leases.take_back(event.learner_id, event.incarnation, event.sources)
            return
        for wish in event.wishes:
            self._record_source(leases, wish)
            self._grant(leases, event, wish)

    def _record_source(self, leases: DataLeases, wish: LeaseWish) -> None:
        """Records what a script declares about a source, as far as the run leaves that open."""
        source = wish.source
        leases.seeds.before_wish(wish)
        if self._replaces_unnamed(leases, source) and not source.given_name:
            leases.begin_anew(source)
        elif source.name in leases.sources:
            leases.sources[source.name].grow(source)
        leases.declare(source)
        leases.seeds.after_wish(wish, leases.sources[source.name].source)

    def _replaces_unnamed(self, leases: DataLeases, source: DataSource) -> bool:
        """Whether this is the unnamed source with another length, which the run still accepts."""
        is_other = source.name == UNNAMED and source.length not in leases.unnamed.source.lengths
        return is_other and self.state.is_data_length_open

    def _grant(self, leases: DataLeases, event: DataRequested, wish: LeaseWish) -> None:
        learner_id = event.learner_id
        incarnation = event.incarnation
        name = wish.source.name
        lease = None
        # Another learner may have declared another length first. This one then gets no lease, and
        # finds the run's length in the answer.
        if wish.source.length in (0, leases.sources[name].source.length):
            within = range(wish.first, wish.stop or MAX_COUNT)
            lease = leases.grant(
                learner_id, incarnation, event.request_id, name, wish.num_samples, within=within
            )
        if lease is None and leases.is_full(learner_id, incarnation, name):
            self._full[learner_id] = incarnation
        self.state.effects.append(
            GrantData(learner_id=learner_id, incarnation=incarnation, lease=lease)
        )

    def on_joined(self, event: LearnerJoined, now: float) -> None:
        """Gives a new incarnation the leases it claims, and reclaims the learner's others."""
        leases = self.state.data
        if leases is None:
            return
        for claimed in event.sources:
            # The leader that granted these leases may have died before it recorded their length.
            fits = all(lease.where.stop <= claimed.source.length for lease in claimed.leases)
            if fits and self._replaces_unnamed(leases, claimed.source):
                leases.begin_anew(claimed.source)
        leases.joined(event.learner_id, event.incarnation, event.previous, event.sources)
        self._stop_awaiting(event.learner_id, now)

    def on_left(self, learner: Learner, now: float) -> None:
        """Reclaims the unmerged data of a learner that has left or was retired."""
        if self.state.data is not None:
            self.give_back(learner)
            self._stop_awaiting(learner.learner_id, now)

    def _stop_awaiting(self, learner_id: str, now: float) -> None:
        """Ends the claim period early once no possible claimant is missing."""
        state = self.state
        if state.claimants is not None:
            state.claimants.discard(learner_id)
            if not state.claimants:
                state.claims_until = min(state.claims_until, now)

    def on_stream_opening(self, learner_id: str, now: float) -> None:
        """Records that a learner is back, and keeps its leases."""
        self._needed.discard(learner_id)
        self._allow_reconnects(now)

    def _allow_reconnects(self, now: float) -> None:
        """Allows the other learners time to reconnect too, if none was live until now."""
        if not self.state.roster.live():
            self._reconnects_until = now + self.state.settings.heartbeat_timeout_s

    def on_reported(self, event: StepReported) -> None:
        """Records a learner's position in its data."""
        if self.state.data is not None:
            self.state.data.reported(
                event.learner_id,
                event.incarnation,
                local_step=event.local_step,
                lease_id=event.data_lease_id,
                position=event.data_position,
                named=event.data_places,
            )

    def give_back(self, learner: Learner) -> None:
        """Reclaims the unmerged data of a learner that left or timed out."""
        leases = self.state.data
        if leases is not None and leases.give_back(learner.learner_id, learner.incarnation):
            learner.lease_lost = True

    def expired(self, now: float) -> list[tuple[Learner, str]]:
        """Returns the learners whose data must be reclaimed, with reasons.

        These have been away for too long or hold the maximum number of unmerged leases.
        """
        assert self.state.data is not None, "only leased data expires"
        if now >= self.state.claims_until:
            self.state.data.returning.over()
        found = [(away, "silent") for away in self._away() if now >= self._expiry_of(away, now)]
        for learner_id, incarnation in self._full.items():
            if (learner := self.state.roster.current(learner_id, incarnation)) is not None:
                found.append((learner, "too much unmerged data"))
        self._full.clear()
        return found

    def claims_end(self, now: float) -> float | None:
        """When the claim period ends, seconds; None if it has ended."""
        until = self.state.claims_until
        return until if self.state.data is not None and now < until < math.inf else None

    def expires_at(self, now: float) -> float | None:
        """When the next absent learner's leases expire, seconds; None if there are none."""
        if self.state.data is None:
            return None
        times = [self._expiry_of(away, now) for away in self._away()]
        return min((at for at in times if at < math.inf), default=None)

    def _away(self) -> Iterator[Learner]:
        """Yields the learners that hold leases and have no open report stream."""
        leases = self.state.data
        assert leases is not None, "only leased data expires"
        for learner_id in leases.learner_ids:
            learner = self.state.roster.find(learner_id)
            if learner is not None and learner.state not in _HERE and leases.has_leases(learner_id):
                yield learner

    def _expiry_of(self, learner: Learner, now: float) -> float:
        """When an absent learner's leases expire; infinite while no other learner needs them."""
        state = self.state
        silent_at = learner.last_seen_at + state.settings.heartbeat_timeout_s
        # Silence does not count during the claim period, while learners are still rejoining.
        until = max(silent_at, state.claims_until)
        if learner.incarnation.term < state.term:
            return until  # It has never reached this leader, which may not know all its leases.
        # A learner that rests at a meeting waits for all samples, even if it asks for none.
        is_awaited = any(other.rest is not None for other in state.roster.live())
        if not (is_awaited or learner.learner_id in self._needed):
            return math.inf
        # When a cut of the leader heals, one learner is back first. The others get time to follow.
        return max(until, self._reconnects_until)

    def why_lost(
        self,
        learner_id: str,
        previous: Incarnation | None,
        claims: tuple[SourceClaims, ...],
        now: float,
        *,
        snapshot: str,
    ) -> str | None:
        """Returns why a rejoining process has lost the leases it claims, or None."""
        if self.state.data is None:
            return None
        known = self.state.roster.find(learner_id)
        return self.state.data.why_lost(
            learner_id,
            previous,
            known.incarnation if known is not None else None,
            claims,
            may_claim=now < self.state.claims_until,
            has_missed=not snapshot and previous is not None and self._has_missed(previous, now),
            snapshot=snapshot,
        )

    def _has_missed(self, previous: Incarnation, now: float) -> bool:
        """Whether leases known only to this incarnation's term may have been granted again.

        This is so once a later term has committed rounds or this term's claim period has ended.
        """
        state = self.state
        if previous.term >= state.term:
            return False
        return previous.term < state.committed_term or now >= state.claims_until
