"""The synchronizer's end of the control streams to its shards and relays."""

import asyncio
import itertools
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final

import grpc.aio
import numpy as np

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.compat.wire import refuse_older_server
from decoupled_diloco.errors import DilocoError, Reason, reason_of
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.rpc.raw_chunks import with_raw_chunks
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import shard_pb2_grpc, synchronizer_pb2_grpc, types_pb2
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.slowness import Slowdown
from synchronizer_server.merge.samples import decode_sample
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


@dataclass(slots=True, eq=False)
class RangedPush:
    """A push whose ranges are expected elsewhere. Once it is not needed, `forget` or `release` it.

    Attributes:
        ranges: the ranges of its fragment.
        links: by shard, the process that receives its range.
        on_progress: called with the bytes that have arrived of all ranges together.
        numbers: by shard, the number of the command that announced its range.
        results: by shard, the result of that command.
        staged_bytes: by shard, the bytes that have arrived.
        squares: the squares of the whole push, once it is validated.
        sample: its sampled elements likewise.
    """

    key: PushKey
    ranges: Sequence[Range]
    links: Sequence[Commands]
    on_progress: Callable[[int], None] = lambda _: None
    numbers: dict[int, int] = field(default_factory=dict)
    results: dict[int, Result] = field(default_factory=dict)
    staged_bytes: dict[int, int] = field(default_factory=dict)
    squares: bytes = b""
    sample: Floats | None = None
    _codec: str = ""

    def name(self, shard: int) -> pb.ExpectRange:
        """Returns the name of one range."""
        return pb.ExpectRange(
            learner_id=self.key.learner_id,
            incarnation=incarnation_to(self.key.incarnation),
            global_step=self.key.global_step,
            fragment=self.key.fragment,
            shard=shard,
        )

    def ask(self, shard: int, request: pb.ControlRequest) -> None:
        """Sends the command that introduces one range."""
        self.results[shard] = self.links[shard].ask(request)
        self.numbers[shard] = request.number

    def expect(self, encodings: Sequence[types_pb2.Encoding]) -> None:
        """Announces the payload of each range."""
        self._codec = encodings[0].codec
        for (shard, *_), encoding in zip(self.ranges, encodings, strict=True):
            order = self.name(shard)
            order.encoding.CopyFrom(encoding)
            self.ask(shard, pb.ControlRequest(expect=order))
            self.links[shard].on_staged[self.numbers[shard]] = partial(self._progressed, shard)
            whole = {shard: encoding.payload_bytes}
            self.results[shard].add_done_callback(
                partial(lambda x, _: self.staged_bytes.update(x), whole)
            )

    def _progressed(self, shard: int, num_bytes: int) -> None:
        self.staged_bytes[shard] = num_bytes
        self.on_progress(sum(self.staged_bytes.values()))

    async def responses(self) -> list[pb.ControlResponse]:
        """Waits for the result of each range. Raises the first failure as a DilocoError."""
        if (shard := await first_failure(self.results)) is not None:
            checked(self.results[shard].result())
        return [x.result() for x in self.results.values()]

    async def validate(self) -> None:
        """Waits until all ranges are there and valid, and sets ``squares`` and ``sample``."""
        responses = await self.responses()
        self.squares = b"".join(x.squares.values for x in responses)
        layout = get_codec(self._codec).format
        size = self.ranges[-1].stop
        samples = [
            decode_sample(x.sample, layout, part.start, part.num_elements, size)
            for x, part in zip(responses, self.ranges, strict=True)
        ]
        known = [x for x in samples if x is not None]
        self.sample = np.concatenate(known) if len(known) == len(samples) else None

    def forget(self) -> None:
        """Frees the ranges, unless they have been released."""
        for shard, number in self.release().items():
            self.links[shard].send(pb.ControlRequest(forget=number))

    def release(self) -> dict[int, int]:
        """Returns ``numbers`` once, for a command that consumes the ranges."""
        numbers = self.numbers
        self.numbers = {}
        for shard, number in numbers.items():
            self.links[shard].on_staged.pop(number, None)
        return numbers


async def first_failure(results: Mapping[int, Result]) -> int | None:
    """Waits for a result of each shard, but returns at once with the first shard that fails."""
    while True:
        if failed := [shard for shard, x in results.items() if x.done() and x.result().reason]:
            return failed[0]
        if not (waiting := [x for x in results.values() if not x.done()]):
            return None
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)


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
