"""Carries out a handover, on the leader and on its standby. `core.handover` explains the rule."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.telemetry.logs import ChangeLogger
from synchronizer_server.core.handover import Relief, StallDetector
from synchronizer_server.election.leadership import Election
from synchronizer_server.leader.engine import Engine
from synchronizer_server.runner import Runner

logger = logging.getLogger(__name__)

_CHECKS_PER_TIMEOUT: Final = 8


async def wait_for_relief(
    engine: Engine, election: Election, relief: Relief, clock: Callable[[], float]
) -> str:
    """Watches the leader's progress until it is stalled and a standby offers to lead.

    Args:
        engine: the engine of the term.
        election: this process's election resources.
        relief: learns of the stall and the handover, for this process's time as a standby.
        clock: the election's monotonic seconds, which pass even while the engine's clock pauses.

    Returns:
        The reason for stepping down.
    """
    replicas = engine.replicas
    assert replicas is not None, "an election has standbys"
    leadership = election.leadership
    timeout_s = engine.settings.lease_timeout_s
    detector = StallDetector(engine.core.state, engine.clock())
    working_at = clock()
    while True:
        await asyncio.sleep(timeout_s / _CHECKS_PER_TIMEOUT)
        replicas.impaired("learners", is_impaired=detector.is_cut_off(engine.clock()))
        stall = detector.check(
            engine.clock(),
            num_elements=_largest_range(engine),
            holds_lease=leadership.holds(),
            store_hang=engine.store_hang(),
        )
        replicas.announce(stall)
        relief.on_notice(None if stall is None else stall.num_callers_needed)
        recent = clock() - timeout_s / 2
        if stall is None:
            working_at = clock()
        elif successor := replicas.core.volunteer(since=max(recent, working_at)):
            engine.journal.write("handover", standby_id=successor, cause=stall.cause)
            relief.on_handed_over(engine.core.state.committed, clock())
            return f"handing over to standby {successor}, because {stall.cause}"
        leadership.core.yields = working_at < recent and replicas.core.is_unanswered(since=recent)


def _largest_range(engine: Engine) -> int:
    """Returns the most elements that one process of this hub merges in a round."""
    fragments = () if engine.layout is None else engine.layout.fragments
    num_processes = max(len(engine.fragments.addresses), 1)
    return max((x.num_elements for x in fragments), default=0) // num_processes


class Offers:
    """Answers a stalled leader's question of whether this standby can lead.

    Args:
        clock: monotonic seconds.

    Attributes:
        relief: decides whether an offer would help.
    """

    def __init__(
        self, election: Election, store_runner: Runner, clock: Callable[[], float]
    ) -> None:
        self._election = election
        self._store_runner = store_runner
        self._clock = clock
        self.relief = Relief(election.leadership.core.timeout_s)
        self._disk_check: asyncio.Future[bool] | None = None
        self._has_working_disk = False
        self._changes = ChangeLogger(logger)

    def on_call(self, caller: str) -> None:
        """Records that a learner has asked this process for a leader."""
        self.relief.on_call(caller, self._clock())

    def on_notice(self, num_callers_needed: int | None) -> bool:
        """Handles the leader's notice of a stall (None: no stall). Returns whether to offer."""
        self.relief.on_notice(num_callers_needed)
        core = self._election.leadership.core
        now = self._clock()
        if self.relief.is_wanted(now) and core.is_electable(now):
            self._check_disk()
        else:
            self._disk_check = None
            self._has_working_disk = False
        core.replica.offers_to_lead = self._has_working_disk
        return self._has_working_disk

    def _check_disk(self) -> None:
        """Records the result of the previous test write, and starts the next in the background."""
        if self._disk_check is not None:
            self._has_working_disk = self._disk_check.done() and self._disk_check.result()
        if self._disk_check is None or self._disk_check.done():
            self._disk_check = self._store_runner.submit(self._try_writing)

    def _try_writing(self) -> bool:
        try:
            self._election.identity.rewrite()
        except DilocoError as error:
            message = f"cannot offer to replace the stalled leader: {error.message}"
            self._changes.log("offer", str(error.reason), message, level=logging.WARNING)
            return False
        return True
