"""Applies learner events to the data leases."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.compat.single_source import list_wishes, source_of_length
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataLease, SourceClaims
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
    """Keeps the data leases consistent with the roster. It does nothing with fixed shards."""

    state: CoreState
    _full: dict[str, Incarnation] = field(default_factory=dict)
    _reconnects_until: float = 0.0

    def take(self, event: DataRequested | DataReturned | DataFailed, now: float) -> None:
        """Handles a learner's request for leases, its return of leases, or a failure on samples."""
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        leases = self.state.data
        if leases is None or learner is None:
            return
        if isinstance(event, DataFailed):
            leases.failed(
                event.learner_id, event.incarnation, event.ranges, event.num_steps, event.source
            )
            return
        learner.last_seen_at = now
        if isinstance(event, DataReturned):
            leases.take_back(event.learner_id, event.incarnation, event.sources)
            return
        for wish in list_wishes(event.wishes, event.data_length):
            name = wish.source.name
            leases.seeds.before_wish(wish)
            self._declare(leases, wish.source)
            leases.seeds.after_wish(wish, leases.sources[name].source)
            lease = None
            # A learner that states wishes learns the run's length without a lease.
            if not event.wishes or wish.source.length in (0, leases.sources[name].source.length):
                lease = leases.grant(
                    event.learner_id, event.incarnation, event.request_id, name, wish.num_samples
                )
            if lease is None and leases.is_full(event.learner_id, event.incarnation, name):
                self._full[event.learner_id] = event.incarnation
            self.state.effects.append(
                GrantData(learner_id=event.learner_id, incarnation=event.incarnation, lease=lease)
            )

    def _declare(self, leases: DataLeases, source: DataSource) -> None:
        """Records a script's source. It sets the default source's length, if that is open."""
        is_other = source.length not in leases.default.source.lengths and not source.given_name
        if source.leases_end_with_epoch and is_other and self.state.is_data_length_open:
            leases.begin_anew(source)
        elif source.name in leases.sources:
            leases.sources[source.name].grow(source)
        leases.declare(source)

    def on_joined(self, event: LearnerJoined, now: float) -> None:
        """Gives a new incarnation the leases it claims, and reclaims the learner's others."""
        state = self.state
        if state.data is None:
            return
        if 0 < max((x.where.stop for x in event.claims), default=0) <= event.data_length:
            # The leader that granted these leases has died before it recorded their length.
            self._declare(state.data, source_of_length(event.data_length))
        state.data.joined(
            event.learner_id,
            event.incarnation,
            event.previous,
            event.claims,
            sources=event.sources,
        )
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

    def on_stream_opening(self, now: float) -> None:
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
        found = [(x, "silent") for x in self._away() if now >= self._until(x, now)]
        full = [self.state.roster.current(k, v) for k, v in self._full.items()]
        self._full.clear()
        found += [(x, "too much unmerged data") for x in full if x is not None]
        return found

    def claims_end(self, now: float) -> float | None:
        """When the claim period ends, seconds; None if it has ended."""
        until = self.state.claims_until
        return until if self.state.data is not None and now < until < math.inf else None

    def expires_at(self, now: float) -> float | None:
        """When the next absent learner's leases expire, seconds; None if there are none."""
        if self.state.data is None:
            return None
        times = [self._until(x, now) for x in self._away()]
        return min((at for at in times if at < math.inf), default=None)

    def _away(self) -> Iterator[Learner]:
        leases = self.state.data
        if leases is not None:
            known = map(self.state.roster.find, leases.learner_ids)
            away = (x for x in known if x is not None and x.state not in _HERE)
            yield from (x for x in away if leases.has_leases(x.learner_id))

    def _until(self, learner: Learner, now: float) -> float:
        """When an absent learner's leases expire; infinite while the fault may be the leader's."""
        state = self.state
        silent_at = learner.last_seen_at + state.settings.heartbeat_timeout_s
        # Silence does not count during the claim period, while learners are still rejoining.
        until = max(silent_at, state.claims_until)
        if learner.incarnation.term < state.term:
            return until
        if now >= until and self._have_all_fallen_silent(learner):
            return math.inf  # The leader may be cut off, and has no use for the data anyway.
        return max(until, self._reconnects_until)

    def _have_all_fallen_silent(self, learner: Learner) -> bool:
        """Whether others fell silent together with this learner, and no learner is heard since."""
        roster = self.state.roster
        margin_s = self.state.settings.heartbeat_timeout_s / 2
        if any(x.last_seen_at >= learner.last_seen_at + margin_s for x in roster.live()):
            return False
        others = (x for x in roster if x is not learner and not x.state.has_left)
        return any(abs(x.last_seen_at - learner.last_seen_at) < margin_s for x in others)

    def why_lost(
        self,
        learner_id: str,
        previous: Incarnation | None,
        claims: tuple[DataLease, ...],
        now: float,
        *,
        snapshot: str,
        sources: tuple[SourceClaims, ...],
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
            sources=sources,
        )

    def _has_missed(self, previous: Incarnation, now: float) -> bool:
        """Whether leases known only to this incarnation's term may have been granted again.

        This is so once a later term has committed rounds or this term's claim period has ended.
        """
        state = self.state
        if previous.term >= state.term:
            return False
        return previous.term < state.committed_term or now >= state.claims_until
