"""Decides when a pulled push is late.

Time for which the leader holds a push, waiting for staging room or validation, never counts.

- A push that shows no progress at all gets its adaptive limit, `Pace.push_limit_s`.
- A push that the quorum still needs is late only after ``push_timeout_s`` without progress. The
  scheduler pulls other learners meanwhile, so endless progress cannot hold the round.
- Once the round has its quorum, a push gets its adaptive limit or twice the time that the quorum's
  slowest push took, whichever is longer. Progress does not extend that.
- A push that occupies staging room while another learner waits for room is dropped once its *turn*,
  a generous time limit, is over.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass
from typing import Final, NamedTuple

from synchronizer_server.core.events import WAIT_FOR_ROOM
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
        found = {k: self._of_push(x, quorum_s) for k, x in round_.pending.items()}
        if (wanted_since := self._room_wanted_since()) is not None:
            usual_s = _TIMES_THE_USUAL_TURN * (self.usual_transfer_s() or 0.0)
            # The turn doubles so that a push of any size eventually fits, even the very first.
            turn_s = max(self.state.settings.push_timeout_s, usual_s) * 2.0**round_.num_turns_ended
            message = f"kept other learners waiting for staging room for {turn_s:.2f} s"
            for learner_id, pending in round_.pending.items():
                at = max(pending.staging_since, wanted_since) + turn_s
                if pending.is_receiving and at < found[learner_id].at:
                    found[learner_id] = Deadline(at, message, ends_turn=True)
        return found

    def usual_transfer_s(self) -> float | None:
        """The median transfer time of the learners that have contributed; None without any."""
        learners = self.state.roster.taking_part()
        times_s = [x.transfer_s for x in learners if x.num_accepted and x.transfer_s is not None]
        return statistics.median_low(times_s) if times_s else None

    def _of_push(self, pending: Pending, quorum_s: float | None) -> Deadline:
        if pending.held_for:
            return Deadline(math.inf, "")
        if pending.progressed_at is None:
            return _after(pending, pending.limit_s)
        timeout_s = self.state.settings.push_timeout_s
        stalled = Deadline(pending.progressed_at + timeout_s, f"no progress for {timeout_s:.2f} s")
        if quorum_s is None:
            return stalled
        behind = _after(pending, max(pending.limit_s, _TIMES_THE_QUORUM * quorum_s))
        return behind if behind.at <= stalled.at else stalled

    def _room_wanted_since(self) -> float | None:
        """Since when a learner without any staging room has been waiting for some, seconds."""
        pushes = [x for round_ in self.state.rounds for x in round_.pending.items()]
        waiting = [(k, x.held_since) for k, x in pushes if x.held_for == WAIT_FOR_ROOM]
        if not waiting:
            return None
        # Ignore learners that already hold room. They may just be at their own limit, max_peer_mb.
        has_room = {k for k, x in pushes if x.header is not None and x.held_for != WAIT_FOR_ROOM}
        return min((since for k, since in waiting if k not in has_room), default=None)


def _after(pending: Pending, limit_s: float) -> Deadline:
    message = f"not complete within {limit_s:.2f} s of being asked"
    return Deadline(pending.asked_at + pending.held_s + limit_s, message)
