"""An operator's word that the hub is lost: a process leads from its own store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.values.counts import MAX_COUNT
from synchronizer_server.core.election import Role
from synchronizer_server.election.leadership import Leadership
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.idempotency import Once
from synchronizer_server.node.standby import StandbyCopy

logger = logging.getLogger(__name__)

_WORD_NEEDED: Final = (
    "a standby that is in sync takes over by itself once the leader is gone. Where the hub (Redis "
    "and the leader) is lost, an operator has to say so: promote with --lost-hub; if the hub is "
    "only cut off and goes on, what it merges meanwhile is given up when the two meet"
)

_OVER: Final = (
    "the term that was to begin on the operator's word was over before it began: another was heard "
    "of; see `diloco status`, and promote again where nobody leads"
)

_TOLD_S: Final = 5.0
"""How long it may take until it is told why a term is over, seconds."""


class PromotionHandler:
    """Takes an operator's word, and says what it costs.

    Args:
        leadership: our part in the election.
        copy: what our store holds while we follow.
    """

    def __init__(self, leadership: Leadership, copy: StandbyCopy) -> None:
        self._leadership = leadership
        self._copy = copy
        self._once = Once()
        self._busy = asyncio.Lock()
        self._engine: Engine | None = None
        self._follows = asyncio.Event()
        self._begins: tuple[int, asyncio.Future[DilocoError | None]] | None = None

    # -- from the roles of the process -----------------------------------------------------------

    def follows(self) -> None:
        """The process follows from now on."""
        self._engine = None
        self._follows.set()

    def begins(self) -> None:
        """A term that was won begins from now on; it is not served yet."""
        self._follows.clear()

    def leads(self, engine: Engine) -> None:
        """A term has begun, and is served."""
        self._engine = engine
        self._tell(engine.core.state.term, None)

    def cannot_lead(self, term: int, error: DilocoError) -> None:
        """A term that was won, or begun on a word, cannot be served."""
        self._tell(term, error)

    def _tell(self, term: int, error: DilocoError | None) -> None:
        """An operator is told of the term of the word, and not of one before that ends with it."""
        if self._begins is not None and term >= self._begins[0] and not self._begins[1].done():
            self._begins[1].set_result(error)

    # -- from operators --------------------------------------------------------------------------

    async def promote(self, request: pb.PromoteRequest) -> pb.PromoteResponse:
        """Leads from the newest complete cut of our store, or says what that would give up.

        Raises:
            UsageError: CONFIG_INVALID without the operator's word.
            DilocoError: LEADS_ALREADY, HUB_ANSWERS, STORE_LOST: see `core.word.why_not`;
                `Leadership.promote`; why the term cannot begin.
        """
        if not request.lost_hub:
            raise UsageError(Reason.CONFIG_INVALID, _WORD_NEEDED)
        if request.preview:
            await self._check()
            return self._cut(self._engine)
        return await self._once.do("promote", request.request_id, self._promote)

    async def _promote(self) -> pb.PromoteResponse:
        leadership = self._leadership
        async with self._busy:
            await self._check()
            was_in_sync = self._copy.was_in_sync  # who leads is
            if leadership.core.role is Role.LEADING:
                await leadership.give_up("an operator's word begins a later term here")
                await self._follows.wait()
            if leadership.core.role is Role.LEADING:
                won = f"this synchronizer has won term {leadership.core.term} meanwhile"
                raise DilocoError(Reason.LEADS_ALREADY, won)
            await leadership.promote()
            begun: asyncio.Future[DilocoError | None] = asyncio.get_running_loop().create_future()
            self._begins = (leadership.core.term, begun)
            try:
                error = await self._outcome(begun)
            finally:
                self._begins = None
            if error is not None:
                leadership.withdraw_promotion()
                raise error
            # What we followed with: the term that has begun takes it over.
            answer = self._cut(None)
            answer.in_sync = was_in_sync
            answer.claim.CopyFrom(leadership.claim().to_proto())
        logger.warning(
            "an operator says that the hub is lost: leads in term %d from global step %d",
            answer.claim.term,
            answer.global_step,
        )
        return answer

    async def _outcome(self, begun: asyncio.Future[DilocoError | None]) -> DilocoError | None:
        """Why the term of the word is not served; None where it is.

        A term may be over before anybody has begun it: nobody tells of it then.
        """
        over = asyncio.ensure_future(self._leadership.until(Role.FOLLOWING))
        try:
            waiting: list[asyncio.Future[Any]] = [begun, over]
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            # Who began a term says why it is over.
            await asyncio.wait([begun], timeout=_TOLD_S)
        finally:
            over.cancel()
        return begun.result() if begun.done() else DilocoError(Reason.NOT_LEADING, _OVER)

    async def _check(self) -> None:
        """Asks now whether the word can be true."""
        engine = self._engine
        has_cut = self._copy.position != (0, 0) if engine is None else engine.core.state.seeded
        why = await self._leadership.why_not_promoted(has_cut=has_cut)
        if why is not None:
            raise DilocoError(why[0], why[1])

    def _cut(self, engine: Engine | None) -> pb.PromoteResponse:
        """From where it goes on: of what we lead, or hold as a standby."""
        copy = self._copy
        if engine is None:
            (term, global_step), tokens = copy.position, copy.tokens_merged()
        else:
            state = engine.core.state
            term, global_step = state.term, state.committed
            tokens = {x.learner_id: x.num_tokens_merged for x in state.roster}
        return pb.PromoteResponse(
            record_term=term,
            global_step=global_step,
            in_sync=engine is not None or copy.was_in_sync,
            silent_seconds=None if engine is not None else copy.silent_s(),
            tokens_merged=_sendable(tokens),
        )


def _sendable(tokens: Mapping[str, int]) -> dict[str, int]:
    return {name: min(number, MAX_COUNT) for name, number in tokens.items()}
