"""A stand-in for ``grpc.aio`` on the simulated network.

The generated stubs and the shipped servicers run on it unchanged. Messages are serialized, and
those of one direction arrive in order. A call whose link is partitioned breaks: messages in flight
are lost, and each side notices after a delay of its own.

A silent link is worse. It stands for a proxy that still acknowledges TCP, so only gRPC's pings
reveal it, with the timeouts of the shipped channels. If one direction works, it goes on carrying
the messages of open connections, but no new connection comes about.

A link that drops large packets blocks a call's direction for good at its first tensors or its first
long message. Other calls go on, because bulk data has connections of its own.
"""

import asyncio
import functools
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, Self, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from decoupled_diloco.rpc.channel import CONNECT_TIMEOUT_S, Options, channel_options, server_options
from decoupled_diloco.v1.shard_pb2 import ReadResponse
from decoupled_diloco.v1.synchronizer_pb2 import PushRequest, WatchResponse
from tests.simulation.harness.context import MemoryContext, Metadata
from tests.simulation.harness.loop import Handle, ProcessLoop
from tests.simulation.harness.network import Network

CALLER: Final[ContextVar[ProcessLoop]] = ContextVar("caller")
"""Within a handler, the process run that made the call."""


class _Signal(Enum):
    OPEN = auto()
    HALF_CLOSE = auto()
    CANCEL = auto()


@dataclass(frozen=True, slots=True)
class _Status:
    code: grpc.StatusCode
    details: str = ""
    metadata: Metadata = ()


_RESET: Final = _Status(grpc.StatusCode.UNAVAILABLE, "the simulated connection was lost")
_EXPIRED: Final = _Status(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
_CANCELLED: Final = _Status(grpc.StatusCode.CANCELLED)

_TRANSFERS: Final = (PushRequest, WatchResponse, ReadResponse)

_MTU_BYTES: Final = 1400

_Frame = bytes | _Signal | _Status


class Server:
    """The RPC handlers of one process run; pass it to ``add_..._to_server``."""

    def __init__(self, loop: ProcessLoop) -> None:
        self.loop = loop
        self.handlers: dict[str, Any] = {}

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, object]) -> None:
        """Registers the methods of a service."""
        self.handlers.update({f"/{service}/{name}": x for name, x in handlers.items()})

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        """Does nothing: generated code registers the same methods both ways."""


class Rpc:
    """All servers and open calls of a simulation.

    Attributes:
        servers: the latest server of each host.
        calls: the calls in progress, oldest first.
    """

    def __init__(self, network: Network) -> None:
        self.network = network
        self.servers: dict[str, Server] = {}
        self.calls: dict[Call, None] = {}

    def open_channel(
        self, address: str, purpose: str = "bulk", *_: object, **__: object
    ) -> grpc.aio.Channel:
        """Replaces `decoupled_diloco.rpc.channel.open_channel` for the running process."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, ProcessLoop), "only simulated processes open channels"
        return cast("grpc.aio.Channel", Channel(self, loop, address.partition(":")[0], purpose))

    def silence(self, sender: str, receiver: str) -> None:
        """Makes one direction of a link swallow every packet, for good."""
        link = self.network.links[sender, receiver]
        link.silent_since = min(link.silent_since, self.network.scheduler.now)
        for call in list(self.calls):
            call.time_out_if_silent()


class Channel:
    """A channel from one process run to one host.

    Attributes:
        purpose: decides its keepalive, as in `channel_options`.
        connects_at: virtual time of its first call.
    """

    def __init__(self, rpc: Rpc, loop: ProcessLoop, host: str, purpose: str = "bulk") -> None:
        self.rpc = rpc
        self.loop = loop
        self.host = host
        self.purpose = purpose
        self.connects_at = math.inf
        self.calls: dict[Call, None] = {}
        self.is_closed = False

    def unary_unary(
        self, method: str, response_deserializer: Callable[[bytes], Message], **_: object
    ) -> Callable[..., Call]:
        """Returns the function with which a stub calls a method."""
        return functools.partial(Call, self, method, response_deserializer)

    unary_stream = stream_unary = stream_stream = unary_unary

    async def close(self) -> None:
        """Cancels all calls in progress."""
        self.is_closed = True
        for call in list(self.calls):
            call.cancel()


class _Inbox:
    """Frames that have arrived at one side. The last one ends the stream, and stays."""

    def __init__(self) -> None:
        self.frames: deque[_Frame] = deque()
        self._waiter: asyncio.Future[None] | None = None

    def put(self, frame: _Frame) -> None:
        self.frames.append(frame)
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def get(self, loop: ProcessLoop) -> _Frame:
        while not self.frames:
            self._waiter = loop.create_future()
            await self._waiter
        return self.frames.popleft() if isinstance(self.frames[0], bytes) else self.frames[0]


class _Direction:
    """Carries the frames of one direction of a call, in order."""

    def __init__(
        self, call: Call, ends: tuple[str, str], deliver: Callable[[_Frame], None]
    ) -> None:
        self.ends = ends
        self._call = call
        self._deliver = deliver
        self._arrives_at = 0.0
        self._packet: list[_Frame] = []
        self._packet_leaves_at = -1.0
        self._is_blocked = False

    def send(self, frame: _Frame, leaves_at: float, *, is_transfer: bool = False) -> None:
        """Sends a frame. Frames that leave together share a packet, except for tensors."""
        network = self._call.network
        is_large = is_transfer or (isinstance(frame, bytes) and len(frame) > _MTU_BYTES)
        self._is_blocked |= is_large and network.links[self.ends].drops_large
        if self._is_blocked and frame is not _Signal.CANCEL:
            return
        if frame is _Signal.CANCEL:  # the handler gets some time for what has arrived before
            leaves_at = max(leaves_at, self._arrives_at)
        if leaves_at == self._packet_leaves_at and not is_transfer:
            self._packet.append(frame)
            return
        delay_s = network.latency_s() + (network.transfer_s() if is_transfer else 0.0)
        delay_s += network.links[self.ends].latency_s + network.retransmission_s(*self.ends)
        self._packet = [frame]
        self._packet_leaves_at = leaves_at
        self._arrives_at = max(self._arrives_at, leaves_at + delay_s)
        network.scheduler.call_at(self._arrives_at, self._arrive, self._packet)

    def delay(self, seconds: float) -> None:
        """Makes the next frame, and so all later ones, take at least this long."""
        self._arrives_at = max(self._arrives_at, self._call.network.scheduler.now + seconds)
        self._packet_leaves_at = -1.0

    def _arrive(self, packet: list[_Frame]) -> None:
        if packet is self._packet:  # Without latency, further frames may leave at the same time.
            self._packet_leaves_at = -1.0
        if self._call.network.swallows(*self.ends):
            self._call.time_out_if_silent()
        elif self._call.passes_packet():
            for frame in packet:
                self._deliver(frame)


class Call:
    """One RPC of any cardinality. The client uses it like a call of ``grpc.aio``.

    Args:
        channel: the client's channel.
        method: full name of the method.
        parse: deserializes a response.
        request: a message, an iterator of messages, or None if the client calls `write`.
        timeout: deadline in seconds.
    """

    def __init__(
        self,
        channel: Channel,
        method: str,
        parse: Callable[[bytes], Message],
        request: Message | AsyncIterator[Message] | Iterator[Message] | None = None,
        *,
        timeout: float | None = None,
    ) -> None:
        assert not channel.is_closed, f"{method} is called on a closed channel"
        self.network = channel.rpc.network
        self._channel = channel
        self._method = method
        self._parse = parse
        self._client = client = channel.loop
        self._server: ProcessLoop | None = None
        self._requests = _Inbox()
        self._responses = _Inbox()
        self._up = _Direction(self, (client.process.name, channel.host), self._on_server_frame)
        self._down = _Direction(self, (channel.host, client.process.name), self._on_client_frame)
        self._handler: asyncio.Task[None] | None = None
        self._sender: asyncio.Task[None] | None = None
        self._deadline: Handle | None = None
        self._is_done = self._is_broken = self._is_timing_out = False
        self._is_push = method.endswith("/Push")
        self._is_lossy = self._is_push or timeout is not None
        channel.calls[self] = channel.rpc.calls[self] = None
        if not client.is_alive:
            return
        client.on_kill[self] = lambda: self._up.send(_Signal.CANCEL, client.sends_at)
        channel.connects_at = min(channel.connects_at, client.time())
        self.time_out_if_silent()
        self._up.send(_Signal.OPEN, client.sends_at)
        if timeout is not None:
            self._deadline = client.call_later(timeout, self._abandon, _EXPIRED)
        if isinstance(request, Message):
            self._send(client, self._up, request)
        elif request is not None:
            request = stream_of(request) if isinstance(request, Iterator) else request
            self._sender = client.create_task(self._send_all(request))

    # -- the network -----------------------------------------------------------------------------

    def passes_packet(self) -> bool:
        """Decides whether a packet arrives now; if it does not, the call breaks."""
        network = self.network
        ends = self._up.ends
        is_lost = network.loses(*ends) if self._is_lossy else network.is_cut(*ends)
        if is_lost or (self._is_push and network.happens(network.push_loss)):
            self.break_off()
        return not self._is_broken

    def time_out_if_silent(self) -> None:
        """If either direction is silent, has each side end the call when its keepalive would."""
        since = self.network.silent_since(*self._up.ends)
        if since == math.inf or self._is_timing_out:
            return
        self._is_timing_out = True
        channel = self._channel
        scheduler = self.network.scheduler
        if channel.connects_at < since:
            fails_at = since + _keepalive_s(channel_options(f"{channel.host}:0", channel.purpose))
            self._is_broken |= fails_at <= scheduler.now
        else:
            fails_at = channel.connects_at + CONNECT_TIMEOUT_S
            self._is_broken = True
        self._client.call_at(fails_at, self._abandon, _RESET)
        scheduler.call_at(since + _keepalive_s(server_options()), self._time_out_at_server)

    def _time_out_at_server(self) -> None:
        if self._server is not None:
            self._server.call_soon(self._on_server_frame, _Signal.CANCEL)
            self._down.send(_RESET, self._server.sends_at)

    def is_to(self, host: str, method: str) -> bool:
        """Returns whether it calls a host's method of this short name."""
        return self._channel.host == host and self._method.endswith(f"/{method}")

    def delay_requests(self, seconds: float) -> None:
        """Stalls the client's direction, behind the frames that are on their way."""
        self._up.delay(seconds)

    def break_off(self) -> None:
        """Breaks the connection; frames in flight are lost."""
        if self._is_broken:
            return
        self._is_broken = True
        network = self.network
        later = self.network.scheduler.call_later
        later(network.detection_s(), self._on_client_frame, _RESET)
        noticed_s = network.detection_s()
        if network.happens(0.5):  # gRPC may end the request stream before it cancels the handler
            later(noticed_s, self._on_server_frame, _Signal.HALF_CLOSE)
        later(noticed_s + 0.001, self._on_server_frame, _Signal.CANCEL)

    def _send(self, loop: ProcessLoop, direction: _Direction, message: Message) -> None:
        _pass_point(loop, message, "before")
        if loop.is_alive:
            is_transfer = isinstance(message, _TRANSFERS) and message.HasField("chunk")
            direction.send(message.SerializeToString(), loop.sends_at, is_transfer=is_transfer)
            _pass_point(loop, message, "after")

    async def _transmit(self, loop: ProcessLoop, direction: _Direction, message: Message) -> None:
        """Sends a message of a stream, once the link has had the time for its tensors."""
        if chunk := getattr(message, "chunk", None):
            await self.network.transmit(*direction.ends, len(chunk.data))
        self._send(loop, direction, message)

    # -- the client ------------------------------------------------------------------------------

    def __await__(self) -> Generator[Any, None, Message]:
        """Waits for the single response."""
        return self._only_response().__await__()

    def __aiter__(self) -> Self:
        """Iterates over the responses."""
        return self

    async def __anext__(self) -> Message:
        """Returns the next response."""
        response = await self.read()
        if response is None:
            raise StopAsyncIteration
        return response

    async def wait_for_connection(self) -> None:
        """Returns at once, because handshakes are not simulated."""

    async def read(self) -> Message | None:
        """Returns the next response, or None after the last.

        Raises:
            AioRpcError: the call failed.
            CancelledError: the call was cancelled on this side.
        """
        try:
            frame = await self._responses.get(self._client)
        except asyncio.CancelledError:
            self.cancel()
            raise
        if isinstance(frame, bytes):
            return self._parse(frame)
        assert isinstance(frame, _Status), "a status ends every call"
        if frame is _CANCELLED:
            raise asyncio.CancelledError
        if frame.code is not grpc.StatusCode.OK:
            metadata = grpc.aio.Metadata(*frame.metadata)
            raise grpc.aio.AioRpcError(frame.code, grpc.aio.Metadata(), metadata, frame.details)
        return None

    async def write(self, request: Message) -> None:
        """Sends a request.

        Raises:
            InvalidStateError: the call has ended.
        """
        if self._is_done:
            raise asyncio.InvalidStateError("RPC already finished.")
        await self._transmit(self._client, self._up, request)

    def cancel(self) -> None:
        """Abandons the call. The server may still execute it, even much later."""
        if not self._is_done:
            self._responses.frames.clear()
            self._abandon(_CANCELLED)
            if self._sender is not None:
                self._sender.cancel()

    async def _only_response(self) -> Message:
        response = await self.read()
        assert response is not None, f"{self._method} ended without a response"
        return response

    async def _send_all(self, requests: AsyncIterator[Message]) -> None:
        async for request in requests:
            if self._is_done:
                return  # like gRPC, this takes one more request from a call that has ended
            await self._transmit(self._client, self._up, request)
        if self._client.is_alive:
            self._up.send(_Signal.HALF_CLOSE, self._client.sends_at)

    def _abandon(self, status: _Status) -> None:
        if self._client.is_alive:
            self._up.send(_Signal.CANCEL, self._client.sends_at)
        self._on_client_frame(status)

    def _on_client_frame(self, frame: _Frame) -> None:
        if self._is_done:
            return
        self._responses.put(frame)
        if isinstance(frame, _Status):
            self._is_done = True
            del self._channel.calls[self]
            self._channel.rpc.calls.pop(self, None)
            self._client.on_kill.pop(self, None)
            if self._deadline is not None:
                self._deadline.cancel()

    # -- the server ------------------------------------------------------------------------------

    def _on_server_frame(self, frame: _Frame) -> None:
        if frame is _Signal.OPEN:
            self._accept()
        elif frame is _Signal.CANCEL:
            self._channel.rpc.calls.pop(self, None)
            if self._server is not None and self._handler is not None:
                self._server.call_soon(self._handler.cancel)
        else:
            self._requests.put(frame)

    def _accept(self) -> None:
        server = self._channel.rpc.servers.get(self._channel.host)
        if server is None or not server.loop.is_alive:
            self._down.send(_RESET, self.network.scheduler.now)
            return
        self._server = loop = server.loop
        loop.on_kill[self] = lambda: self._down.send(_RESET, loop.sends_at)
        self._handler = loop.create_task(self._serve(loop, server.handlers[self._method]))

    async def _serve(self, loop: ProcessLoop, handler: Any) -> None:
        CALLER.set(self._client)
        context = MemoryContext()
        requests = _Requests(loop, self._requests, handler.request_deserializer)
        method = (
            handler.unary_unary
            or handler.unary_stream
            or handler.stream_unary
            or handler.stream_stream
        )
        try:
            request = requests if handler.request_streaming else await anext(requests, None)
            if request is None:
                return  # the caller died before its request left
            if handler.response_streaming:
                async for response in method(request, context):
                    await self._transmit(loop, self._down, response)
            else:
                self._send(loop, self._down, await method(request, context))
        except Exception as error:
            if context.code() is grpc.StatusCode.OK and loop.is_alive:  # it did not abort
                loop.scheduler.fail(error)
        finally:
            loop.on_kill.pop(self, None)
        if loop.is_alive:
            status = _Status(context.code(), context.details(), context.trailing_metadata())
            self._down.send(status, loop.sends_at)


class _Requests:
    """The request iterator that a handler reads."""

    def __init__(self, loop: ProcessLoop, inbox: _Inbox, parse: Callable[[bytes], Message]) -> None:
        self._loop = loop
        self._inbox = inbox
        self._parse = parse

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        frame = await self._inbox.get(self._loop)
        if not isinstance(frame, bytes):
            raise StopAsyncIteration
        request = self._parse(frame)
        _pass_point(self._loop, request, "received")
        return request


async def stream_of[M: Message](messages: Iterable[M]) -> AsyncIterator[M]:
    """Yields messages asynchronously."""
    for message in messages:
        yield message


def _keepalive_s(options: Options) -> float:
    """Returns how long the end of a connection with these options takes at most to miss a ping."""
    values: dict[str, Any] = dict(options)
    return float(values["grpc.keepalive_time_ms"] + values["grpc.http2.ping_timeout_ms"]) / 1000


def _pass_point(loop: ProcessLoop, message: Message, moment: str) -> None:
    """Passes a fault point such as ``JoinResponse:after`` or ``ReplicateRequest.ack:before``."""
    if loop.process.on_point is not None:
        descriptor = message.DESCRIPTOR
        kind = f".{message.WhichOneof('kind')}" if "kind" in descriptor.oneofs_by_name else ""
        loop.point(f"{descriptor.name}{kind}:{moment}")
