"""Checks that a call is meant for this run, and comes from a learner's current incarnation."""

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.roster import Learner
from synchronizer_server.leader.engine import Engine


def require_run(engine: Engine, run_id: str) -> None:
    """Raises DilocoError RUN_MISMATCH if the caller names a run, and it is another one."""
    if run_id not in ("", ours := engine.deps.settings.run_id):
        why = f"this synchronizer serves run {ours!r}, not {run_id[:80]!r}; check the address"
        raise DilocoError(Reason.RUN_MISMATCH, why)


def require_sender(engine: Engine, caller: str, incarnation: Incarnation) -> None:
    """Like `require_current`, but a connected relay may also send and fetch ranges."""
    if not engine.sites.is_relay(caller):
        require_current(engine, caller, incarnation)


def require_current(engine: Engine, learner_id: str, incarnation: Incarnation) -> Learner:
    """Returns the learner if this is its newest incarnation.

    Raises:
        DilocoError: FENCED if a later incarnation has joined, and the caller must stop; STALE_TERM
            or UNKNOWN_LEARNER if the caller must join again.
    """
    state = engine.core.state
    refusal = state.roster.why_not_current(learner_id, incarnation, state.term)
    if refusal is not None:
        raise DilocoError(*refusal)
    learner = state.roster.find(learner_id)
    assert learner is not None, "current"
    return learner
