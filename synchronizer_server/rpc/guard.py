"""The one place where it is decided who may call what, how much at once, and how fast."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.security.identity import Identity, TokenRegistry, identify, require_learner
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.buffers_pb2 import OfferBuffersRequest
from decoupled_diloco.v1.owner_pb2 import OwnRequest
from decoupled_diloco.v1.probe_pb2 import ProbeRequest
from synchronizer_server.rpc.access import DENY_ALL, OPERATORS, PUBLIC, RULES, Rule
from synchronizer_server.rpc.answers import Context, refuse
from synchronizer_server.rpc.limits import HELLO_S, PeerLimits, Throttle
from synchronizer_server.rpc.refusals import Refusals

logger = logging.getLogger(__name__)

FULL_BYTES: Final = 64 * 1024
"""A chunk of so many bytes is bulk: the link and the budget of bytes hold it back, not its number.
"""

_BYTES_PER_MESSAGE: Final = 1024
"""Any other message counts as one for so many bytes of it: decoding takes its time."""

_MOST_CHUNK_BYTES: Final = CHUNK_BYTES + FULL_BYTES

Identify = Callable[[Context], Identity | None]
"""Says who makes a call; see `identify`."""

_Handler = Any
"""A `grpc.RpcMethodHandler`, whose fields the stubs do not know."""

_MOST_PLACES: Final = 10_000

_PORT: Final = re.compile(r":\d+$")


@dataclass(slots=True, eq=False)
class _Call:
    """One call or stream.

    Attributes:
        method: its name, without the service.
        rule: what holds for it.
        peer: who calls; None where nobody is known.
        name: the same for people.
        throttle: how fast it may talk.
        lasts: whether it may stay open for long, so that it is held against the time, too. A call
            with one answer is about to end anyway, and a push would have to come again.
        is_refused: whether it was refused already: it counts once, though who reads and who sends
            may both notice.
    """

    method: str
    rule: Rule
    peer: Identity | None
    name: str
    throttle: Throttle
    lasts: bool
    is_refused: bool = False

    def check_role(self) -> None:
        """Refuses who may not call this.

        Raises:
            DilocoError: PERMISSION_DENIED.
        """
        if self.peer is not None and self.peer.role not in self.rule.roles:
            roles = " or ".join(sorted(self.rule.roles)) or "nobody"
            raise DilocoError(
                Reason.PERMISSION_DENIED,
                f"{self.peer} may not call {self.method}, which is for {roles}: call it with a "
                "certificate or token of that role",
                identity=self.peer,
            )

    def check_size(self, num_bytes: int, most: int) -> None:
        """Refuses a message that is larger than any of its kind needs to be.

        Raises:
            DilocoError: OVERSIZED.
        """
        if num_bytes > most:
            raise DilocoError(
                Reason.OVERSIZED,
                f"a message of {num_bytes} bytes to {self.method}, which takes {most} at most",
            )

    def check(self, message: object) -> None:
        """Refuses a message that speaks for another learner than the one that sends it.

        Raises:
            DilocoError: IDENTITY_MISMATCH.
        """
        if self.peer is not None and not isinstance(message, DecodeError):
            learner_id = self.rule.learner_id_of(message)
            if learner_id is not None:
                require_learner(self.peer, learner_id)


class Guard(grpc.aio.ServerInterceptor):
    """Lets through what the table allows, within what one peer may take; the first interceptor.

    Who calls in plaintext is nobody in particular and may do everything: that is a loopback
    address, or what `--insecure` says aloud.

    Args:
        identify: says who calls.
        limits: what every peer has open, and how fast it talks.
        refusals: hears of what is refused.
        denied: refuses who is not wanted any more; also in the middle of a stream.
        now: time, UTC, by which certificates end.
    """

    def __init__(
        self,
        identify: Identify,
        limits: PeerLimits,
        refusals: Refusals,
        denied: Callable[[Identity], None] | None = None,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._identify = identify
        self._limits = limits
        self._refusals = refusals
        self._denied = denied
        self._now = now
        self._places: OrderedDict[str, str] = OrderedDict()

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        """See `grpc.aio.ServerInterceptor`."""
        handler = await continuation(handler_call_details)
        method = handler_call_details.method
        if handler is None or method.startswith(PUBLIC):
            return handler
        rule, name = RULES.get(method, DENY_ALL), method.rpartition("/")[2]
        encode = handler.response_serializer
        # All are served as streams of bytes: of who may not call, nothing is read, and nothing is
        # decoded that is too large.
        if handler.response_streaming:
            serve = self._streaming(name, rule, handler)
            return grpc.stream_stream_rpc_method_handler(serve, None, encode)
        serve = self._answering(name, rule, handler)
        return grpc.stream_unary_rpc_method_handler(serve, None, encode)

    def _answering(self, method: str, rule: Rule, handler: _Handler) -> _Handler:
        serve = handler.stream_unary or handler.unary_unary

        async def answer(requests: AsyncIterator[bytes], context: Context) -> object:
            call = await self._admit(method, rule, context, lasts=False)
            said = await self._said(call, handler, requests, context)
            return await serve(said, context)

        return answer

    def _streaming(self, method: str, rule: Rule, handler: _Handler) -> _Handler:
        serve = handler.stream_stream or handler.unary_stream

        async def answer(requests: AsyncIterator[bytes], context: Context) -> None:
            call = await self._admit(method, rule, context, lasts=True)
            said = await self._said(call, handler, requests, context)
            await self._send(call, context, serve(said, context))

        return answer

    async def _said(
        self, call: _Call, handler: _Handler, requests: AsyncIterator[bytes], context: Context
    ) -> object:
        """What a servicer is given: a stream of messages, or one message."""
        messages = self._requests(call, requests, handler.request_deserializer)
        if handler.request_streaming:
            return messages
        # Without an end, a call could be opened now and used long after its certificate has ended.
        limit_s = max(self._limits.bounds.stream_timeout_s, HELLO_S)
        try:
            async with contextlib.aclosing(messages), asyncio.timeout(limit_s):
                message = await anext(messages, None)
            if message is None:
                raise malformed("a call without a message")
        except TimeoutError:
            silence = DilocoError(
                Reason.NO_PROGRESS,
                f"the message of a call to {call.method} did not come within {limit_s:g} s "
                "(stream_timeout_s); call again",
            )
            self._refused(call, silence)
            await refuse(context, silence)
        except DilocoError as error:
            await refuse(context, error)
        return message

    # -- what is allowed ---------------------------------------------------------------------------

    async def _admit(self, method: str, rule: Rule, context: Context, *, lasts: bool) -> _Call:
        """Lets a call begin, once its peer has not talked too fast; or ends it."""
        name = address = _PORT.sub("", context.peer())
        try:
            peer = self._identify(context)
            if peer is None:
                return _Call(method, rule, None, address, self._limits.new_throttle(), lasts)
            name = f"{peer} at {address}"
            throttle = self._limits.enter(str(peer))
            # Not at the end of the handler: what it answers may still wait for its reader.
            context.add_done_callback(
                lambda _: self._limits.leave(str(peer))  # type: ignore[arg-type] # any callable does
            )
            call = _Call(method, rule, peer, name, throttle, lasts)
            await self._hold_back(call, rule.weight)
            peer.check_time(self._now())
            self._check_still(call)
            call.check_role()
        except DilocoError as error:
            self._refusals.refused(method, error, name)
            await refuse(context, error)
        self._note(call, str(peer), address)
        return call

    def _note(self, call: _Call, who: str, address: str) -> None:
        """What is worth a line though it is allowed: who changes a run, who joins from where."""
        facts = {"method": call.method, "peer": call.name}
        if call.rule.roles == OPERATORS:
            logger.info("%s by %s", call.method, call.name, extra=facts)
        elif call.rule.begins and self._places.get(who) != address:
            before = f", before from {self._places[who]}" if who in self._places else ""
            logger.info("%s by %s%s", call.method, call.name, before, extra=facts)
            self._places[who] = address
            while len(self._places) > _MOST_PLACES:
                self._places.popitem(last=False)

    def _check_still(self, call: _Call) -> None:
        """Refuses who was let in and is not wanted any more, or was who it says."""
        if call.peer is None:
            return
        if call.lasts:
            call.peer.check_time(self._now())
        if self._denied is not None:
            self._denied(call.peer)

    def _refused(self, call: _Call, error: DilocoError) -> None:
        if not call.is_refused:
            call.is_refused = True
            self._refusals.refused(call.method, error, call.name)

    def _left_s(self, call: _Call) -> float | None:
        """For how long a stream may stay open still; None for good."""
        if call.peer is None or call.peer.not_after is None:
            return None
        return max((call.peer.not_after - self._now()).total_seconds(), 0.0)

    async def _hold_back(self, call: _Call, weight: float = 1.0) -> None:
        """Waits where a peer talks too fast."""
        delay_s = call.throttle.delay_s(weight)
        if delay_s > 0.0:
            per_s = self._limits.bounds.peer_message_rate
            self._refusals.delayed(call.method, call.name, per_s)
            await asyncio.sleep(delay_s)

    async def _requests(
        self, call: _Call, requests: AsyncIterator[bytes], decode: Callable[[bytes], object]
    ) -> AsyncGenerator[object, None]:
        """What a stream says, each message once the one before was not too much.

        Raises:
            DilocoError: IDENTITY_MISMATCH, OVERSIZED; PERMISSION_DENIED for who is denied.
            DecodeError: where it is none.
        """
        rule, stream = call.rule, aiter(requests)
        # gRPC never frees the message that comes for a read that was cancelled. So a read runs to
        # its end, at the latest that of the call, also where nobody waits for it any more.
        while (data := await asyncio.shield(_next_bytes(stream))) is not None:
            num_bytes = len(data)
            weight = max(1.0, num_bytes / _BYTES_PER_MESSAGE)
            waits_as_bytes = weight > 1.0 and not rule.is_bulk
            try:
                self._check_still(call)
                call.check_size(num_bytes, _MOST_CHUNK_BYTES if rule.is_bulk else rule.max_bytes)
                if waits_as_bytes:
                    await self._hold_back(call, weight)
                message = decode(data)
                del data
                call.check(message)
                is_chunk = rule.is_bulk and _is_chunk(message)
                if not is_chunk:
                    call.check_size(num_bytes, rule.max_bytes)
            except DilocoError as error:
                self._refused(call, error)
                raise
            yield message
            del message
            if not rule.is_paced:
                continue
            if is_chunk and num_bytes < FULL_BYTES:
                await self._hold_back(call)
            elif not is_chunk and not waits_as_bytes:
                await self._hold_back(call, weight)

    # -- what is sent ------------------------------------------------------------------------------

    async def _send(
        self, call: _Call, context: Context, messages: AsyncGenerator[object, None]
    ) -> None:
        """Sends a stream, and ends it where its peer does not read, is denied, or was who it says.

        What was being sent is let go of at once, but the call counts as open until its peer has
        read up to the end, or is gone.
        """
        error = None
        try:
            async with contextlib.aclosing(messages), asyncio.timeout(self._left_s(call)) as life:
                async for message in messages:
                    error = await self._why_not_sent(call, context, message)
                    if error is not None:
                        break
                message = None
        except TimeoutError:
            if call.peer is None or not life.expired():
                raise
            error = call.peer.expired()
        if error is not None:
            self._refused(call, error)
            with contextlib.suppress(grpc.aio.InternalError):  # it hung up without having read
                await refuse(context, error)

    async def _why_not_sent(
        self, call: _Call, context: Context, message: object
    ) -> DilocoError | None:
        limit_s = self._limits.bounds.stream_timeout_s
        try:
            self._check_still(call)
            async with asyncio.timeout(limit_s):
                await context.write(message)
        except DilocoError as error:
            return error
        except TimeoutError:
            return DilocoError(
                Reason.NO_PROGRESS,
                f"a message was not read within {limit_s:g} s (stream_timeout_s); open the stream "
                "again",
            )
        except grpc.aio.InternalError as error:
            raise asyncio.CancelledError("the peer hung up while it was sent to") from error
        return None


def identify_by(tokens: TokenRegistry | None) -> Identify:
    """Says who makes a call by its certificate, or by a bearer token where tokens are taken."""

    def who(context: Context) -> Identity | None:
        return identify(context.auth_context(), context.invocation_metadata() or (), tokens)

    return who


async def _next_bytes(stream: AsyncIterator[bytes]) -> bytes | None:
    """The next message; None where the peer has no more. Nobody may be left to hear of an error."""
    try:
        return await anext(stream, None)
    except grpc.aio.BaseError as error:
        raise asyncio.CancelledError("the call was over before the read began") from error


def _is_chunk(message: object) -> bool:
    kinds = (pb.PushRequest, pb.RecoverRequest, OfferBuffersRequest, OwnRequest, ProbeRequest)
    return isinstance(message, kinds) and message.WhichOneof("kind") == "chunk"
