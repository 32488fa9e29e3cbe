"""The states of a learner in its run, and the events that lead from one to another."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final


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


@dataclass(frozen=True, slots=True)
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
