"""The interceptor that enforces roles, identities, message sizes and per-peer limits.

1. `_admit` identifies the caller, counts the call, and checks its role before any message is read.
2. `_requests` checks each message's size before decoding it, and then the learner that it names. A
   caller that sends too fast is read more slowly.
3. `_send` writes the responses, and ends a stream whose peer stops reading. A stream can outlive
   its certificate or be denied later, so both are checked again at every message.
4. The call stops counting only when gRPC ends it.
"""

import asyncio
import contextlib
import logging
import math
import re
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from decoupled_diloco.codecs import CHUNK_BYTES, MAX_CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import Address, parse_address
from decoupled_diloco.rpc.raw_chunks import deserializer, parse_raw, serialize
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.security.accounts import require_own
from decoupled_diloco.security.identity import Identity, TokenRegistry, identify, require_learner
from decoupled_diloco.tasks import interrupted_by, shielded
from synchronizer_server.rpc.access import DENY_ALL, OPERATORS, PUBLIC, RULES, Rule
from synchronizer_server.rpc.answers import Context, refuse
from synchronizer_server.rpc.limits import HELLO_S, PeerLimits, Throttle
from synchronizer_server.rpc.refusals import Refusals

logger = logging.getLogger(__name__)

FULL_BYTES: Final = 64 * 1024
"""Chunks of at least this size are limited by the byte budget instead of the message rate."""

_BYTES_PER_MESSAGE: Final = 1024
"""Other messages count once per this many bytes, because decoding takes time."""

Identify = Callable[[Context], Identity | None]
"""Returns the identity of a caller; see `identify`."""

_Handler = Any
"""A `grpc.RpcMethodHandler`, whose fields are missing from the type stubs."""

_MAX_ADDRESSES: Final = 10_000

_PORT: Final = re.compile(r":\d+$")


@dataclass(slots=True, eq=False)
class _Call:
    """One call or stream.

    Attributes:
        method: its name, without the service.
        rule: the method's rule.
        peer: the caller; None in plaintext.
        name: the caller as it appears in logs.
        throttle: the caller's rate limit.
        lasts: whether the call is long-lived, and so must end when its certificate expires. A call
            with a single response ends soon anyway, and an interrupted push would be resent.
        is_refused: whether a refusal was recorded. The reader and the sender may both detect one.
        writing_since: the loop's time at the start of the write in flight; infinite without one.
    """

    method: str
    rule: Rule
    peer: Identity | None
    name: str
    throttle: Throttle
    lasts: bool
    is_refused: bool = False
    writing_since: float = math.inf

    def check_role(self) -> None:
        """Refuses a caller whose role may not use this method.

        Raises:
            DilocoError: PERMISSION_DENIED.
        """
        if self.peer is not None and not self.rule.allows(self.peer):
            roles = " or ".join(sorted(self.rule.roles)) or "no role"
            if self.rule.viewer_prefix:
                roles += f" (whose name begins with {self.rule.viewer_prefix!r})"
            raise DilocoError(
                Reason.PERMISSION_DENIED,
                f"{self.peer} may not call {self.method}, which is for {roles}: call it with a "
                "certificate or token of that role",
                identity=self.peer,
            )

    def check_size(self, num_bytes: int, most: int) -> None:
        """Refuses a message that exceeds a size limit.

        Raises:
            DilocoError: OVERSIZED.
        """
        if num_bytes > most:
            raise DilocoError(
                Reason.OVERSIZED,
                f"a message of {num_bytes} bytes to {self.method}, which takes {most} at most",
            )

    def check(self, message: object) -> None:
        """Refuses a message that names a learner other than its sender.

        Raises:
            DilocoError: IDENTITY_MISMATCH.
        """
        if self.peer is not None:
            learner_id = self.rule.learner_id_of(message)
            if learner_id is not None and self.peer.role not in self.rule.relays:
                require_learner(self.peer, learner_id)


@dataclass(eq=False)
class Guard(grpc.aio.ServerInterceptor):
    """Applies the access rules and the per-peer limits.

    Plaintext callers are anonymous and may call everything. Without `--insecure`, plaintext is
    served only on loopback, and only to the server's own account.

    Attributes:
        limits: counts each peer's open streams and message rate.
        denied: raises for a peer on the deny list; also checked during streams.
        now: the current time in UTC, for certificate expiry.
        rules: the access rule of each method.
    """

    identify: Identify
    limits: PeerLimits
    refusals: Refusals
    denied: Callable[[Identity], None] | None = None
    now: Callable[[], datetime] = lambda: datetime.now(UTC)
    rules: Mapping[str, Rule] = field(default_factory=lambda: RULES)

    def __post_init__(self) -> None:
        self._addresses: OrderedDict[str, str] = OrderedDict()
        self._handlers: dict[str, _Handler] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        """See `grpc.aio.ServerInterceptor`."""
        method = handler_call_details.method
        if method not in self._handlers:
            handler = await continuation(handler_call_details)
            if handler is None or method.startswith(PUBLIC):
                return handler
            self._handlers[method] = self._wrap(method, handler)
        return self._handlers[method]

    def _wrap(self, method: str, handler: _Handler) -> _Handler:
        """Returns a handler that checks each call, and then passes it to the given one."""
        rule = self.rules.get(method, DENY_ALL)
        name = method.rpartition("/")[2]
        serve = (
            handler.stream_stream
            or handler.unary_stream
            or handler.stream_unary
            or handler.unary_unary
        )

        async def answer(requests: AsyncIterator[bytes], context: Context) -> object:
            call = await self._admit(name, rule, context, lasts=handler.response_streaming)
            served = serve(await self._read_request(call, handler, requests, context), context)
            return await (self._send(call, context, served) if call.lasts else served)

        # Every method is served as a stream of bytes, so that nothing is read from a refused caller
        # and no oversized message is decoded.
        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(answer, None, serialize)
        return grpc.stream_unary_rpc_method_handler(answer, None, serialize)

    async def _read_request(
        self, call: _Call, handler: _Handler, requests: AsyncIterator[bytes], context: Context
    ) -> object:
        """Returns the servicer's argument: a stream of messages, or a single message."""
        messages = self._requests(call, requests, deserializer(handler.request_deserializer))
        if handler.request_streaming:
            return messages
        # Without a timeout, a call could be opened now and used after its certificate expires.
        limit_s = max(self.limits.bounds.stream_timeout_s, HELLO_S)
        try:
            async with contextlib.aclosing(messages), asyncio.timeout(limit_s):
                message = await anext(messages, None)
            if message is None:
                raise malformed("a call without a message")
        except TimeoutError:
            silence = DilocoError(
                Reason.NO_PROGRESS,
                f"the request of a call to {call.method} did not arrive within {limit_s:g} s "
                "(stream_timeout_s); call again",
            )
            self._refused(call, silence)
            await refuse(context, silence)
        except (DilocoError, DecodeError) as error:  # gRPC would answer the latter with UNKNOWN
            await refuse(context, error)
        return message

    # -- admission ---------------------------------------------------------------------------------

    async def _admit(self, method: str, rule: Rule, context: Context, *, lasts: bool) -> _Call:
        """Admits a call after any rate-limit delay, or aborts it."""
        name = address = _PORT.sub("", context.peer())
        try:
            peer = self.identify(context)
            if peer is None:
                return _Call(method, rule, None, address, self.limits.new_throttle(), lasts)
            name = f"{peer} at {address}"
            throttle = self.limits.enter(str(peer), peer.role)
            # The call counts until gRPC ends it: its response may outlast the handler.
            context.add_done_callback(
                lambda _: self.limits.leave(str(peer))  # type: ignore[arg-type] # any callable does
            )
            call = _Call(method, rule, peer, name, throttle, lasts)
            await self._hold_back(call, rule.weight)
            peer.check_time(self.now())
            self._check_still(call)
            call.check_role()
        except DilocoError as error:
            if error.reason is not Reason.UNAVAILABLE:  # The caller has gone.
                self.refusals.refused(method, error, name)
            await refuse(context, error)
        self._note(call, str(peer), address)
        return call

    def _note(self, call: _Call, peer_id: str, address: str) -> None:
        """Logs operators' calls, and peers that connect from a new address."""
        facts = {"method": call.method, "peer": call.name}
        if call.rule.roles == OPERATORS:
            logger.info("%s by %s", call.method, call.name, extra=facts)
        elif call.rule.begins and (earlier := self._addresses.get(peer_id)) != address:
            before = f", before from {earlier}" if earlier else ""
            logger.info("%s by %s%s", call.method, call.name, before, extra=facts)
            self._addresses[peer_id] = address
            while len(self._addresses) > _MAX_ADDRESSES:
                self._addresses.popitem(last=False)

    def _check_still(self, call: _Call) -> None:
        """Refuses an admitted peer that has since been denied, or whose certificate has expired."""
        if call.peer is None:
            return
        if call.lasts:
            call.peer.check_time(self.now())
        if self.denied is not None:
            self.denied(call.peer)

    def _refused(self, call: _Call, error: DilocoError) -> None:
        if not call.is_refused:
            call.is_refused = True
            self.refusals.refused(call.method, error, call.name)

    def _left_s(self, call: _Call) -> float | None:
        """Returns the seconds until the caller's certificate expires; None if it does not."""
        if call.peer is None or call.peer.not_after is None:
            return None
        return max((call.peer.not_after - self.now()).total_seconds(), 0.0)

    async def _hold_back(self, call: _Call, weight: float = 1.0) -> None:
        """Waits if the peer exceeds its message rate."""
        delay_s = call.throttle.delay_s(weight)
        if delay_s > 0.0:
            self.refusals.delayed(call.method, call.name, self.limits.bounds.peer_message_rate)
            await asyncio.sleep(delay_s)

    async def _requests(
        self, call: _Call, requests: AsyncIterator[bytes], decode: Callable[[bytes], Any]
    ) -> AsyncGenerator[object]:
        """Yields a stream's requests, checked, decoded and rate-limited.

        Raises:
            DilocoError: IDENTITY_MISMATCH, OVERSIZED; PERMISSION_DENIED for a denied peer.
            DecodeError: a message is not valid protobuf.
        """
        rule = call.rule
        stream = aiter(requests)
        # gRPC never frees the message that comes for a read that was cancelled. The shield lets
        # each read finish, at the latest when the call ends.
        while (data := await shielded(_next_bytes(stream))) is not None:
            num_bytes = len(data)
            weight = max(1.0, num_bytes / _BYTES_PER_MESSAGE)
            waits_as_bytes = weight > 1.0 and rule.is_paced and not rule.is_bulk
            try:
                self._check_still(call)
                call.check_size(num_bytes, _most_bytes(rule, data))
                if waits_as_bytes:
                    await self._hold_back(call, weight)
                message = decode(data)
                del data
                call.check(message)
                is_chunk = rule.is_bulk and message.WhichOneof("kind") == "chunk"
                if not is_chunk:
                    call.check_size(num_bytes, rule.max_bytes)
            except DilocoError as error:
                self._refused(call, error)
                raise
            if rule.is_light(message):
                call.throttle.delay_s(1.0 - rule.weight)
            yield message
            del message
            if not rule.is_paced:
                continue
            if is_chunk and num_bytes < FULL_BYTES:
                await self._hold_back(call)
            elif not is_chunk and not waits_as_bytes:
                await self._hold_back(call, weight)

    # -- responses ---------------------------------------------------------------------------------

    async def _send(self, call: _Call, context: Context, messages: AsyncGenerator[object]) -> None:
        """Sends responses until they end, or the peer stops reading, is denied or expires.

        The unsent message is released at once. The call counts as open until the peer has read to
        the end or has disconnected.
        """
        error = None
        stall = asyncio.create_task(self._wait_for_stall(call))
        try:
            async with (
                contextlib.aclosing(messages),
                asyncio.timeout(self._left_s(call)) as deadline,
            ):
                with interrupted_by(stall):
                    async for message in messages:
                        error = await self._try_send(call, context, message)
                        if error is not None:
                            break
            message = None
            if stall.done():
                error = stall.result()
        except TimeoutError:
            if call.peer is None or not deadline.expired():
                raise
            error = call.peer.expired()
        finally:
            stall.cancel()
        if error is not None:
            self._refused(call, error)
            with contextlib.suppress(grpc.aio.InternalError):  # the peer has disconnected
                await refuse(context, error)

    async def _try_send(self, call: _Call, context: Context, message: object) -> DilocoError | None:
        """Sends a message. Returns the error that ends the stream, or None."""
        call.writing_since = asyncio.get_running_loop().time()
        try:
            self._check_still(call)
            await context.write(message)
        except DilocoError as error:
            return error
        except grpc.aio.InternalError as error:
            raise asyncio.CancelledError("the peer disconnected during a write") from error
        finally:
            call.writing_since = math.inf
        return None

    async def _wait_for_stall(self, call: _Call) -> DilocoError:
        """Returns an error once a write has taken too long. That saves a timer for each write."""
        limit_s = self.limits.bounds.stream_timeout_s
        loop = asyncio.get_running_loop()
        since = math.inf
        while since == math.inf or since != call.writing_since:
            since = call.writing_since
            await asyncio.sleep(min(since + limit_s - loop.time(), limit_s))
        return DilocoError(
            Reason.NO_PROGRESS,
            f"a message was not read within {limit_s:g} s (stream_timeout_s); open the stream "
            "again",
        )


def identify_by(tokens: TokenRegistry | None) -> Identify:
    """Returns a function that identifies callers by certificate, or by token if enabled."""

    def identify_caller(context: Context) -> Identity | None:
        return identify(context.auth_context(), context.invocation_metadata() or (), tokens)

    return identify_caller


def require_own_caller(context: Context, server: Address) -> None:
    """Refuses a caller of another account at a loopback address; raises as `require_own`."""
    client = parse_address(unquote(context.peer()).partition(":")[2])
    if server.host.lower() == "localhost":  # gRPC listens in both families.
        server = Address("::1" if ":" in client.host else "127.0.0.1", server.port)
    require_own(client, server)


async def _next_bytes(stream: AsyncIterator[bytes]) -> bytes | None:
    """Returns the next message, or None at the end of the stream.

    A gRPC error becomes a cancellation, because this read may no longer be awaited.
    """
    try:
        return await anext(stream, None)
    except grpc.aio.BaseError as error:
        raise asyncio.CancelledError("the call was over before the read began") from error


def _most_bytes(rule: Rule, data: bytes) -> int:
    """Returns the size limit of a message that has not been decoded."""
    if not rule.is_bulk:
        return rule.max_bytes
    # Only a raw chunk may be large, because protobuf never decodes it.
    is_raw = rule.large_chunks is not None and parse_raw(rule.large_chunks, data) is not None
    return (MAX_CHUNK_BYTES if is_raw else CHUNK_BYTES) + FULL_BYTES
