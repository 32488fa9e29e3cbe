"""The state machine of a learner's connection to its synchronizer."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import Reason


class State(StrEnum):
    """A learner's lifecycle state.

    Being online is tracked separately: a learner stays in TRAINING while the synchronizer is
    unreachable.
    """

    JOINING = "joining"
    SEEDING = "seeding"
    SYNCING = "syncing"
    TRAINING = "training"
    DRAINING = "draining"
    FINISHED = "finished"
    FENCED = "fenced"
    REFUSED = "refused"
    LEFT = "left"


class Event(StrEnum):
    """An input that changes a learner's state."""

    JOINED = "joined"
    SEED_GRANTED = "seed_granted"
    SEEDED = "seeded"
    SYNCED = "synced"
    LOST = "lost"
    DRAIN = "drain"
    STOP = "stop"
    FENCE = "fence"
    REFUSE = "refuse"
    LEAVE = "leave"


_S = State
_E = Event
_ACTIVE: Final = (_S.JOINING, _S.SEEDING, _S.SYNCING, _S.TRAINING)
_ENDS: Final = {_E.STOP: _S.FINISHED, _E.FENCE: _S.FENCED, _E.REFUSE: _S.REFUSED, _E.LEAVE: _S.LEFT}

TRANSITIONS: Final[dict[tuple[State, Event], State]] = {
    (_S.JOINING, _E.JOINED): _S.SYNCING,
    (_S.JOINING, _E.SEED_GRANTED): _S.SEEDING,
    (_S.SEEDING, _E.SEEDED): _S.SYNCING,
    (_S.SEEDING, _E.LOST): _S.JOINING,
    (_S.SYNCING, _E.LOST): _S.JOINING,
    (_S.SYNCING, _E.SYNCED): _S.TRAINING,
    **{(state, _E.DRAIN): _S.DRAINING for state in _ACTIVE},
    **{(state, event): end for state in (*_ACTIVE, _S.DRAINING) for event, end in _ENDS.items()},
}
"""A pair that is not listed leaves the state unchanged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """A change in a learner's state or connectivity, passed to ``on_change``.

    Attributes:
        online: whether the synchronizer is reachable.
        reason: a stable code for the cause, or empty.
        detail: a human-readable explanation of ``reason``.
    """

    state: State
    online: bool
    reason: str
    detail: str


class Connection:
    """Tracks the connection. Each transition returns a ``Change``, or None if nothing changed.

    Attributes:
        state, online, reason, detail: as in `Change`.
        last_failure: the most recent error with its reason, even after a reconnection.
    """

    def __init__(self) -> None:
        self.state = State.JOINING
        self.online = False
        self.reason = "joining"
        self.detail = "not connected yet"
        self.last_failure = ""

    def on_event(self, event: Event, reason: str = "", detail: str = "") -> Change | None:
        """Applies an event."""
        target = TRANSITIONS.get((self.state, event))
        if target is None:
            return None
        self.state = target
        self.reason = reason
        self.detail = detail
        return self._change()

    def up(self) -> Change | None:
        """Records that the synchronizer responded."""
        if self.online:
            return None
        self.online = True
        self.reason = self.detail = ""
        return self._change()

    def down(self, reason: Reason, detail: str) -> Change | None:
        """Records that the synchronizer is unreachable or returned a transient error."""
        self.last_failure = f"{reason}: {detail}"
        if not self.online and self.reason == reason:
            self.detail = detail
            return None
        self.online = False
        self.reason = str(reason)
        self.detail = detail
        return self._change()

    def waits(self, reason: str, detail: str) -> Change | None:
        """Records what the learner is waiting for while it is connected."""
        if (self.reason, self.detail) == (reason, detail):
            return None
        self.reason = reason
        self.detail = detail
        return self._change()

    def _change(self) -> Change:
        return Change(state=self.state, online=self.online, reason=self.reason, detail=self.detail)


def left_out(reason: str, seconds: float) -> tuple[str, str]:
    """Returns the wait reason and detail of a quarantine. An empty ``reason`` ends it."""
    if not reason:
        return "", ""
    period = f" for {seconds:.0f} s" if seconds else ""
    return str(Reason.QUARANTINED), f"excluded{period}, training continues: {reason}"
