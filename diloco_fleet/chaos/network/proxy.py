"""A TCP proxy between real processes: links that are cut, held, delayed, paced and healed.

::

    with Proxies() as proxies:
        link = proxies.link("learner-0", target="127.0.0.1:50051")
        ...                       # the learner is given link.address
        link.delay(0.05)          # 50 ms each way
        link.cut(CutKind.BLACKHOLE)   # silence: nothing arrives, no connection breaks
        link.heal()               # what was held arrives; nothing is lost

All links of a `Proxies` share one thread with its own event loop, so the controlling code may
block. A proxy cannot drop single packets, so a black hole still acknowledges the bytes that fit
into the proxy's and the kernel's buffers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Self, TypeVar

import psutil

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.rpc.channel import Address, parse_address

T = TypeVar("T")

_HOST: Final = "127.0.0.1"
_BACKLOG: Final = 128
_RESET: Final = struct.pack("ii", 1, 0)
_CALL_S: Final = 30.0

CHUNK_BYTES: Final = 64 << 10
"""Maximum number of bytes read at once."""

_SLICE_S: Final = 0.02
_SLICE_BYTES: Final = 512

BUFFER_BYTES: Final = 4 << 20
"""Maximum bytes in flight per connection and direction. Beyond that, the sender blocks.

With a delay, a connection therefore carries at most this much per delay.
"""

# One direction of a link: bytes that are delayed, paced or held, and never lost or reordered.


@dataclass(slots=True)
class Direction:
    """The delay, rate and hold that apply to one direction of a link.

    Attributes:
        delay_s: time from a byte's arrival to its departure.
        bytes_per_s: shared rate of all connections; None for no limit.
        held: whether all bytes are held back until the link is healed.
        num_bytes: bytes delivered so far.
        changed: set, and replaced, whenever the above changes.
    """

    delay_s: float = 0.0
    bytes_per_s: float | None = None
    held: bool = False
    num_bytes: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    _free_at: float = 0.0

    def set(self, **changes: float | None) -> None:
        """Changes the delay, rate or hold, including for bytes in flight."""
        for name, value in changes.items():
            setattr(self, name, value)
        self._free_at = 0.0
        self.changed.set()
        self.changed = asyncio.Event()

    @property
    def slice_bytes(self) -> int:
        """The maximum size of one write, chosen so that a limited rate stays smooth."""
        if self.bytes_per_s is None:
            return CHUNK_BYTES
        return min(max(int(self.bytes_per_s * _SLICE_S), _SLICE_BYTES), CHUNK_BYTES)

    async def until_open(self) -> None:
        """Waits until bytes are no longer held back."""
        while self.held:
            await self.changed.wait()

    async def admit(self, arrived: float, num_bytes: int) -> None:
        """Waits until bytes that arrived at a time may depart.

        Args:
            arrived: their arrival, in the loop's time.
            num_bytes: the number of bytes; 0 for the end of the stream.
        """
        loop = asyncio.get_running_loop()
        while self.held or (wait_s := arrived + self.delay_s - loop.time()) > 0.0:
            await self._changes_within(None if self.held else wait_s)
        while num_bytes and self.bytes_per_s is not None:
            # Connections reserve consecutive time slots, and each waits for its slot.
            turn = max(self._free_at, loop.time())
            self._free_at = turn + num_bytes / self.bytes_per_s
            if not await self._changes_within(self._free_at - loop.time()):
                break
        await self.until_open()

    async def _changes_within(self, wait_s: float | None) -> bool:
        """Waits up to ``wait_s``. Returns True if the settings changed meanwhile."""
        try:
            async with asyncio.timeout(wait_s):
                await self.changed.wait()
        except TimeoutError:
            return False
        return True


class Pipe:
    """Carries the bytes of one connection in one direction, to the end of the stream.

    Args:
        source: socket that is read; not blocking.
        sink: socket that is written; not blocking.
        direction: what happens on the way.
    """

    def __init__(self, source: socket.socket, sink: socket.socket, direction: Direction) -> None:
        self._source = source
        self._sink = sink
        self._direction = direction
        self._queue: deque[tuple[float, bytes | OSError]] = deque()
        self._queued_bytes = 0
        self._moved = asyncio.Event()

    async def run(self) -> None:
        """Relays until the source ends, then half-closes the sink.

        Raises:
            OSError: one of the sockets failed.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read())
            group.create_task(self._write())

    async def _read(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._until(lambda: self._queued_bytes < BUFFER_BYTES)
            data: bytes | OSError
            try:
                data = await loop.sock_recv(self._source, CHUNK_BYTES)
            except OSError as error:
                data = error  # it travels behind the bytes that came before it
            else:
                self._queued_bytes += len(data)
            self._queue.append((loop.time(), data))
            self._moved.set()
            if not data or isinstance(data, OSError):
                return

    async def _write(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._until(lambda: bool(self._queue))
            arrived, data = self._queue[0]
            if isinstance(data, OSError):
                await self._direction.admit(arrived, 0)
                raise data
            if not data:
                await self._direction.admit(arrived, 0)
                self._sink.shutdown(socket.SHUT_WR)
                return
            begin = 0
            while part := data[begin : begin + self._direction.slice_bytes]:
                await self._direction.admit(arrived, len(part))
                await loop.sock_sendall(self._sink, part)
                self._direction.num_bytes += len(part)
                begin += len(part)
            self._queue.popleft()
            self._queued_bytes -= len(data)
            self._moved.set()

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Waits for a condition on the queue; one of reader and writer waits at a time."""
        while not condition():
            self._moved.clear()
            await self._moved.wait()


class CutKind(StrEnum):
    """How a link is cut."""

    RESET = "reset"
    """Resets all open and new connections, like a host whose process has exited."""
    BLACKHOLE = "blackhole"
    """Delivers nothing and breaks nothing, like a network that drops packets.

    New connections are accepted but receive no data.
    """


class Way(StrEnum):
    """Direction of the bytes."""

    UP = "up"
    """From client to server."""
    DOWN = "down"
    """From server to client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkState:
    """A link's current counters.

    Attributes:
        num_connections: open connections.
        num_accepted: connections since the beginning.
        bytes_up: bytes delivered to the server.
        bytes_down: bytes delivered to the client.
    """

    num_connections: int
    num_accepted: int
    bytes_up: int
    bytes_down: int


class ProxiedLink:
    """A proxied route to one target that can be disturbed. Its methods are thread-safe.

    Made by `Proxies.link`.
    """

    def __init__(self, name: str, address: str, forwarder: _Forwarder, call: _Caller) -> None:
        self.name = name
        self.address = address
        self._forwarder = forwarder
        self._call = call

    def cut(self, how: CutKind, way: Way | None = None) -> None:
        """Cuts the link.

        Args:
            how: reset or black hole.
            way: the direction that is cut; None for both. A reset has no direction.

        Raises:
            UsageError: CONFIG_INVALID for a reset of one direction.
        """
        if how is CutKind.RESET:
            if way is not None:
                raise UsageError(
                    Reason.CONFIG_INVALID, "a reset breaks both directions; leave the way out"
                )
            self._call(self._forwarder.break_all)
        else:
            self._call(lambda: self._forwarder.change(way, held=True))

    def heal(self) -> None:
        """Removes the cut, delay and rate limit. Held bytes are delivered."""
        self._call(self._forwarder.heal)

    def delay(self, seconds: float, way: Way | None = None) -> None:
        """Delays every byte, including those in flight.

        Raises:
            UsageError: CONFIG_INVALID if the delay is negative or not finite.
        """
        if not 0.0 <= seconds < math.inf:
            raise UsageError(Reason.CONFIG_INVALID, f"delay is {seconds}; seconds, at least 0")
        self._call(lambda: self._forwarder.change(way, delay_s=seconds))

    def limit(self, bytes_per_s: float | None, way: Way | None = None) -> None:
        """Limits the total rate of the link's connections; None removes the limit.

        Raises:
            UsageError: CONFIG_INVALID if the rate is not positive.
        """
        if bytes_per_s is not None and not 0.0 < bytes_per_s < math.inf:
            raise UsageError(Reason.CONFIG_INVALID, f"rate is {bytes_per_s}; bytes/s, above 0")
        self._call(lambda: self._forwarder.change(way, bytes_per_s=bytes_per_s))

    def reserve(self, pid: Callable[[], int | None]) -> None:
        """Resets new connections unless they come from the process that ``pid`` then returns."""
        self._forwarder.client_pid = pid

    def state(self) -> LinkState:
        """Returns the link's current counters."""
        return self._call(self._forwarder.state)


class _Forwarder:
    """A link inside the thread of its loop."""

    def __init__(self, listener: socket.socket, target: Address) -> None:
        self.listener = listener
        self.client_pid: Callable[[], int | None] | None = None
        self._target = target
        self._ways = {Way.UP: Direction(), Way.DOWN: Direction()}
        self._broken = False
        self._num_accepted = 0
        self._connections: set[asyncio.Task[None]] = set()

    async def serve(self) -> None:
        """Takes connections until it is cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            client, _ = await loop.sock_accept(self.listener)
            self._num_accepted += 1
            if self._broken:
                _reset(client)
                continue
            task = loop.create_task(self._carry(client))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)

    async def close(self) -> None:
        """Breaks every connection and stops listening."""
        self.break_all()
        await asyncio.gather(*self._connections, return_exceptions=True)
        self.listener.close()

    def break_all(self) -> None:
        self._broken = True
        for task in self._connections:
            task.cancel()

    def heal(self) -> None:
        self._broken = False
        self.change(None, delay_s=0.0, bytes_per_s=None, held=False)

    def change(self, way: Way | None, **changes: float | None) -> None:
        """Changes the given settings of `Direction` in one direction or both."""
        for direction in self._ways.values() if way is None else [self._ways[way]]:
            direction.set(**changes)

    def state(self) -> LinkState:
        return LinkState(
            num_connections=len(self._connections),
            num_accepted=self._num_accepted,
            bytes_up=self._ways[Way.UP].num_bytes,
            bytes_down=self._ways[Way.DOWN].num_bytes,
        )

    async def _admits(self, client: socket.socket) -> bool:
        if self.client_pid is None:
            return True
        pid = self.client_pid()
        ports = (client.getpeername()[1], client.getsockname()[1])
        return pid is not None and await asyncio.to_thread(_has_connection, pid, *ports)

    async def _carry(self, client: socket.socket) -> None:
        """Relays one connection until both directions end. A reset is passed on."""
        server: socket.socket | None = None
        ended = False
        try:
            _prepare(client)
            if not await self._admits(client):
                return
            # A partitioned target must not see new connections either.
            await self._ways[Way.UP].until_open()
            server = await _connect(self._target)
            async with asyncio.TaskGroup() as group:
                group.create_task(Pipe(client, server, self._ways[Way.UP]).run())
                group.create_task(Pipe(server, client, self._ways[Way.DOWN]).run())
            ended = True
        except* OSError:
            pass  # one end broke: so does the other one, below
        finally:
            if ended and server is not None:
                client.close()
                server.close()
            else:
                _reset(client, server)


def _prepare(end: socket.socket) -> None:
    end.setblocking(False)
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


async def _connect(target: Address) -> socket.socket:
    family = socket.AF_INET6 if ":" in target.host else socket.AF_INET
    end = socket.socket(family, socket.SOCK_STREAM)
    try:
        _prepare(end)
        await asyncio.get_running_loop().sock_connect(end, (target.host, target.port))
    except BaseException:
        _reset(end)  # the target may have taken it already
        raise
    return end


def _reset(*ends: socket.socket | None) -> None:
    """Closes sockets so that the other side gets a reset and not the end of a stream."""
    for end in ends:
        if end is not None:
            with contextlib.suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            end.close()


class _Caller:
    """Runs functions in the thread of a loop and waits for their results."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def __call__(self, function: Callable[[], T]) -> T:
        async def run() -> T:
            return function()

        return self.wait(run())

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(_CALL_S)


class Proxies:
    """Links, and the thread that carries them. Use as a context manager."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)
        self._call = _Caller(self._loop)
        self._forwarders: list[tuple[_Forwarder, asyncio.Task[None]]] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._call.wait(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_CALL_S)
        self._loop.close()

    def link(self, name: str, target: str, port: int = 0) -> ProxiedLink:
        """Opens a link, undisturbed.

        Args:
            name: the link's name, for diagnostics.
            target: host:port with a numeric or local host. It need not be listening yet.
            port: the loopback port to listen on; 0 for any.

        Raises:
            UsageError: CONFIG_INVALID for an invalid address, PORT_IN_USE.
        """
        where = parse_address(target)
        listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setblocking(False)
        try:
            listener.bind((_HOST, port))
            listener.listen(_BACKLOG)
        except OSError as error:
            listener.close()
            raise UsageError(
                Reason.PORT_IN_USE, f"port {port} of {_HOST} cannot be used ({error.strerror})"
            ) from error
        forwarder = _Forwarder(listener, where)

        def begin() -> None:
            self._forwarders.append((forwarder, self._loop.create_task(forwarder.serve())))

        self._call(begin)
        return ProxiedLink(name, f"{_HOST}:{listener.getsockname()[1]}", forwarder, self._call)

    async def _close(self) -> None:
        for forwarder, task in self._forwarders:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            await forwarder.close()


def _has_connection(pid: int, local_port: int, remote_port: int) -> bool:
    """Returns whether a process of this user holds the TCP connection between two ports."""
    try:
        connections = psutil.Process(pid).net_connections("tcp")
    except psutil.Error:  # The process has ended.
        return False
    return any(
        held.raddr and (held.laddr.port, held.raddr.port) == (local_port, remote_port)
        for held in connections
    )
