"""The synchronizer's end of the control stream to one shard."""

import asyncio
import itertools
from collections.abc import AsyncGenerator, AsyncIterable, Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final

import grpc.aio

from decoupled_diloco.compat.wire import refuse_older_server
from decoupled_diloco.errors import DilocoError, Reason, reason_of
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.rpc.raw_chunks import with_raw_chunks
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import shard_pb2_grpc, synchronizer_pb2_grpc
from synchronizer_server.core.slowness import Slowdown
from synchronizer_server.shards.session import BEATS_PER_TIMEOUT

Result = asyncio.Future[pb.ControlResponse]
"""The result of a command. A failure is a response with a reason, so it may go unread."""

_CONNECT_S: Final = 30.0
"""Limit for connecting, which in effect bounds the DNS look-up. gRPC ends the TCP and TLS
handshakes sooner, after `CONNECT_TIMEOUT_S`. Each attempt starts afresh, so a limit as short as the
shard's timeout would never let a slow handshake finish."""


@dataclass(slots=True)
class ShardView:
    """What a synchronizer knows about one of its shards, across connections.

    Attributes:
        address: where the synchronizer reaches it.
        is_connected: whether it answered the latest hello and has not been lost since.
        error: its latest failure, until it is reachable again or all shards serve.
        info: its latest report.
        num_parameters: the elements in its ranges; 0 until the layout is known.
        num_rounds: rounds that it has logged.
        num_relayed: ranges of pushes that reached it through this synchronizer.
        damage: the damaged file that it last reported; empty if its files are intact.
        on_damage: called with ``damage`` when that changes.
        busy_s: the seconds for which its threads have worked, as it last reported.
        slowdown: how much it slows the rounds; None if it does not.
        stalled_s: how long it has owed a result, seconds; 0 unless that is far too long.
    """

    number: int
    address: str
    is_connected: bool = False
    error: DilocoError | None = None
    info: pb.ShardInfo = field(default_factory=pb.ShardInfo)
    num_parameters: int = 0
    num_rounds: int = 0
    num_relayed: int = 0
    damage: str = ""
    on_damage: Callable[[str], None] = lambda _: None
    busy_s: float = 0.0
    slowdown: Slowdown | None = None
    stalled_s: float = 0.0

    def blame(self, error: DilocoError) -> DilocoError:
        """Records a failure, and returns it with the name of the shard."""
        self.error = error
        message = f"shard {self.number} at {self.address}: {error.message}"
        return DilocoError(error.reason, message, shard=self.number)


async def listen[T](messages: AsyncIterable[T], limit_s: float, take: Callable[[T], None]) -> None:
    """Passes on messages until they end. Raises TimeoutError after a silence of ``limit_s``.

    Any time that this process was stalled does not count. After such a stall, a shard's heartbeats
    are waiting unread, and the shard is not to blame.
    """
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + limit_s
    timer: asyncio.TimerHandle

    def schedule() -> asyncio.TimerHandle:
        due = min(loop.time() + limit_s / BEATS_PER_TIMEOUT, ends_at)
        return loop.call_at(due, check, due)

    def check(due: float) -> None:
        nonlocal ends_at, timer
        if due >= ends_at:
            deadline.reschedule(loop.time())
        else:
            ends_at = loop.time() + min(ends_at - due, limit_s)
            timer = schedule()

    async with asyncio.timeout(None) as deadline:
        timer = schedule()
        try:
            async for message in messages:
                take(message)
                ends_at = loop.time() + limit_s
        finally:
            timer.cancel()


class Commands:
    """Queues commands to a shard or a relay in order, and matches their results.

    Attributes:
        on_staged: by the number of an expected range, a callback for the bytes that have arrived.
    """

    def __init__(self) -> None:
        self.on_staged: dict[int, Callable[[int], None]] = {}
        self._outbox: asyncio.Queue[pb.ControlRequest] = asyncio.Queue()
        self._numbers = itertools.count(1)
        self._results: dict[int, Result] = {}
        self._closed: pb.ControlResponse | None = None

    def check(self) -> None:
        """Raises DilocoError UNAVAILABLE if the link is closed."""
        if self._closed is not None:
            checked(self._closed)

    def send(self, request: pb.ControlRequest) -> None:
        """Queues a command that has no result."""
        if self._closed is None:
            self._outbox.put_nowait(request)

    def ask(self, request: pb.ControlRequest) -> Result:
        """Numbers and queues a command."""
        request.number = next(self._numbers)
        result = Result()
        if self._closed is None:
            self._results[request.number] = result
            self.send(request)
        else:
            result.set_result(self._closed)
        return result

    async def requests(self, beat_s: float) -> AsyncGenerator[pb.ControlRequest]:
        """Yields the commands, and a heartbeat after ``beat_s`` seconds without one."""
        while self._closed is None:
            try:
                async with asyncio.timeout(beat_s):
                    request = await self._outbox.get()
            except TimeoutError:
                request = pb.ControlRequest()
            yield request

    def take(self, response: pb.ControlResponse) -> bool:
        """Handles a message from the other end. Returns whether it is the result of a command."""
        for number, num_bytes in sorted(response.staged_bytes.items()):
            if number in self.on_staged:
                self.on_staged[number](num_bytes)
        if response.number in self._results:
            _resolve(self._results.pop(response.number), response)
        return response.number > 0

    def close(self, why: str) -> None:
        """Fails the commands that have no result yet, and all later ones."""
        self._closed = self._closed or pb.ControlResponse(reason=Reason.UNAVAILABLE, message=why)
        while self._results:
            _resolve(self._results.popitem()[1], self._closed)


class ShardLink(Commands):
    """The connections to one shard.

    Args:
        view: the shard.
        dial: opens a channel to it, for a purpose.
        timeout_s: silence after which it counts as lost, once it is connected.
    """

    def __init__(
        self, view: ShardView, dial: Callable[[str, str], grpc.aio.Channel], timeout_s: float
    ) -> None:
        super().__init__()
        self.view = view
        self._dial = dial
        self._timeout_s = timeout_s
        self._channels = [dial(view.address, "shard")]

    @cached_property
    def _bulk(self) -> grpc.aio.Channel:
        """A second connection, so that payloads never delay commands and heartbeats."""
        self._channels.append(self._dial(self.view.address, "shard-bulk"))
        return with_raw_chunks(self._channels[-1])

    @property
    def files(self) -> shard_pb2_grpc.ShardServiceAsyncStub:
        """The stub for reading and writing states."""
        self.check()
        return shard_pb2_grpc.ShardServiceStub(self._bulk)

    @property
    def payloads(self) -> synchronizer_pb2_grpc.SynchronizerServiceAsyncStub:
        """The stub for relaying pushes and updates."""
        self.check()
        return synchronizer_pb2_grpc.SynchronizerServiceStub(self._bulk)

    async def check_release(self) -> None:
        """Raises DilocoError PROTOCOL_MISMATCH if the shard is too old. Call it after the hello."""
        if not self.view.info.protocol_version:
            try:
                await refuse_older_server(self._channels[0], "it")
            except DilocoError as error:
                raise self.view.blame(error) from None

    async def run(self, on_message: Callable[[pb.ControlResponse], None]) -> DilocoError:
        """Serves the stream, and returns why it ended. ``on_message`` gets all but results."""
        requests = self.requests(self._timeout_s / BEATS_PER_TIMEOUT)
        call = shard_pb2_grpc.ShardServiceStub(self._channels[0]).Control(requests)
        responses = aiter(call)
        limit_s = _CONNECT_S
        try:
            async with asyncio.timeout(limit_s):
                await call.wait_for_connection()
            limit_s = self._timeout_s
            await listen(responses, limit_s, partial(self._take, on_message=on_message))
            return DilocoError(Reason.UNAVAILABLE, "it ended the control stream")
        except TimeoutError:
            return DilocoError(Reason.UNAVAILABLE, f"no answer for {limit_s:g} s")
        except grpc.aio.AioRpcError as error:
            return error_from_rpc(error)
        finally:
            call.cancel()

    async def close_channels(self) -> None:
        """Closes the connections, which ends every call on them."""
        while self._channels:
            await self._channels.pop().close()

    def _take(
        self, response: pb.ControlResponse, on_message: Callable[[pb.ControlResponse], None]
    ) -> None:
        self.view.busy_s = response.busy_seconds
        if response.HasField("info"):
            view = self.view
            if not view.is_connected and view.error is not None and view.error.entry.retry:
                view.error = None  # it is back, even if another shard is still missing
            view.info = response.info
            view.is_connected = True
            if not response.number and response.message != view.damage:
                view.damage = response.message
                view.on_damage(view.damage)
        if not self.take(response):
            on_message(response)


def checked(response: pb.ControlResponse) -> pb.ControlResponse:
    """Returns the result of a command, or raises its failure as a DilocoError."""
    if response.reason:
        raise error_in(response)
    return response


def error_in(response: pb.ControlResponse) -> DilocoError:
    """Returns the failure of a command."""
    return DilocoError(reason_of(response.reason), response.message)


def _resolve(result: Result, response: pb.ControlResponse) -> None:
    if not result.done():  # else its reader was cancelled
        result.set_result(response)
