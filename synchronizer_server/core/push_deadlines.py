"""Decides when a pulled push is late.

A pull starts the push's clock. The learner may then report that it is preparing the push, sends the
header, and streams the bytes. Each of these is *progress*. Before the leader reads the bytes, it
reserves memory for them, called *staging room*, of which it has ``max_staged_mb``. The leader
*holds* a push that waits for room, for validation or for a relay, and the clock stands still.

No deadline is computed until a push has outlasted its adaptive limit, `Pace.push_limit_s`. Its
round is then *overdue*, and `PushHandler.drop_late` asks this module again after every event that
could move a deadline:

- A push that shows no progress at all gets only its adaptive limit.
- A push that the quorum still needs is late only after ``push_timeout_s`` without progress. The
  scheduler pulls other learners meanwhile, so endless progress cannot hold the round.
- Once the round has its quorum, a push gets its adaptive limit or twice the time that the quorum's
  slowest push took, whichever is longer. Progress does not extend that.
- A push that occupies staging room while another learner waits for room is dropped once its *turn*,
  a generous time limit, is over. Otherwise one trickling push could keep out all that would arrive.
- Until its round pulls, only silence makes an early push late. If the rounds stop, it is dropped
  too, because a simple learner takes no step until it has the answer.
"""

import math
import statistics
from dataclasses import dataclass
from typing import Final, NamedTuple

from synchronizer_server.core.events import WAIT_FOR_ROOM, WAIT_FOR_ROUND
from synchronizer_server.core.rounds import Pending, Round
from synchronizer_server.core.state import CoreState

_TIMES_THE_QUORUM: Final = 2.0
_TIMES_THE_USUAL_TURN: Final = 4.0


class Deadline(NamedTuple):
    """When a push is late, and why.

    Attributes:
        at: the time, seconds; infinite while the leader holds the push.
        message: the explanation for the learner.
        ends_turn: True if the push must give up its staging room to a waiting learner.
    """

    at: float
    message: str
    ends_turn: bool = False


@dataclass(frozen=True, slots=True)
class PushDeadlines:
    """Derives the deadlines from the state. No deadline is before the push's adaptive limit."""

    state: CoreState

    def of_round(self, round_: Round) -> dict[str, Deadline]:
        """Returns the deadline of each pending push, by learner id."""
        times_s = round_.transfers_s[: self.state.quorum]
        quorum_s = max(times_s) if len(times_s) == self.state.quorum else None
        found = {name: self._of_push(push, quorum_s) for name, push in round_.pending.items()}
        if (wanted_since := self.room_wanted_since()) is not None:
            usual_s = _TIMES_THE_USUAL_TURN * (self.usual_transfer_s() or 0.0)
            # The turn doubles so that a push of any size eventually fits, even the very first.
            turn_s = max(self.state.settings.push_timeout_s, usual_s) * 2.0**round_.num_turns_ended
            message = f"kept other learners waiting for staging room for {turn_s:.2f} s"
            for learner_id, pending in round_.pending.items():
                # A turn begins only when a learner waits. Until then, the room is not missed.
                at = max(pending.staging_since, wanted_since) + turn_s
                if pending.is_receiving and at < found[learner_id].at:
                    found[learner_id] = Deadline(at, message, ends_turn=True)
        return found

    def usual_transfer_s(self) -> float | None:
        """The median transfer time of the learners that have contributed; None without any."""
        learners = self.state.roster.taking_part()
        measured = (learner.transfer_s for learner in learners if learner.num_accepted)
        times_s = [transfer_s for transfer_s in measured if transfer_s is not None]
        return statistics.median_low(times_s) if times_s else None

    def _of_push(self, pending: Pending, quorum_s: float | None) -> Deadline:
        """``quorum_s`` is the time of the quorum's slowest push; None without a quorum."""
        state = self.state
        if pending.held_for == WAIT_FOR_ROUND:
            opened_at = state.rounds[0].opened_at if state.rounds else state.now
            since = max(pending.held_since, opened_at)
            patience_s = state.settings.push_timeout_s + state.pace.full_sync_s()
            return Deadline(since + patience_s, "the rounds before its own have stopped")
        if pending.held_for:
            return Deadline(math.inf, "")  # The end of the hold is an event, which sets a new one.
        if pending.progressed_at is None:
            return _after(pending, pending.limit_s)
        timeout_s = state.settings.push_timeout_s
        stalled = Deadline(pending.progressed_at + timeout_s, f"no progress for {timeout_s:.2f} s")
        if quorum_s is None:
            return stalled
        behind = _after(pending, max(pending.limit_s, _TIMES_THE_QUORUM * quorum_s))
        return behind if behind.at <= stalled.at else stalled

    def room_wanted_since(self) -> float | None:
        """Since when a learner without any staging room has been waiting for some, seconds."""
        pushes = [pulled for round_ in self.state.rounds for pulled in round_.pending.items()]
        waiting = [(name, push) for name, push in pushes if push.held_for == WAIT_FOR_ROOM]
        if not waiting:
            return None
        # Ignore learners that already hold room. They may just be at their own limit, max_peer_mb.
        has_room = {name for name, push in pushes if push.header and push.held_for != WAIT_FOR_ROOM}
        since = (push.held_since for name, push in waiting if name not in has_room)
        return min(since, default=None)


def _after(pending: Pending, limit_s: float) -> Deadline:
    message = f"not complete within {limit_s:.2f} s of being asked"
    return Deadline(pending.asked_at + pending.held_s + limit_s, message)
