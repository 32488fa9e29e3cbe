"""Limits on open streams, message rates and outgoing bytes."""

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import Message

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import Options
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.security.identity import Role
from synchronizer_server.rpc.refusals import Refusals

MAX_SILENT: Final = 64
"""Base limit on streams that have not sent their first message."""

SILENT_PER_LEARNER: Final = 3 + MAX_CONNECTIONS
"""Added to `MAX_SILENT` per learner, because all learners open pushes and stripes at once."""

HELLO_S: Final = 10.0
"""Time allowed for a stream's first message, seconds."""

MAX_PER_PEER: Final = 16
"""Limit on one peer's streams of one kind.

Except for pushes, a peer needs more than one only until a broken connection is detected.
"""

MAX_OBSERVERS: Final = 64
"""Limit on the watches of all observers together."""

MAX_STRIPES: Final = 64
"""Limit on one learner's stripes, of pushes and watches together."""

OWN_STREAMS: Final = 16
STREAMS_PER_RANK: Final = 4
"""An island needs `OWN_STREAMS` for rank 0, and two pushes and two fetches for each rank."""

_ISLAND_ROLES: Final = frozenset({Role.LEARNER, Role.SYNCHRONIZER})
"""An island's ranks share one identity, and a leader passes their parts on to hidden shards."""

BURST_S: Final = 10.0
"""An idle peer may send this many seconds' worth of messages in one burst."""

_MAX_REMEMBERED: Final = 4096
_MAX_BACKLOG: Final = 100_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerBounds:
    """The limits of one peer; see the settings of the same names.

    Attributes:
        max_peer_streams: calls and streams of one peer that are open at once.
        max_island_streams: the same for a peer that may carry the streams of an island's ranks.
        peer_message_rate: messages of one peer that are read per second.
        stream_timeout_s: how long a peer may leave a response unread, or take to send the request
            of a unary call, seconds.
    """

    max_peer_streams: int = 64
    max_island_streams: int = OWN_STREAMS + STREAMS_PER_RANK * 128
    peer_message_rate: float = 1000.0
    stream_timeout_s: float = 120.0


def backlog_options(num_learners: int, overlap: int) -> Options:
    """Returns gRPC options that size the backlog of calls waiting for the event loop.

    By default gRPC cancels calls at random beyond 1,000, and all beyond 3,000. All learners push at
    once, so the pushes of every round in flight are added to both limits.
    """
    pushes = min(num_learners * overlap, _MAX_BACKLOG)
    return [
        ("grpc.server.max_pending_requests", 1000 + pushes),
        ("grpc.server.max_pending_requests_hard_limit", 3000 + pushes),
    ]


@contextmanager
def counted[K](counter: Counter[K], key: K, number: int = 1) -> Iterator[None]:
    """Adds to a counter for the duration of the block. A key that reaches zero is removed."""
    counter[key] += number
    try:
        yield
    finally:
        counter[key] -= number
        if not counter[key]:
            del counter[key]


@asynccontextmanager
async def time_limit(
    limit_s: float, why: str, reason: Reason = Reason.NO_PROGRESS
) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, but raises a DilocoError."""
    try:
        async with asyncio.timeout(limit_s) as limit:
            yield limit
    except TimeoutError:
        raise DilocoError(reason, why) from None


class StreamLimits:
    """Counts the open streams of one synchronizer process.

    Args:
        num_learners: returns the number of learners that are connected or expected.
    """

    def __init__(self, refusals: Refusals, num_learners: Callable[[], int] = lambda: 0) -> None:
        self._refusals = refusals
        self._silent: OrderedDict[int, asyncio.Timeout] = OrderedDict()
        self._serial = 0
        self._open: Counter[tuple[str, str]] = Counter()
        self.num_learners = num_learners

    async def first[T](self, kind: str, requests: AsyncIterator[T]) -> T | None:
        """Reads a stream's first message, or returns None if it ends without one.

        If too many streams are silent, the oldest is closed. Real clients send at once, so a flood
        of silent streams cannot lock them out.

        Raises:
            DilocoError: TOO_MANY_STREAMS, or NO_PROGRESS if no message arrives in time.
        """
        self._serial += 1
        key = self._serial
        try:
            async with asyncio.timeout(HELLO_S) as limit:
                self._silent[key] = limit
                self._close_oldest_if_crowded()
                return await anext(aiter(requests), None)
        except TimeoutError:
            was_oldest = key not in self._silent
        finally:
            self._silent.pop(key, None)
        if was_oldest:
            error = DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{len(self._silent)} open streams have sent no message, and this one is the "
                "oldest; send the first message at once",
            )
        else:
            error = DilocoError(
                Reason.NO_PROGRESS, f"no message arrived within {HELLO_S:g} s of opening the stream"
            )
        raise self._refusals.refused(kind.capitalize(), error, "an unidentified peer")

    async def opening[M: Message](
        self, kind: str, requests: AsyncIterator[M], name: str, field: str = "hello"
    ) -> M:
        """Like `first`, but raises MALFORMED unless the stream ``name`` begins with a ``field``."""
        first = await self.first(kind, requests)
        if first is None or first.WhichOneof("kind") != field:
            raise malformed(f"{name} does not begin with a {field}")
        return first

    def _close_oldest_if_crowded(self) -> None:
        excess = len(self._silent) - MAX_SILENT
        if excess > 0 and excess > SILENT_PER_LEARNER * self.num_learners():
            _, limit = self._silent.popitem(last=False)
            if not limit.expired():
                limit.reschedule(asyncio.get_running_loop().time())

    def hold(self, kind: str, peer: str, most: int = MAX_PER_PEER) -> AbstractContextManager[None]:
        """Counts a stream while it is open.

        Args:
            kind: kind of stream, as named in messages.
            peer: the peer; empty for observers.
            most: limit on the peer's open streams of that kind.

        Raises:
            DilocoError: TOO_MANY_STREAMS.
        """
        key = (kind, peer)
        if self._open[key] >= most:
            error = DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{most} {kind} streams of {peer or 'observers'} are open, which is the limit; "
                "close some, or wait until broken ones are detected",
            )
            raise self._refusals.refused(kind.capitalize(), error, peer or "observers")
        return counted(self._open, key)


class Throttle:
    """A token bucket that allows a burst and then a steady rate of messages.

    No message is dropped. Excess messages are read later, and flow control slows the sender.

    Args:
        per_s: messages per second.
        clock: seconds.
    """

    def __init__(self, per_s: float, clock: Callable[[], float]) -> None:
        self._per_s = per_s
        self._most = per_s * BURST_S
        self._clock = clock
        self._at = clock()
        self._left = self._most

    @property
    def is_full(self) -> bool:
        """Whether the bucket is full, and so equal to a new one."""
        return self._refilled(self._clock()) >= self._most

    def delay_s(self, weight: float = 1.0) -> float:
        """Charges a message, and returns the seconds to wait before reading the next.

        Args:
            weight: how many messages it counts as. A negative one returns an earlier charge.
        """
        now = self._clock()
        self._left = self._refilled(now) - weight
        self._at = now
        return 0.0 if self._left >= 0.0 else math.ceil(-self._left) / self._per_s

    def _refilled(self, now: float) -> float:
        return min(self._left + (now - self._at) * self._per_s, self._most)


class PeerLimits:
    """Tracks each authenticated peer's open streams and message rate over all its connections.

    Args:
        clock: seconds.
    """

    def __init__(self, bounds: PeerBounds, clock: Callable[[], float]) -> None:
        self.bounds = bounds
        self._clock = clock
        self._open: Counter[str] = Counter()
        self._throttles: dict[str, Throttle] = {}

    def new_throttle(self) -> Throttle:
        """Returns a fresh throttle. Each anonymous stream gets its own."""
        return Throttle(self.bounds.peer_message_rate, self._clock)

    def enter(self, peer: str, role: Role) -> Throttle:
        """Counts a call or stream that a peer opens, and returns the peer's throttle.

        Raises:
            DilocoError: TOO_MANY_STREAMS.
        """
        bounds = self.bounds
        most = bounds.max_island_streams if role in _ISLAND_ROLES else bounds.max_peer_streams
        if self._open[peer] >= most:
            raise DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{most} calls and streams of {peer} are open, which is the limit per peer "
                "(max_peer_streams); wait until some end",
            )
        self._open[peer] += 1
        if peer not in self._throttles:
            self._forget_idle_peers()
            self._throttles[peer] = self.new_throttle()
        return self._throttles[peer]

    def leave(self, peer: str) -> None:
        """Stops counting a call or stream that has ended."""
        self._open[peer] -= 1
        if not self._open[peer]:
            del self._open[peer]

    def _forget_idle_peers(self) -> None:
        if len(self._throttles) >= _MAX_REMEMBERED:
            self._throttles = {
                peer: throttle
                for peer, throttle in self._throttles.items()
                if peer in self._open or not throttle.is_full
            }


class Outflow:
    """Bounds the bytes of updates being sent to each watcher.

    A superseded update stays in memory while it is being sent, so a slow watcher with many streams
    could pin many of them. A watcher's streams wait for one another, never for other watchers.
    """

    def __init__(self) -> None:
        self._num_bytes: Counter[str] = Counter()
        self._freed = asyncio.Event()

    async def room(self, peer: str, most: int) -> None:
        """Waits until fewer than ``most`` bytes are in flight to a watcher."""
        while self._num_bytes[peer] >= most:
            await self._freed.wait()

    @contextmanager
    def sending(self, peer: str, num_bytes: int) -> Iterator[None]:
        """Counts bytes while they are sent. A single update may exceed the bound."""
        try:
            with counted(self._num_bytes, peer, num_bytes):
                yield
        finally:
            self._freed.set()
            self._freed.clear()
