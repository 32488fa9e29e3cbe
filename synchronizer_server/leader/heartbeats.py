"""Keeps the membership up to date. Heartbeats also restore its state after Redis was emptied."""

import asyncio
import logging

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.telemetry.logs import ChangeLogger
from synchronizer_server.core import events as ev
from synchronizer_server.core.roster import Learner, LearnerState
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.laggards import warn_of_standbys
from synchronizer_server.membership.base import Membership

logger = logging.getLogger(__name__)


async def run_heartbeats(engine: Engine, membership: Membership) -> None:
    """Sends one batch of heartbeats per interval until cancelled. No round waits for it.

    A membership failure is logged once, and so is the recovery.
    """
    settings = engine.settings
    changes = ChangeLogger(logger)
    while True:
        await asyncio.sleep(settings.heartbeat_interval_s)
        warn_of_standbys(engine)
        try:
            await beat(engine, membership)
        except DilocoError as error:
            engine.timings.membership_failure = error.reason
            changes.log("membership", str(error.reason), error.message, level=logging.WARNING)
        else:
            engine.timings.membership_failure = None
            if changes.reason("membership") is not None:
                changes.log("membership", "reachable")


async def beat(engine: Engine, membership: Membership) -> None:
    """Writes the heartbeats, the seeded mark and the quorum, and expires silent members.

    Raises:
        DilocoError: as ``Membership``.
    """
    state = engine.state
    live = {x.learner_id: x.incarnation for x in state.roster.live()}
    await membership.heartbeat(live, state.term)
    if state.seeded:
        await membership.mark_seeded(state.term)
    quorum = state.quorum
    if quorum != engine.settings.quorum or engine.quorum_owed:
        await membership.set_quorum(quorum, state.term)
        engine.quorum_owed = engine.quorum_owed and quorum != state.quorum
    if not state.roster.live():
        return  # This leader may be cut off, and its successor must know whom to expect.
    limit_s = engine.settings.heartbeat_timeout_s
    for member in await membership.expire(limit_s, state.term):
        logger.info(
            "%s (%s) was removed from the membership: no heartbeat for %.1f s",
            member.learner_id,
            member.incarnation,
            member.age_s,
        )


async def remove_learner(engine: Engine, learner: Learner, reason: str) -> None:
    """Tells the core, and then the membership, that a learner has left. A failure is only logged.

    The next round records a drain too, but a fleet that lacks learners may commit none.
    """
    membership = engine.membership
    name = learner.learner_id
    incarnation = learner.incarnation
    term = engine.state.term
    engine.handle(ev.LearnerLeft(learner_id=name, incarnation=incarnation, reason=reason))
    try:
        await membership.remove(name, incarnation, term)
        if learner.state is LearnerState.DRAINED:
            await membership.mark_drained(name, incarnation.number, term)
    except DilocoError as error:
        logger.warning("could not remove %s from the membership: %s", name, error)
