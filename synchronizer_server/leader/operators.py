"""Operators' commands: set the quorum, drain a learner, roll a fragment back.

A new quorum goes to the membership first, so that the next leader finds it. A drain asks a
connected learner to leave, and retires an absent one at once. A rollback reads its target version,
and then waits for the fragment's next round, which publishes it.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from typing import Any, Final

from google.protobuf.message import Message

from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.settings import quorum_above_learners
from decoupled_diloco.tasks import shield
from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.core import events as ev
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.heartbeats import remove_learner
from synchronizer_server.rpc.convert import check_id, one_line

logger = logging.getLogger(__name__)

MAX_QUORUM: Final = 100_000
_MAX_REMEMBERED: Final = 256

type Command = (
    pb.SetQuorumRequest | pb.DrainLearnerRequest | pb.RollBackFragmentRequest | pb.PromoteRequest
)


class IdempotentRequests:
    """Runs each request once, and gives a repeated request the same response."""

    def __init__(self) -> None:
        self._answers: OrderedDict[tuple[type, str], asyncio.Task[Message]] = OrderedDict()

    async def do[R: Command, M: Message](
        self, work: Callable[[R], Coroutine[Any, Any, M]], request: R
    ) -> M:
        """Runs a request, or returns its earlier response. Failures are not remembered.

        The work continues if the caller disconnects.

        Args:
            work: carries out the request.
            request: its ``request_id`` is chosen by the caller.

        Raises:
            DilocoError: MALFORMED for an invalid id; any error of ``work``.
        """
        key = (type(request), check_id(request.request_id, "request_id"))
        task = self._answers.get(key)
        if task is None or (task.done() and (task.cancelled() or task.exception())):
            task = self._answers[key] = asyncio.create_task(work(request))
            while len(self._answers) > _MAX_REMEMBERED:
                self._answers.popitem(last=False)
        answer: Message = await shield(task)
        return answer  # type: ignore[return-value]


async def set_quorum(engine: Engine, request: pb.SetQuorumRequest) -> pb.SetQuorumResponse:
    """Sets the minimum quorum.

    Raises:
        UsageError: CONFIG_INVALID if the quorum is out of range; QUORUM_ABOVE_LEARNERS if it
            exceeds the number of fixed shards.
    """
    quorum = request.quorum
    if not 1 <= quorum <= MAX_QUORUM:
        raise invalid(f"quorum is {quorum}; give a value between 1 and {MAX_QUORUM}")
    settings = engine.settings
    if settings.data_mode == "shards" and quorum > settings.num_learners:
        # Each planned learner has a shard, and no other learner can join.
        raise quorum_above_learners(quorum, settings.num_learners)
    try:
        await engine.membership.set_quorum(quorum, engine.state.term)
    except DilocoError as error:
        if error.reason not in {Reason.MEMBERSHIP_UNAVAILABLE, Reason.MALFORMED}:
            raise
        logger.warning(
            "could not write the quorum to the membership, will retry: %s", error.message
        )
        engine.quorum_owed = True
    before = engine.state.quorum
    if engine.tape is not None and quorum != before:
        engine.tape.note("quorum", "", quorum=quorum)
    engine.handle(ev.QuorumSet(quorum=quorum))
    num_live = len(engine.state.roster.taking_part())
    above = ""
    if quorum > num_live:
        above = f"; only {num_live} learners are live: merging waits for more"
    level = logging.WARNING if above else logging.INFO
    logger.log(level, "quorum set to %d (was %d)%s", quorum, before, above)
    engine.journal.write("quorum", quorum=quorum, before=before)
    return pb.SetQuorumResponse(quorum=quorum)


async def drain_learner(engine: Engine, request: pb.DrainLearnerRequest) -> pb.DrainLearnerResponse:
    """Asks a learner to finish its step and leave, or retires one that is not connected.

    Raises:
        DilocoError: UNKNOWN_LEARNER for one that never joined.
    """
    learner_id = request.learner_id
    learner = engine.state.roster.find(learner_id)
    stream = engine.streams.get(learner_id)
    if learner is None:
        names = ", ".join(sorted(x.learner_id for x in engine.state.roster)[:20]) or "none yet"
        why = f"no learner {learner_id[:40]!r}; learners are {names}"
        raise DilocoError(Reason.UNKNOWN_LEARNER, why)
    if learner.state is LearnerState.DRAINED:
        return pb.DrainLearnerResponse(already_drained=True)
    is_absent = stream is None or stream.closed
    reason = one_line(request.reason) or "an operator asked for it"
    engine.handle(ev.LearnerDrained(learner_id=learner_id, reason=reason))
    logger.info("%s is asked to leave: %s", learner_id, reason)
    engine.journal.write("drain", learner_id=learner_id, reason=reason)
    if is_absent:
        await remove_learner(engine, learner, "retired in its absence")
    return pb.DrainLearnerResponse(retired=is_absent)


async def roll_back(
    engine: Engine, request: pb.RollBackFragmentRequest
) -> pb.RollBackFragmentResponse:
    """Rolls a fragment back, and responds once the result is published.

    Raises:
        DilocoError: the fragment cannot be rolled back.
    """
    fragment = request.fragment
    reason = one_line(request.reason)
    if not reason:
        raise invalid("give a reason for the rollback; it is kept in the round record")
    if engine.core.roll_back_refusal(fragment) is None:
        # Damaged files must fail this request, and not the round that carries it out.
        target = engine.state.lineage.before(fragment)
        assert target is not None, "there is something to roll back"
        await engine.fragments.prepare_roll_back(fragment, target)
    # Rounds went on while the files were read, so the answer may have changed.
    if refusal := engine.core.roll_back_refusal(fragment):
        raise DilocoError(*refusal)
    done = engine.roll_backs.setdefault(fragment, asyncio.Future())
    engine.handle(ev.RollBack(fragment=fragment, reason=reason))
    logger.warning(
        "fragment %d will be rolled back to the version before %s in its next round: %s",
        fragment,
        engine.updates.version(fragment),
        reason,
    )
    if isinstance(outcome := await shield(done), DilocoError):
        raise outcome
    return pb.RollBackFragmentResponse(version=version_to(outcome))
