"""Forced promotion: an operator makes a standby lead that no election would choose.

A request is refused while a leader is alive, or while an election is about to choose this store.
Otherwise the election core persists a forced term and takes the leading role. The role loop then
begins that term as it does any other, and reports here whether it is served. Only then does the
operator get an answer. If the term cannot begin, the promotion is withdrawn.
"""

import asyncio
import logging
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.core.election import NO_RECORD, Role
from synchronizer_server.election.leadership import Leadership
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.operators import IdempotentRequests
from synchronizer_server.node.standby import StandbyCopy

logger = logging.getLogger(__name__)

_LOST_HUB_REQUIRED: Final = (
    "a standby that is in sync takes over by itself when the leader fails. If it waits for Redis "
    "or a peer that will not return, force the failover with --lost-hub. If a leader is only cut "
    "off and keeps running, the rounds that it merges meanwhile leave the run when it returns"
)

_OVER: Final = (
    "the forced term ended before it began, because another term was seen; check `diloco status`, "
    "and promote again if there is no leader"
)

_OUTCOME_TIMEOUT_S: Final = 5.0
"""Seconds to wait for the role loop to report why a term ended."""


class PromotionHandler:
    """Handles an operator's request for a forced promotion, and previews its starting point.

    Args:
        leadership: drives this process's side of the election.
        copy: this process's replica of the run while it follows.
    """

    def __init__(self, leadership: Leadership, copy: StandbyCopy) -> None:
        self._leadership = leadership
        self._copy = copy
        self._once = IdempotentRequests()
        self._busy = asyncio.Lock()
        self._engine: Engine | None = None
        self._follows = asyncio.Event()
        self._pending: tuple[int, asyncio.Future[DilocoError | None]] | None = None

    # -- called by the role loop -----------------------------------------------------------------

    def on_following(self) -> None:
        """Records that the process now follows."""
        self._engine = None
        self._follows.set()

    def on_elected(self) -> None:
        """Records that the process has won a term, which it does not serve yet."""
        self._follows.clear()

    def on_serving(self, engine: Engine) -> None:
        """Records that a term has begun and is being served."""
        self._engine = engine
        self._report(engine.core.state.term, None)

    def on_term_failed(self, term: int, error: DilocoError) -> None:
        """Records that an elected or forced term cannot be served."""
        self._report(term, error)

    def _report(self, term: int, error: DilocoError | None) -> None:
        """Reports the outcome to a waiting operator, unless it belongs to an earlier term."""
        if self._pending is not None and term >= self._pending[0] and not self._pending[1].done():
            self._pending[1].set_result(error)

    # -- called by operators ---------------------------------------------------------------------

    async def promote(self, request: pb.PromoteRequest) -> pb.PromoteResponse:
        """Leads from this store's newest complete cut, or only describes it for a preview.

        Raises:
            UsageError: CONFIG_INVALID if the request does not set ``lost_hub``.
            DilocoError: LEADS_ALREADY, HUB_ANSWERS or STORE_LOST if the election core refuses; an
                error of `Leadership.promote`; or the reason why the term cannot begin.
        """
        if not request.lost_hub:
            raise invalid(_LOST_HUB_REQUIRED)
        if request.preview:
            await self._check()
            return self._cut(self._engine)
        return await self._once.do(self._promote, request)

    async def _promote(self, _: pb.PromoteRequest) -> pb.PromoteResponse:
        leadership = self._leadership
        async with self._busy:
            await self._check()
            was_in_sync = self._copy.was_in_sync  # read now: a leader is always in sync
            if leadership.core.role is Role.LEADING:
                await leadership.give_up("a forced promotion begins a later term here")
                await self._follows.wait()
            if leadership.core.role is Role.LEADING:
                won = f"this synchronizer has won term {leadership.core.term} meanwhile"
                raise DilocoError(Reason.LEADS_ALREADY, won)
            await leadership.promote()
            begun: asyncio.Future[DilocoError | None] = asyncio.get_running_loop().create_future()
            self._pending = (leadership.core.term, begun)
            try:
                error = await self._outcome(begun)
            finally:
                self._pending = None
            if error is not None:
                leadership.withdraw_promotion()
                # Its traceback holds the node's suspended role loop. Answering an RPC clears the
                # frames of an error, and that would end the loop.
                raise error.with_traceback(None)
            # Report the standby's cut, from which the new term has started.
            answer = self._cut(None)
            answer.in_sync = was_in_sync
            answer.claim.CopyFrom(leadership.claim().to_proto())
        logger.warning(
            "forced promotion by an operator: leading in term %d from global step %d",
            answer.claim.term,
            answer.global_step,
        )
        return answer

    async def _outcome(self, begun: asyncio.Future[DilocoError | None]) -> DilocoError | None:
        """Returns why the forced term is not served, or None once it is.

        The term can end before the role loop starts it. The role loop reports nothing in that case.
        """
        over: asyncio.Future[Any] = asyncio.ensure_future(self._leadership.until(Role.FOLLOWING))
        try:
            await asyncio.wait([begun, over], return_when=asyncio.FIRST_COMPLETED)
            # If the role loop did start the term, it reports why the term ended.
            await asyncio.wait([begun], timeout=_OUTCOME_TIMEOUT_S)
        finally:
            over.cancel()
        return begun.result() if begun.done() else DilocoError(Reason.NOT_LEADING, _OVER)

    async def _check(self) -> None:
        """Queries Redis and the peers, and raises if a forced promotion must be refused."""
        engine = self._engine
        has_cut = self._copy.position != NO_RECORD if engine is None else engine.core.state.seeded
        if (why := await self._leadership.why_not_promoted(has_cut=has_cut)) is not None:
            raise DilocoError(*why)

    def _cut(self, engine: Engine | None) -> pb.PromoteResponse:
        """Describes the cut to resume from: the engine's if given, else the standby's."""
        copy = self._copy
        if engine is None:
            term, global_step = copy.position
            tokens = copy.tokens_merged()
        else:
            state = engine.core.state
            term = state.term
            global_step = state.committed
            tokens = {name: x.merged for name, x in state.account.items()}
        return pb.PromoteResponse(
            record_term=term,
            global_step=global_step,
            in_sync=engine is not None or copy.was_in_sync,
            silent_seconds=None if engine is not None else copy.silent_s(),
            tokens_merged=tokens,
        )
