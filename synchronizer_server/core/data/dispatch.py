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

from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import LeaseWish, SourceClaims
from synchronizer_server.core.effects import GrantData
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

    @property
    def _leases(self) -> DataLeases:
        assert self.state.data is not None, "the run has fixed shards"
        return self.state.data

    def note_needs(self, event: ev.DataRequested) -> None:
        """Finds the absent learners whose leases should expire before a request is served."""
        self._allow_reconnects()  # A request may overtake its sender's new stream.
        for learner in self._away():
            wanted = ((self._leases.sources.get(wish.source.name), wish) for wish in event.wishes)
            is_needed = any(x and x.is_withheld_by(learner.learner_id, wish) for x, wish in wanted)
            if is_needed and learner.learner_id != event.learner_id:
                self._needed.add(learner.learner_id)

    def _sender_of(self, event: ev.LearnerEvent) -> Learner | None:
        """Returns None with fixed shards, or if a later incarnation has taken over the leases."""
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        return None if self.state.data is None else learner

    def on_requested(self, event: ev.DataRequested) -> None:
        """Answers each wish of a request."""
        if (learner := self._sender_of(event)) is not None:
            learner.last_seen_at = self.state.now
            for wish in event.wishes:
                self._record_source(wish)
                self._grant(learner, event.request_id, wish)

    def on_returned(self, event: ev.DataReturned) -> None:
        """Frees the ends of leases that a learner no longer wants."""
        if (learner := self._sender_of(event)) is not None:
            learner.last_seen_at = self.state.now
            self._leases.take_back(*learner.identity, event.sources)

    def on_failed(self, event: ev.DataFailed) -> None:
        """Records that a learner's script raised on some samples."""
        if (learner := self._sender_of(event)) is not None:
            self._leases.failed(*learner.identity, event.ranges, event.num_steps, event.source)

    def _record_source(self, wish: LeaseWish) -> None:
        """Records what a script declares about a source, as far as the run leaves that open."""
        leases = self._leases
        source = wish.source
        leases.seeds.before_wish(wish)
        if self._replaces_unnamed(source) and not source.given_name:
            leases.begin_anew(source)
        elif source.name in leases.sources:
            leases.sources[source.name].grow(source)
        leases.declare(source)
        leases.seeds.after_wish(wish, leases.sources[source.name].source)

    def _replaces_unnamed(self, source: DataSource) -> bool:
        """Whether this is the unnamed source with another length, which the run still accepts."""
        is_other = source.length not in self._leases.unnamed.source.lengths
        return source.name == UNNAMED and is_other and self.state.is_data_length_open

    def _grant(self, learner: Learner, request_id: str, wish: LeaseWish) -> None:
        leases = self._leases
        name = wish.source.name
        lease = None
        # Another learner may have declared another length first. This one then gets no lease, and
        # finds the run's length in the answer.
        if wish.source.length in (0, leases.sources[name].source.length):
            lease = leases.grant(
                *learner.identity, request_id, name, wish.num_samples, within=wish.positions
            )
        if lease is None and leases.is_full(*learner.identity, name):
            self._full[learner.learner_id] = learner.incarnation
        self.state.effects.append(GrantData(*learner.identity, lease))

    def on_joined(self, event: ev.LearnerJoined) -> None:
        """Gives a new incarnation the leases it claims, and reclaims the learner's others."""
        if (leases := self.state.data) is None:
            return
        for claimed in event.sources:
            # The leader that granted these leases may have died before it recorded their length.
            fits = all(lease.where.stop <= claimed.source.length for lease in claimed.leases)
            if fits and self._replaces_unnamed(claimed.source):
                leases.begin_anew(claimed.source)
        leases.joined(event.learner_id, event.incarnation, event.previous, event.sources)
        self._stop_awaiting(event.learner_id)

    def on_left(self, learner: Learner) -> None:
        """Reclaims the unmerged data of a learner that has left or was retired."""
        if self.state.data is not None:
            self.give_back(learner)
            self._stop_awaiting(learner.learner_id)

    def _stop_awaiting(self, learner_id: str) -> None:
        """Ends the claim period early once no possible claimant is missing."""
        state = self.state
        if state.claimants is not None:
            state.claimants.discard(learner_id)
            if not state.claimants:
                state.claims_until = min(state.claims_until, state.now)

    def on_stream_opening(self, learner_id: str) -> None:
        """Records that a learner is back, and keeps its leases."""
        self._needed.discard(learner_id)
        self._allow_reconnects()

    def _allow_reconnects(self) -> None:
        """Allows the other learners time to reconnect too, if none was live until now."""
        if not self.state.roster.live():
            self._reconnects_until = self.state.now + self.state.settings.heartbeat_timeout_s

    def on_reported(self, event: ev.StepReported) -> None:
        """Records a learner's position in its data."""
        if self.state.data is not None:
            places = Places((event.data_lease_id, event.data_position), event.data_places)
            self.state.data.reported(event.learner_id, event.incarnation, event.local_step, places)

    def give_back(self, learner: Learner) -> None:
        """Reclaims the unmerged data of a learner that left or timed out."""
        if self._leases.give_back(*learner.identity):
            learner.lease_lost = True

    def expired(self, now: float) -> list[tuple[Learner, str]]:
        """Returns the learners whose data must be reclaimed, with reasons.

        These have been away for too long or hold the maximum number of unmerged leases.
        """
        if now >= self.state.claims_until:
            self._leases.stop_awaiting()
        found = [(away, "silent") for away in self._away() if now >= self._expiry_of(away, now)]
        for learner_id, incarnation in self._full.items():
            if (learner := self.state.roster.current(learner_id, incarnation)) is not None:
                found.append((learner, "too much unmerged data"))
        self._full.clear()
        return found

    def deadlines(self, now: float) -> list[float]:
        """When each absent learner's leases expire, and when the claim period ends, seconds."""
        until = self.state.claims_until
        expiries = [self._expiry_of(learner, now) for learner in self._away()]
        return [*expiries, until if now < until else math.inf]

    def _away(self) -> Iterator[Learner]:
        """Yields the learners that hold leases and have no open report stream."""
        leases = self._leases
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
        snapshot: str = "",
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
