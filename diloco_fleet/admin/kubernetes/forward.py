"""Forwards local ports to a fleet's pods through the Kubernetes API."""

from __future__ import annotations

import select
import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

from decoupled_diloco.errors import DilocoError

_CHUNK_BYTES: Final = 1 << 16
_DATA: Final = b"\x00"
"""The channel that carries a port's data. The next channel carries its errors."""


class Tunnel:
    """A connection to one port of a pod.

    The client library's ``stream.portforward`` is unsuitable. If the pod's port is closed, as after
    every kill, its thread dies with a traceback and leaves the connection open.

    Args:
        web_socket: a newly opened ``websocket-client`` socket. Each frame starts with its channel,
            and the first frame of a channel holds only the port number.
    """

    def __init__(self, web_socket: Any) -> None:  # noqa: ANN401 - its package may be missing
        self._far = web_socket
        self._begun: set[bytes] = set()

    def relay(self, near: socket.socket) -> None:
        """Carries bytes both ways, until either side has ended or is broken."""
        from websocket import WebSocketException

        far = self._far.sock
        with suppress(WebSocketException, OSError):
            while True:
                # select() does not report data that TLS has already decrypted.
                has_more = isinstance(far, ssl.SSLSocket) and far.pending()
                ready = [far] if has_more else select.select([near, far], [], [])[0]
                if far in ready and not self._hand_on(near):
                    return
                if near in ready:
                    data = near.recv(_CHUNK_BYTES)
                    if not data:
                        return
                    self._far.send_binary(_DATA + data)

    def _hand_on(self, near: socket.socket) -> bool:
        """Takes one frame; returns whether more may come."""
        from websocket import ABNF

        kind, frame = self._far.recv_data(control_frame=True)
        if kind != ABNF.OPCODE_BINARY:
            return bool(kind != ABNF.OPCODE_CLOSE)
        channel = bytes(frame[:1])
        if channel not in self._begun:
            self._begun.add(channel)
        elif channel == _DATA:
            near.sendall(frame[1:])
        else:
            return False
        return True

    def close(self) -> None:
        """Closes the tunnel without waiting for the peer."""
        self._far.shutdown()


Dial = Callable[[], Tunnel]
"""Opens a tunnel to the current pod."""


class Forward:
    """A port on the loopback interface; each connection to it becomes one to the pod.

    Use as a context manager. The next connection reaches a recreated pod.

    Args:
        dial: see `Dial`.
        name: for its threads.

    Attributes:
        address: where it listens, host:port.
    """

    def __init__(self, dial: Dial, name: str) -> None:
        self._dial = dial
        self._name = name
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._near: set[socket.socket] = set()
        self._lock = threading.Lock()
        self._closed = False
        host, port = self._listener.getsockname()
        self.address = f"{host}:{port}"

    def __enter__(self) -> Forward:
        threading.Thread(target=self._accept, name=f"to-{self._name}", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._closed = True
            for connection in self._near:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
        # Shutdown wakes the thread that is blocked in accept(); close does not.
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(
                target=self._serve, args=(connection,), name=f"via-{self._name}", daemon=True
            ).start()

    def _serve(self, near: socket.socket) -> None:
        with self._lock:
            if self._closed:
                near.close()
                return
            self._near.add(near)
        # The client reconnects if the pod is missing or the connection breaks.
        with near, suppress(DilocoError, OSError), closing(self._dial()) as far:
            far.relay(near)
        with self._lock:
            self._near.discard(near)
