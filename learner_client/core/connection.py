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

TRANSITIONS: Final[dict[tuple[State, Event], State]] = {
    (_S.JOINING, _E.JOINED): _S.SYNCING,
    (_S.JOINING, _E.SEED_GRANTED): _S.SEEDING,
    (_S.SEEDING, _E.SEEDED): _S.SYNCING,
    (_S.SEEDING, _E.LOST): _S.JOINING,
    (_S.SYNCING, _E.LOST): _S.JOINING,
    (_S.SYNCING, _E.SYNCED): _S.TRAINING,
    **{
        (state, event): target
        for state in (_S.JOINING, _S.SEEDING, _S.SYNCING, _S.TRAINING, _S.DRAINING)
        for event, target in (
            (_E.STOP, _S.FINISHED),
            (_E.FENCE, _S.FENCED),
            (_E.REFUSE, _S.REFUSED),
        )
    },
    **{
        (state, _E.DRAIN): _S.DRAINING
        for state in (_S.JOINING, _S.SEEDING, _S.SYNCING, _S.TRAINING)
    },
    **{
        (state, _E.LEAVE): _S.LEFT
        for state in (_S.JOINING, _S.SEEDING, _S.SYNCING, _S.TRAINING, _S.DRAINING)
    },
}
"""A pair that is not listed leaves the state unchanged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """A change in a learner's state or connectivity, passed to ``on_change``.

    Attributes:
        state: the new state.
        online: whether the synchronizer is reachable.
        reason: a stable code for the cause, or empty.
        detail: a human-readable explanation of ``reason``.
    """

    state: State
    online: bool
    reason: str
    detail: str


class Connection:
    """Tracks the connection. Each transition returns a ``Change``, or None if nothing changed."""

    def __init__(self) -> None:
        self._state = State.JOINING
        self._online = False
        self._reason = "joining"
        self._detail = "not connected yet"
        self._last_failure = ""

    @property
    def state(self) -> State:
        """The lifecycle state."""
        return self._state

    @property
    def online(self) -> bool:
        """Whether the synchronizer is reachable."""
        return self._online

    @property
    def reason(self) -> str:
        """A stable code for why the learner is waiting or offline, or empty."""
        return self._reason

    @property
    def detail(self) -> str:
        """A human-readable explanation of the reason."""
        return self._detail

    @property
    def last_failure(self) -> str:
        """The most recent error with its reason, even after a reconnection; empty for none."""
        return self._last_failure

    def on_event(self, event: Event, reason: str = "", detail: str = "") -> Change | None:
        """Applies an event."""
        target = TRANSITIONS.get((self._state, event))
        if target is None or target is self._state:
            return None
        self._state = target
        self._reason = reason
        self._detail = detail
        return self._change()

    def up(self) -> Change | None:
        """Records that the synchronizer responded."""
        if self._online:
            return None
        self._online = True
        self._reason = self._detail = ""
        return self._change()

    def record_failure(self, reason: Reason, detail: str) -> None:
        """Records the error of one call, without concluding that the connection is lost."""
        self._last_failure = f"{reason}: {detail}"

    def down(self, reason: Reason, detail: str) -> Change | None:
        """Records that the synchronizer is unreachable or returned a transient error."""
        self.record_failure(reason, detail)
        if not self._online and self._reason == reason:
            self._detail = detail
            return None
        self._online = False
        self._reason = str(reason)
        self._detail = detail
        return self._change()

    def waits(self, reason: str, detail: str) -> Change | None:
        """Records what the learner is waiting for while it is connected."""
        if (self._reason, self._detail) == (reason, detail):
            return None
        self._reason = reason
        self._detail = detail
        return self._change()

    def _change(self) -> Change:
        return Change(
            state=self._state, online=self._online, reason=self._reason, detail=self._detail
        )


def left_out(reason: str, seconds: float) -> tuple[str, str]:
    """Returns the wait reason and detail of a quarantine. An empty ``reason`` ends it."""
    if not reason:
        return "", ""
    period = f" for {seconds:.0f} s" if seconds else ""
    return str(Reason.QUARANTINED), f"excluded{period}, training continues: {reason}"
