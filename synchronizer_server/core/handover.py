"""Decides when a leader that cannot work hands over to a standby that can.

The leader lease only proves that a leader reaches Redis. It may still be cut off from its learners,
or wait for a disk that never answers. One rule covers all such faults:

1. A leader is *stalled* when its next round is overdue, and the round does not simply wait for
   learners that are training. It is also stalled if its updates reach no quorum, although rounds
   go on. `StallDetector` decides this, and the leader tells its standbys.
2. A standby *offers* to lead if it could be elected and its disk works. If the leader lacks
   learners, a quorum of them must also be asking the standby for a leader. `Relief` decides this.
3. The leader steps down at the first offer. If none of the standbys that may take over answers, the
   leader stops renewing its lease instead, because it may be the one that is cut off.

The usual election follows, so a wrong verdict costs a failover and never a round.
"""

import math
from collections import deque
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.protocol import TIMEOUTS_BETWEEN_PROBES
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.rounds import RoundState
from synchronizer_server.core.state import CoreState

_TIMEOUTS_TO_STALL: Final = 1.5
_TIMES_THE_LONGEST: Final = 4.0
_NUM_RECENT_ROUNDS: Final = 100
_SLOWEST_S_PER_ELEMENT: Final = 1e-6
"""Several times what one core needs to flatten an element, or a slow disk to write it."""

_STEPS_TO_APPLY: Final = 4
"""A learner applies an update within fewer steps of its arrival, and reports that."""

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
    work grows with the size of a fragment and with the duration of recent rounds. A single overdue
    round was an outage, and does not count among them.
    """

    def __init__(self, state: CoreState, now: float) -> None:
        self._state = state
        self._position = (state.seeded, state.committed)
        self._progressed_at = now
        self._busy_since: float | None = None
        self._recent_s: deque[float] = deque([0.0], maxlen=_NUM_RECENT_ROUNDS)
        self._is_overdue = self._was_overdue = False
        self._lags: dict[tuple[str, tuple[int, ...]], tuple[int, float]] = {}
        """By a learner and its versions, its local step and the time at which it fell behind."""

    def check(
        self, now: float, *, num_elements: int, holds_lease: bool, store_hang: str = ""
    ) -> Stall | None:
        """Returns the stall, or None if the leader works or waits for learners that train.

        Args:
            now: seconds on the core's clock.
            num_elements: the most elements that one process merges and stores in a round.
            holds_lease: whether the leader holds its lease.
            store_hang: describes a write that hangs, for which joins wait too; empty if none does.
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
                self._is_overdue = True
                return Stall(f"it has waited {busy_s:.0f} s for {work}")
        is_late = now >= self._progressed_at + least_s
        if is_late and store_hang and not work:
            return Stall(store_hang)
        deprived = self._find_deprived(now, least_s)
        if not (is_late or deprived) or self._is_being_seeded(now):
            return None
        num_reached = sum(
            x.learner_id not in deprived and not (is_late and self._fails_to_push(x, now, least_s))
            for x in state.roster.live()
        )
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
            if self._was_overdue or not self._is_overdue:
                self._recent_s.append(0.0 if self._busy_since is None else now - self._busy_since)
            self._was_overdue = self._is_overdue
            self._is_overdue = False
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

    def _find_deprived(self, now: float, least_s: float) -> set[str]:
        """Returns the learners that step and apply no update, as if only small packets arrive."""
        state = self._state
        lags, self._lags = self._lags, {}
        deprived = set()
        for learner in state.roster.live():
            known = learner.known_global_steps
            if max(known, default=state.committed) >= state.committed:
                continue
            key = learner.learner_id, known
            local_step, since = self._lags[key] = lags.get(key, (learner.local_step, now))
            if now >= since + least_s and learner.local_step - local_step >= _STEPS_TO_APPLY:
                deprived.add(learner.learner_id)
        return deprived

    def _fails_to_push(self, learner: Learner, now: float, least_s: float) -> bool:
        """Whether a live learner misses the oldest round's pull, or its push has got stuck.

        Heartbeats prove only that small packets come from the learner.
        """
        if not self._state.rounds:
            return False
        round_ = self._state.rounds[0]
        if (pending := round_.pending.get(learner.learner_id)) is None:
            is_accepted = learner.learner_id in round_.accepted
            return round_.dropped.get(learner.learner_id) is Reason.NO_PROGRESS and not is_accepted
        if pending.progressed_at is None:
            return pending.is_pulled_again
        if pending.held_for:
            return False
        usual_s = learner.transfer_s
        timeout_s = self._state.settings.push_timeout_s
        limit_s = timeout_s / 4 if usual_s is None else _TIMES_THE_LONGEST * usual_s
        return now >= pending.progressed_at + least_s + limit_s


class Relief:
    """Decides whether a standby would do better than its stalled leader.

    A *caller* is a learner that asks this process for a leader during the stall. If a handover does
    not help, the leader was not at fault. A former leader therefore rests until its successor has
    merged rounds, or for a time that doubles with each handover. The rest only keeps it from
    repeating what has failed, so callers still count unless it had them while it lacked learners.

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
        self._has_lacked_learners = False
        self._callers_in_vain: frozenset[str] = frozenset()

    def on_notice(self, num_callers_needed: int | None) -> None:
        """Records the leader's `Stall.num_callers_needed`, or None if it is not stalled."""
        self._num_needed = num_callers_needed
        if num_callers_needed is None:
            self._calls.clear()

    def on_call(self, caller: str, now: float) -> None:
        """Records that a learner has asked this process for a leader."""
        has_room = caller in self._calls or len(self._calls) < _MAX_CALLERS
        if self._num_needed is not None and has_room:
            first_at, _ = self._calls.get(caller, (now, now))
            self._calls[caller] = (first_at, now)

    def on_handed_over(self, global_step: int, now: float) -> None:
        """Records that this process has given up the lead after publishing ``global_step``."""
        self._has_lacked_learners = bool(self._num_needed)
        self._callers_in_vain = frozenset(self._calls if self._num_needed else ())
        self.on_notice(None)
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
        if self._num_needed is None:
            return False
        forgotten_at = now - _TIMEOUTS_TO_FORGET * self._timeout_s
        self._calls = {k: x for k, x in self._calls.items() if x[1] > forgotten_at}
        counted_at = now - _TIMEOUTS_TO_COUNT * self._timeout_s
        callers = {k for k, (first_at, _) in self._calls.items() if first_at <= counted_at}
        if now >= self._rests_until:
            return len(callers) >= self._num_needed
        is_about_learners = self._has_lacked_learners or self._num_needed > 0
        num_new = len(callers - self._callers_in_vain)
        return is_about_learners and num_new >= max(self._num_needed, 1)
