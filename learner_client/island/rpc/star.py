"""TCP connections from rank 0 to every other rank, which carry JSON values.

gloo needs three packets and two threads for the smallest message, and rank 0 handles a dozen
messages per rank and round. Tensors still travel over gloo.
"""

import contextlib
import os
import secrets
import selectors
import socket
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final

import psutil

from learner_client.island.rpc.frames import LENGTH_BYTES, frame_of, size_of, value_of

ROOT_RANK: Final = 0

_TOKEN_BYTES: Final = 16
_RANK_BYTES: Final = 4
_HELLO_S: Final = 10.0


class Star:
    """One rank's connections. One thread at a time may send, and one may receive.

    Creating it is a collective. Methods raise ``OSError`` once the other end has closed or died.

    Args:
        share: a collective that returns every rank's JSON value, by rank.
        timeout_s: seconds to wait for another rank.
    """

    def __init__(self, rank: int, share: Callable[[Any], list[Any]], timeout_s: float) -> None:
        self._sockets: dict[int, socket.socket] = {}
        weakref.finalize(self, _close, self._sockets).atexit = False
        if rank == ROOT_RANK:
            with _listen() as server:
                token = secrets.token_bytes(_TOKEN_BYTES)
                # Tells all ranks the host, the port and the token.
                world_size = len(share([*server.getsockname()[:2], token.hex()]))
                self._accept(server, token, world_size - 1, time.monotonic() + timeout_s)
        else:
            host, port, token_hex = share(None)[ROOT_RANK]
            self._sockets[ROOT_RANK] = to_root = socket.create_connection((host, port), timeout_s)
            to_root.sendall(bytes.fromhex(token_hex) + rank.to_bytes(_RANK_BYTES))
        for connection in self._sockets.values():
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.settimeout(timeout_s)

    def send(self, value: object) -> None:
        """Sends a value on all connections. A broken one does not stop the others."""
        frame = frame_of(value)
        failure = None
        for connection in self._sockets.values():
            try:
                connection.sendall(frame, socket.MSG_NOSIGNAL)
            except OSError as error:
                failure = error
        if failure is not None:
            raise failure

    def receive(self, rank: int) -> Any:  # noqa: ANN401 - any JSON value
        """Returns the next value from a rank."""
        head = _read(self._sockets[rank], LENGTH_BYTES)
        return value_of(head + _read(self._sockets[rank], size_of(head) - LENGTH_BYTES))

    def arrivals(self) -> Iterator[tuple[int, Any]]:
        """Yields each value with its sender, and waits for the next without a timeout."""
        with selectors.DefaultSelector() as selector:
            for rank, connection in self._sockets.items():
                selector.register(connection, selectors.EVENT_READ, rank)
            while self._sockets:
                for key, _ in selector.select():
                    yield key.data, self.receive(key.data)

    def has_unread(self) -> bool:
        """Whether a value has arrived from any rank, even one that has died since. Never waits."""
        with selectors.DefaultSelector() as selector:
            for connection in self._sockets.values():
                selector.register(connection, selectors.EVENT_READ, connection)
            for key, _ in selector.select(0):
                with contextlib.suppress(OSError):
                    # A closed connection is readable too, but has no byte.
                    if key.data.recv(1, socket.MSG_PEEK):
                        return True
        return False

    def descriptor(self, rank: int) -> int:
        """Returns the file descriptor of the connection to a rank, which this object still owns."""
        return self._sockets[rank].fileno()

    def disconnect(self) -> None:
        """Fails the waits at both ends of all connections. Any thread may call it."""
        for connection in self._sockets.values():
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _accept(self, server: socket.socket, token: bytes, count: int, deadline: float) -> None:
        """Admits the ranks. Only they have the token, and any other caller is dropped."""
        while len(self._sockets) < count:
            # A timeout of zero would make the socket non-blocking.
            server.settimeout(max(deadline - time.monotonic(), 1e-3))
            with server.accept()[0] as caller, contextlib.suppress(OSError):
                caller.settimeout(_HELLO_S)
                hello = _read(caller, _TOKEN_BYTES + _RANK_BYTES)
                if secrets.compare_digest(hello[:_TOKEN_BYTES], token):
                    # A duplicate, because the ``with`` block closes the original.
                    self._sockets[int.from_bytes(hello[_TOKEN_BYTES:])] = caller.dup()


def _read(source: socket.socket, size: int) -> bytearray:
    data = bytearray()
    while len(data) < size:
        if not (part := source.recv(size - len(data))):
            raise ConnectionResetError("Connection closed by peer")
        data += part
    return data


def _close(sockets: dict[int, socket.socket]) -> None:
    for connection in sockets.values():
        connection.close()


def _listen() -> socket.socket:
    """Listens on a free port of the address that gloo chooses, which all ranks can reach."""
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    with contextlib.suppress(OSError):
        host = _address_of(interface) if interface else socket.gethostname()
        for family, *_, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError):
                return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)
    return socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)


def _address_of(interface: str) -> str:
    """Returns an interface's IPv4 address, or else an IPv6 address that is not link-local."""
    for family, address, *_ in psutil.net_if_addrs().get(interface, ()):  # IPv4 comes first.
        if family in (socket.AF_INET, socket.AF_INET6) and not address.startswith("fe80"):
            return str(address)
    raise OSError(f"{interface} has no address")
