"""A TCP proxy between real processes: links that are cut, held, delayed, paced and healed.

::

    with Proxies() as proxies:
        link = proxies.link("learner-0", target="127.0.0.1:50051")
        ...                       # the learner is given link.address
        link.delay(0.05)          # 50 ms each way
        link.silence()            # nothing arrives, no connection breaks
        link.heal()               # what was held arrives; nothing is lost

All links of a `Proxies` share one thread with its own event loop, so the controlling code may
block. A proxy cannot drop single packets, so a black hole still acknowledges the bytes that fit
into the proxy's and the kernel's buffers.
"""

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Final, Self

import psutil

from decoupled_diloco.rpc.channel import Address, parse_address
from decoupled_diloco.security.accounts import is_own
from decoupled_diloco.tasks import cancel, is_set_within

_HOST: Final = "127.0.0.1"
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
            await is_set_within(self.changed, None if self.held else wait_s)
        while num_bytes and self.bytes_per_s is not None:
            # Connections reserve consecutive time slots, and each waits for its slot.
            turn = max(self._free_at, loop.time())
            self._free_at = turn + num_bytes / self.bytes_per_s
            if not await is_set_within(self.changed, self._free_at - loop.time()):
                break
        await self.until_open()


async def _pipe(source: socket.socket, sink: socket.socket, direction: Direction) -> None:
    """Carries the bytes from one non-blocking socket to another, then half-closes the sink.

    Raises:
        OSError: one of the sockets failed.
    """
    loop = asyncio.get_running_loop()
    queue = asyncio.Queue[tuple[float, bytes]]()
    queued_bytes = 0
    delivered = asyncio.Event()

    async def read() -> OSError | None:
        nonlocal queued_bytes
        try:
            while data := await loop.sock_recv(source, CHUNK_BYTES):
                queue.put_nowait((loop.time(), data))
                queued_bytes += len(data)
                while queued_bytes >= BUFFER_BYTES:
                    delivered.clear()
                    await delivered.wait()
        except OSError as error:
            return error  # It travels behind the bytes that came before it.
        finally:
            queue.put_nowait((loop.time(), b""))
        return None

    async with asyncio.TaskGroup() as group:
        reading = group.create_task(read())
        arrived, data = await queue.get()
        while data:
            begin = 0
            while part := data[begin : begin + direction.slice_bytes]:
                await direction.admit(arrived, len(part))
                await loop.sock_sendall(sink, part)
                direction.num_bytes += len(part)
                begin += len(part)
            queued_bytes -= len(data)
            delivered.set()
            arrived, data = await queue.get()
        await direction.admit(arrived, 0)
    if failure := reading.result():
        raise failure
    sink.shutdown(socket.SHUT_WR)


class Way(StrEnum):
    """Direction of the bytes."""

    UP = "up"
    """From client to server."""
    DOWN = "down"
    """From server to client."""


class ProxiedLink:
    """A proxied route to one target that can be disturbed. Made by `Proxies.link`.

    Any thread may call its plain public methods, which hand their work to the thread of the loop.

    Attributes:
        ways: the settings and the counter of each direction.
        connections: the task of each open connection.
        num_accepted: connections since the beginning.
    """

    def __init__(self, name: str, target: Address, loop: asyncio.AbstractEventLoop) -> None:
        self._listener = socket.create_server((_HOST, 0))
        self._listener.setblocking(False)
        self.name = name
        self.address = f"{_HOST}:{self._listener.getsockname()[1]}"
        self._target = target
        self._loop = loop
        self._client_pid: Callable[[], int | None] | None = None
        self.ways = {Way.UP: Direction(), Way.DOWN: Direction()}
        self._broken = False
        self.num_accepted = 0
        self.connections: set[asyncio.Task[None]] = set()
        self._serving = self._call(lambda: loop.create_task(self._serve()))

    def reset(self) -> None:
        """Resets all open and new connections, like a host whose process has exited."""
        self._call(self._break_all)

    def silence(self, way: Way | None = None) -> None:
        """Delivers nothing and breaks nothing, like a network that drops packets.

        New connections are accepted but receive no data. Without a way, it affects both.
        """
        self._change(way, held=True)

    def heal(self) -> None:
        """Removes the cut, delay and rate limit. Held bytes are delivered."""
        self._change(None, delay_s=0.0, bytes_per_s=None, held=False)
        self._broken = False

    def delay(self, seconds: float, way: Way | None = None) -> None:
        """Delays every byte, including those in flight."""
        self._change(way, delay_s=seconds)

    def limit(self, bytes_per_s: float | None, way: Way | None = None) -> None:
        """Limits the total rate of the link's connections; None removes the limit."""
        self._change(way, bytes_per_s=bytes_per_s)

    def reserve(self, pid: Callable[[], int | None]) -> None:
        """Resets new connections unless they come from the process that ``pid`` then returns."""
        self._client_pid = pid

    def _change(self, way: Way | None, **changes: float | None) -> None:
        """Changes the given settings of `Direction` in one direction or both."""
        for direction in self.ways.values() if way is None else [self.ways[way]]:
            self._call(partial(direction.set, **changes))

    def _call[T](self, function: Callable[[], T]) -> T:
        """Runs a function in the thread of the loop and waits for its result."""

        async def run() -> T:
            return function()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(_CALL_S)

    async def _serve(self) -> None:
        """Takes connections until it is cancelled."""
        while True:
            client, _ = await self._loop.sock_accept(self._listener)
            self.num_accepted += 1
            if self._broken:
                _reset(client)
                continue
            task = self._loop.create_task(self._carry(client))
            self.connections.add(task)
            task.add_done_callback(self.connections.discard)

    async def close(self) -> None:
        """Breaks every connection and stops listening."""
        await cancel(self._serving)
        self._break_all()
        await asyncio.gather(*self.connections, return_exceptions=True)
        self._listener.close()

    def _break_all(self) -> None:
        self._broken = True
        for task in self.connections:
            task.cancel()

    async def _admits(self, client: socket.socket) -> bool:
        # The target sees this process's account, so it cannot keep other accounts out itself.
        if not await asyncio.to_thread(is_own, client.getpeername(), client.getsockname()):
            return False
        if self._client_pid is None:
            return True
        pid = self._client_pid()
        ports = (client.getpeername()[1], client.getsockname()[1])
        return pid is not None and await asyncio.to_thread(_has_connection, pid, *ports)

    async def _carry(self, client: socket.socket) -> None:
        """Relays one connection until both directions end. A reset is passed on."""
        ends = [client]
        close: Callable[[socket.socket], None] = _reset
        try:
            _prepare(client)
            if not await self._admits(client):
                return
            # A partitioned target must not see new connections either.
            await self.ways[Way.UP].until_open()
            host, port = self._target
            server = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
            ends.append(server)
            _prepare(server)
            await self._loop.sock_connect(server, (host, port))
            async with asyncio.TaskGroup() as group:
                group.create_task(_pipe(client, server, self.ways[Way.UP]))
                group.create_task(_pipe(server, client, self.ways[Way.DOWN]))
            close = socket.socket.close
        except* OSError:
            pass  # one end broke: so does the other one, below
        finally:
            for end in ends:
                close(end)


def _prepare(end: socket.socket) -> None:
    end.setblocking(False)
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _reset(end: socket.socket) -> None:
    """Closes a socket so that the other side gets a reset and not the end of a stream."""
    with contextlib.suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    end.close()


class Proxies:
    """Links, and the thread that carries them. Use as a context manager."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)
        self._links: list[ProxiedLink] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        for link in self._links:
            asyncio.run_coroutine_threadsafe(link.close(), self._loop).result(_CALL_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_CALL_S)
        self._loop.close()

    def link(self, name: str, target: str) -> ProxiedLink:
        """Opens a link, undisturbed.

        Args:
            name: the link's name, for diagnostics.
            target: host:port with a numeric or local host. It need not be listening yet.

        Raises:
            UsageError: CONFIG_INVALID for an invalid address.
        """
        self._links.append(ProxiedLink(name, parse_address(target), self._loop))
        return self._links[-1]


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
