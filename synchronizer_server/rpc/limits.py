"""Bounds on what strangers and hostile peers may hold open, and how fast anybody may talk."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import Options
from synchronizer_server.rpc.refusals import Refusals

T = TypeVar("T")
K = TypeVar("K")

MAX_SILENT: Final = 64
"""Streams that have not said yet who they are; more where learners are here, see below."""

SILENT_PER_LEARNER: Final = 4
"""As many more for each of them: all are asked at once, and open their pushes at once."""

HELLO_S: Final = 10.0
"""How long they may take to say it, seconds."""

MAX_PER_PEER: Final = 16
"""Streams of one kind that one learner or observer has open; more than one only while an earlier
connection of it is not yet known to be dead, or for pushes."""

MAX_OBSERVERS: Final = 64
"""Watches of all observers together."""

BURST_S: Final = 10.0
"""A peer that was quiet may say at once what it may say in so many seconds."""

_MOST_REMEMBERED: Final = 4096
_MOST_BACKLOG: Final = 100_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerBounds:
    """What one peer may do; see the settings of the same names.

    Attributes:
        max_peer_streams: calls and streams of one peer that are open at once.
        peer_message_rate: messages of one peer that are read per second.
        stream_timeout_s: how long a peer may leave a message unread that is sent to it, or take
            for the only message of a call, seconds.
    """

    max_peer_streams: int = 64
    peer_message_rate: float = 1000.0
    stream_timeout_s: float = 120.0


def backlog_options(num_learners: int, overlap: int) -> Options:
    """Room in gRPC for calls that the event loop has not taken yet.

    Beyond 1,000 of them gRPC cancels calls at random, beyond 3,000 all. The pushes of all rounds in
    flight come on top of that, since all learners are asked at once.
    """
    pushes = min(num_learners * overlap, _MOST_BACKLOG)
    return [
        ("grpc.server.max_pending_requests", 1000 + pushes),
        ("grpc.server.max_pending_requests_hard_limit", 3000 + pushes),
    ]


@contextmanager
def counted(counter: Counter[K], key: K, number: int = 1) -> Iterator[None]:
    """Counts something while it lasts; a key that has none left is not kept."""
    counter[key] += number
    try:
        yield
    finally:
        counter[key] -= number
        if not counter[key]:
            del counter[key]


class StreamLimits:
    """Counts the open streams of one synchronizer process.

    Args:
        refusals: hears of what is refused here.

    Attributes:
        num_learners: counts the learners that are here, or about to be.
    """

    def __init__(self, refusals: Refusals) -> None:
        self._refusals = refusals
        self._silent: OrderedDict[int, asyncio.Future[None]] = OrderedDict()
        self._serial = 0
        self._open: Counter[tuple[str, str]] = Counter()
        self.num_learners: Callable[[], int] = lambda: 0

    @property
    def num_silent(self) -> int:
        """Streams that have not said yet who they are."""
        return len(self._silent)

    async def first(self, kind: str, requests: AsyncIterator[T]) -> T | None:
        """Reads the first message of a stream of some kind; None where it ends without one.

        Where too many streams are silent the one that has been so for longest is given up: whoever
        has something to say says it at once, and a thousand silent streams keep nobody out.

        Raises:
            DilocoError: TOO_MANY_STREAMS, or NO_PROGRESS where nothing came in time.
        """
        self._serial += 1
        key = self._serial
        given_up: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._silent[key] = given_up
        if self._are_too_many():
            self._silent.popitem(last=False)[1].set_result(None)
        reading = asyncio.ensure_future(_next(requests))
        try:
            waiting: list[asyncio.Future[Any]] = [reading, given_up]
            await asyncio.wait(waiting, timeout=HELLO_S, return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                return reading.result()
        finally:
            reading.cancel()
            self._silent.pop(key, None)
        if given_up.done():
            error = DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{len(self._silent)} streams are open that say nothing; this one was silent for "
                "longest: say hello at once",
            )
        else:
            error = DilocoError(
                Reason.NO_PROGRESS, f"nothing was said within {HELLO_S:g} s of opening the stream"
            )
        self._refusals.refused(kind.capitalize(), error, "who has not said who it is")
        raise error

    def _are_too_many(self) -> bool:
        num_silent = len(self._silent)
        if num_silent <= MAX_SILENT:
            return False
        return num_silent > MAX_SILENT + SILENT_PER_LEARNER * self.num_learners()

    @contextmanager
    def hold(self, kind: str, who: str, most: int = MAX_PER_PEER) -> Iterator[None]:
        """Counts a stream while it is open.

        Args:
            kind: word for the stream.
            who: its peer.
            most: streams of that kind that it may have open.

        Raises:
            DilocoError: TOO_MANY_STREAMS.
        """
        key = (kind, who)
        if self._open[key] >= most:
            error = DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{most} {kind} streams of {who or 'observers'} are open, as many as there may be; "
                "close some, or wait until the broken ones are noticed",
            )
            self._refusals.refused(kind.capitalize(), error, who or "observers")
            raise error
        with counted(self._open, key):
            yield


async def _next(requests: AsyncIterator[T]) -> T | None:
    return await anext(aiter(requests), None)


class Throttle:
    """How fast somebody may talk: a burst at once, then so many messages per second.

    Nothing is lost: what comes faster is read later, and the sender's own flow control holds it.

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
    def is_rested(self) -> bool:
        """Whether a whole burst is left: it holds nothing that a new one would not."""
        return self._refilled(self._clock()) >= self._most

    def delay_s(self, weight: float = 1.0) -> float:
        """Takes a message; returns how long to wait before the next is read, seconds.

        Args:
            weight: how many messages it counts as.
        """
        now = self._clock()
        self._left = self._refilled(now) - weight
        self._at = now
        return 0.0 if self._left >= 0.0 else math.ceil(-self._left) / self._per_s

    def _refilled(self, now: float) -> float:
        return min(self._left + (now - self._at) * self._per_s, self._most)


class PeerLimits:
    """What every peer that is known by name has open, and how fast it talks, over all connections.

    Args:
        bounds: what one peer may do.
        clock: seconds.
    """

    def __init__(self, bounds: PeerBounds, clock: Callable[[], float]) -> None:
        self.bounds = bounds
        self._clock = clock
        self._open: Counter[str] = Counter()
        self._throttles: dict[str, Throttle] = {}

    def new_throttle(self) -> Throttle:
        """The throttle of a stream whose peer nobody knows."""
        return Throttle(self.bounds.peer_message_rate, self._clock)

    def num_open(self, who: str) -> int:
        """Calls and streams that a peer has open."""
        return self._open[who]

    def enter(self, who: str) -> Throttle:
        """Counts a call or stream that a peer opens; returns what holds its messages back.

        Raises:
            DilocoError: TOO_MANY_STREAMS.
        """
        most = self.bounds.max_peer_streams
        if self._open[who] >= most:
            raise DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{most} calls and streams of {who} are open, as many as one peer may have "
                "(max_peer_streams); wait until some are over",
            )
        self._open[who] += 1
        if who not in self._throttles:
            self._forget_the_rested()
            self._throttles[who] = self.new_throttle()
        return self._throttles[who]

    def leave(self, who: str) -> None:
        """A call or stream of a peer is over."""
        self._open[who] -= 1
        if not self._open[who]:
            del self._open[who]

    def _forget_the_rested(self) -> None:
        if len(self._throttles) >= _MOST_REMEMBERED:
            self._throttles = {
                who: throttle
                for who, throttle in self._throttles.items()
                if who in self._open or not throttle.is_rested
            }


class Outflow:
    """Bytes of updates on their way, by watcher: who reads slowly keeps no end of old ones alive.

    An update that was replaced stays in memory while somebody is being sent it. One watcher may
    have many streams, and would hold as many; here they wait for one another, and for nobody else.
    """

    def __init__(self) -> None:
        self._num_bytes: Counter[str] = Counter()
        self._freed = asyncio.Event()

    async def room(self, who: str, most: int) -> None:
        """Waits until less than ``most`` bytes are on their way to a watcher."""
        while self._num_bytes[who] >= most:
            await self._freed.wait()

    @contextmanager
    def sending(self, who: str, num_bytes: int) -> Iterator[None]:
        """Counts bytes while they are sent; one update goes whatever its size."""
        try:
            with counted(self._num_bytes, who, num_bytes):
                yield
        finally:
            self._freed.set()
            self._freed = asyncio.Event()
