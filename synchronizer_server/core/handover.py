"""Decides when a leader that cannot work hands over to a standby that can.

The leader lease only proves that a leader reaches Redis. It may still be cut off from its learners,
or wait for a disk that never answers. One rule covers all such faults:

1. A leader is *stalled* when its next round is overdue, and the round does not simply wait for
   learners that are training. `StallDetector` decides this, and the leader tells its standbys.
2. A standby *offers* to lead if it could be elected and its disk works. If the leader lacks
   learners, a quorum of them must also be asking the standby for a leader. `Relief` decides this.
3. The leader steps down at the first offer. If none of the standbys that may take over answers, the
   leader stops renewing its lease instead, because it may be the one that is cut off.

The usual election follows, so a wrong verdict costs a failover and never a round.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.protocol import TIMEOUTS_BETWEEN_PROBES
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.rounds import Round, RoundState
from synchronizer_server.core.state import CoreState

_TIMEOUTS_TO_STALL: Final = 1.5
_TIMES_THE_LONGEST: Final = 4.0
_NUM_RECENT_ROUNDS: Final = 100
_SLOWEST_S_PER_ELEMENT: Final = 1e-6
"""Several times what one core needs to flatten an element, or a slow disk to write it."""

_TIMEOUTS_TO_COUNT: Final = 0.5
"""A caller counts after this many timeouts. If it could reach the leader, it would have joined."""

_TIMEOUTS_TO_FORGET: Final = TIMEOUTS_BETWEEN_PROBES + 2
_TIMEOUTS_TO_RETRY: Final = 100.0
_MAX_CALLERS: Final = 10_000

_IN_THE_HUB: Final = frozenset({RoundState.MERGING, RoundState.MERGED, RoundState.PERSISTING})


@dataclass(frozen=True, slots=True)
class Stall:
    """Why a leader makes no progress.

    Attributes:
        cause: a phrase for the log.
        num_callers_needed: how many learners a successor must hear from; 0 if the leader's own
            work is overdue, so that any successor would do better.
    """

    cause: str
    num_callers_needed: int = 0


class StallDetector:
    """Judges the progress of one term. Call `check` several times per lease timeout.

    A long round is not necessarily a stall. Learners may need any time for a step, and pushes and
    standbys have their own deadlines while their bytes arrive. The time allowed for the hub's own
    work grows with the size of a fragment and with the duration of recent rounds.
    """

    def __init__(self, state: CoreState, now: float) -> None:
        self._state = state
        self._position = (state.seeded, state.committed)
        self._progressed_at = now
        self._busy_since: float | None = None
        self._recent_s: deque[float] = deque([0.0], maxlen=_NUM_RECENT_ROUNDS)

    def check(self, now: float, *, num_elements: int, holds_lease: bool) -> Stall | None:
        """Returns the stall, or None if the leader works or waits for learners that train.

        Args:
            now: seconds on the core's clock.
            num_elements: the most elements that one process merges and stores in a round.
            holds_lease: whether the leader holds its lease.
        """
        state = self._state
        self._note_progress(now)
        if state.finished or state.draining:
            return None
        least_s = _TIMEOUTS_TO_STALL * state.settings.lease_timeout_s
        if not (work := self._own_work(holds_lease=holds_lease)):
            self._busy_since = None
        elif self._busy_since is None:
            self._busy_since = now
        else:
            num_fragments = 1 if state.seeded else state.num_fragments
            size_s = _SLOWEST_S_PER_ELEMENT * num_elements * num_fragments
            busy_s = now - self._busy_since
            if busy_s >= least_s + size_s + _TIMES_THE_LONGEST * max(self._recent_s):
                return Stall(f"it has waited {busy_s:.0f} s for {work}")
        if now < self._progressed_at + least_s or self._is_being_seeded(now):
            return None
        num_reached = sum(map(self._is_reached, state.roster.live()))
        if num_reached >= state.quorum:
            return None
        cause = f"it reaches {num_reached} learners, and the quorum is {state.quorum}"
        return Stall(cause, state.quorum)

    def is_cut_off(self, now: float) -> bool:
        """Whether the run has begun, and no learner has been heard for longer than usual."""
        state = self._state
        settings = state.settings
        silent_s = max(settings.lease_timeout_s / 2, 1.5 * settings.heartbeat_interval_s)
        is_heard = any(now < x.last_seen_at + silent_s for x in state.roster.live())
        return state.seeded and not (is_heard or state.finished or state.draining)

    def _note_progress(self, now: float) -> None:
        position = (self._state.seeded, self._state.committed)
        if position != self._position:
            self._recent_s.append(0.0 if self._busy_since is None else now - self._busy_since)
            self._position = position
            self._progressed_at = now
            self._busy_since = None

    def _own_work(self, *, holds_lease: bool) -> str:
        """Names the work of the hub that the next round waits for; empty if there is none."""
        state = self._state
        if state.shards_problem:
            return "its shards"
        if state.held[0]:
            # A leader with the lease can drop a standby that does not acknowledge.
            return "" if holds_lease else "Redis or a standby"
        if state.seed_persisting:
            return "its store"
        if not state.rounds:
            return ""
        round_ = state.rounds[0]
        if round_.state in _IN_THE_HUB:
            return "a merge" if round_.state is RoundState.MERGING else "its store"
        is_holding = round_.pending and all(x.held_for for x in round_.pending.values())
        return "room or a check for the pushes" if is_holding else ""

    def _is_being_seeded(self, now: float) -> bool:
        """Whether the initial weights are on their way, which takes no quorum and no heartbeats.

        The standbys are busy with the new model meanwhile, and may not answer.
        """
        state = self._state
        is_uploading = now < state.seed_progress_at + state.settings.push_timeout_s
        return state.seed_persisting or (state.seeder is not None and is_uploading)

    def _is_reached(self, learner: Learner) -> bool:
        """Whether a live learner receives our messages. Heartbeats prove only the reverse path."""
        rounds = self._state.rounds
        return not (rounds and _ignores(learner, rounds[0]))


def _ignores(learner: Learner, round_: Round) -> bool:
    """Whether the learner ignored a pull of this round, and has not answered another since."""
    if (pending := round_.pending.get(learner.learner_id)) is not None:
        return pending.is_pulled_again and pending.progressed_at is None
    is_accepted = learner.learner_id in round_.accepted
    return round_.dropped.get(learner.learner_id) is Reason.NO_PROGRESS and not is_accepted


class Relief:
    """Decides whether a standby would do better than its stalled leader.

    A *caller* is a learner that asks this standby for a leader during the stall. If a handover does
    not help, the leader was not at fault. A former leader therefore offers to lead again only after
    its successor has merged rounds, or after a pause that doubles with each handover.

    Args:
        timeout_s: the lease timeout, seconds.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._num_needed: int | None = None
        self._calls: dict[str, tuple[float, float]] = {}
        self._handed_over_step = 0
        self._rest_s = 0.0
        self._rests_until = -math.inf

    def on_notice(self, num_callers_needed: int | None) -> None:
        """Records the leader's `Stall.num_callers_needed`, or None if it is not stalled."""
        self._num_needed = num_callers_needed
        if num_callers_needed is None:
            self._calls.clear()

    def on_call(self, caller: str, now: float) -> None:
        """Records that a learner has asked this standby for a leader."""
        has_room = caller in self._calls or len(self._calls) < _MAX_CALLERS
        if self._num_needed is not None and has_room:
            first_at, _ = self._calls.get(caller, (now, now))
            self._calls[caller] = (first_at, now)

    def on_handed_over(self, global_step: int, now: float) -> None:
        """Records that this process has given up the lead after publishing ``global_step``."""
        self._handed_over_step = global_step
        self._rest_s = 2 * self._rest_s or _TIMEOUTS_TO_RETRY * self._timeout_s
        self._rests_until = now + self._rest_s

    def on_stored(self, global_step: int) -> None:
        """Records the newest round in this standby's store."""
        # The round after our last one may have been stored before we handed over.
        if global_step > self._handed_over_step + 1:
            self._rest_s = 0.0
            self._rests_until = -math.inf

    def is_wanted(self, now: float) -> bool:
        """Whether to offer to lead, provided that this standby is able to."""
        if self._num_needed is None or now < self._rests_until:
            return False
        forgotten_at = now - _TIMEOUTS_TO_FORGET * self._timeout_s
        self._calls = {k: x for k, x in self._calls.items() if x[1] > forgotten_at}
        counted_at = now - _TIMEOUTS_TO_COUNT * self._timeout_s
        num_callers = sum(first_at <= counted_at for first_at, _ in self._calls.values())
        return num_callers >= self._num_needed
