"""Follows the scripts of a run whose length is theirs, and lets them meet.

Such a script makes passes over its data. After each call of ``batches``, and at its end, it rests
at a *meeting*: its last steps are merged, and it waits until the others have got as far. No round
is then left to publish, so all learners go on with the same model.

Learners repeat their place with every request, so nothing here is stored. A restarted script counts
its meetings from 1 again, and does not wait at those that a peer has left behind.
"""

import itertools
from typing import NamedTuple

from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import MAX_SOURCES
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.roster import Learner, LearnerState
from synchronizer_server.leader.term import LeaderTerm


class _Place(NamedTuple):
    """A learner's newest `pb.ScriptPlace`. Its meeting is 0 if it has got a lease since."""

    incarnation: Incarnation | None = None
    sources: frozenset[str] = frozenset()
    num_met: int = 0
    meeting: int = 0
    has_synced: bool = False


class Meetings:
    """Answers the places that learners state with their requests for leases."""

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._state = term.state
        self._places: dict[str, _Place] = {}
        self._goals: dict[str, int] = {}
        self._trained: dict[str, int] = {}
        self._counted_at = -1

    def answer(
        self, learner: Learner, stated: pb.ScriptPlace, response: pb.LeaseDataResponse
    ) -> None:
        """Records a learner's place, and completes the response, which has its leases."""
        state = self._state
        if len(stated.goals) > MAX_SOURCES or len(stated.owed) > state.num_fragments:
            raise malformed("a script's place lists too many sources or fragments")
        self._add_goals(stated)
        will_train = any(own.leases for own in response.granted) and not state.progress.is_spent
        meeting = 0 if will_train else stated.meeting
        is_resting = meeting or (stated.owed and not stated.meeting)  # The latter is being drained.
        if is_resting or learner.rest is not None:
            owed = tuple(stated.owed) if is_resting else None
            self._term.handle(ev.LearnerRested(*learner.identity, stated.local_step, owed))
        sources = frozenset(stated.goals)
        self._places[learner.learner_id] = _Place(
            learner.incarnation, sources, stated.num_met, meeting, self._has_synced(learner)
        )
        response.num_samples, response.total_samples = self.count_samples()
        response.own_samples = sum(self._trained.get(name, 0) for name in stated.goals)
        response.has_met = bool(meeting) and self._is_over(meeting, learner)

    def on_ended(self, learner_id: str, incarnation: Incarnation) -> None:
        """Records that a script has ended by itself, so that no meeting awaits its restart."""
        self._places[learner_id] = _Place(incarnation, meeting=MAX_COUNT, has_synced=True)

    def _add_goals(self, stated: pb.ScriptPlace) -> None:
        recorded = () if self._state.data is None else self._state.data.sources
        for name, total in stated.goals.items():
            if name in recorded and total > self._goals.get(name, -1):
                self._goals[name] = total
                self._counted_at = -1

    def count_samples(self) -> tuple[int, int]:
        """Returns the samples trained and those asked for, which are 0 if a goal is unknown."""
        state = self._state
        # Counting visits every lease, so once a round is enough.
        if state.data is not None and self._counted_at != state.committed:
            self._counted_at = state.committed
            self._trained = {name: state.data.count_trained(name) for name in self._goals}
        total = sum(self._goals.values()) if all(self._goals.values()) else 0
        return min(sum(self._trained.values()), MAX_COUNT), min(total, MAX_COUNT)

    def _is_over(self, meeting: int, asking: Learner) -> bool:
        """Whether a learner that rests at a meeting may go on."""
        roster = self._state.roster
        if not asking.live or not self._has_synced(asking):
            return False
        if any(self._place_of(peer).num_met >= meeting for peer in roster.live()):
            return True
        return not any(self._is_awaited(peer, meeting) for peer in roster)

    def _place_of(self, learner: Learner) -> _Place:
        place = self._places.get(learner.learner_id, _Place())
        return place if place.incarnation == learner.incarnation else _Place(sources=place.sources)

    def _has_synced(self, learner: Learner) -> bool:
        """Whether no unpublished round has a resting learner's work, and the next wants none."""
        rounds = self._state.rounds
        name = learner.learner_id
        if any(name in round_.pending for round_ in rounds):
            return False  # A pull has taken its fragment off those that it owes.
        # A round behind one that still collects cannot commit, and no step may come to end that.
        before = itertools.takewhile(lambda round_: not round_.collecting, rounds)
        if any(name in round_.accepted for round_ in before):
            return False
        collecting = (round_.global_step for round_ in rounds if round_.collecting)
        next_step = next(collecting, self._state.last_opened + 1)
        return not (learner.takes_part and learner.can_serve(next_step))

    def _is_awaited(self, learner: Learner, meeting: int) -> bool:
        """Whether a learner may still change the model before it reaches a meeting."""
        state = self._state
        place = self._place_of(learner)
        has_arrived = place.meeting >= meeting
        if learner.live:
            return not (has_arrived and self._has_synced(learner))
        if (has_arrived and place.has_synced) or learner.state is LearnerState.DRAINED:
            return False
        silent_s = state.now - learner.last_seen_at
        if learner.state is LearnerState.JOINED and silent_s < state.settings.heartbeat_timeout_s:
            return True  # It is about to go live.
        if state.data is not None and state.data.has_leases(learner.learner_id):
            return True  # They expire soon, and then go to the others.
        # A site with data of its own cannot be replaced, so it gets time to restart.
        covered = (self._place_of(peer).sources for peer in state.roster.live())
        own = place.sources
        if not own and learner.incarnation.term < state.term and state.data is not None:
            # Only an earlier leader knew its sources, so they may be any that the run has.
            own = frozenset(name for name, x in state.data.sources.items() if x.source.length)
        is_replaced = bool(own) and own <= frozenset().union(*covered)
        return not is_replaced and silent_s < state.settings.startup_wait_s
