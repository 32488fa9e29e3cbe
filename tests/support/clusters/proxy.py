"""Proxies in the tests' own network namespace, which know no name of a cluster."""

import contextlib
import select
import socket
import socketserver
import struct
import threading
from collections.abc import Iterator

from tests.support.clusters.host import GATEWAY


def http_proxy(requests: list[str]) -> contextlib.AbstractContextManager[str]:
    """Adds the head of each CONNECT that it can serve to ``requests``. Yields its own address."""

    class Tunnel(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            head = ""
            while (line := self.rfile.readline().decode()).strip():
                head += line
            host, _, port = head.split()[1].partition(":")
            with contextlib.suppress(OSError), socket.create_connection((host, int(port))) as far:
                requests.append(head)
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                _relay(self.connection, far)

    return _serving(Tunnel)


def socks_proxy(targets: list[str]) -> contextlib.AbstractContextManager[str]:
    """Like `http_proxy`, but speaks SOCKS5 for IPv4 addresses, as ``ssh -D`` does (RFC 1928)."""

    class Tunnel(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            _, num_methods = self.rfile.read(2)
            self.rfile.read(num_methods)
            self.wfile.write(b"\x05\x00")  # It asks for no password.
            address, port = struct.unpack("!4x4sH", self.rfile.read(10))
            host = socket.inet_ntoa(address)
            with contextlib.suppress(OSError), socket.create_connection((host, port)) as far:
                targets.append(host)
                self.wfile.write(b"\x05\x00\x00\x01" + bytes(6))
                _relay(self.connection, far)

    return _serving(Tunnel)


def _relay(near: socket.socket, far: socket.socket) -> None:
    other = {far: near, near: far}
    while data := (source := select.select([*other], [], [])[0][0]).recv(1 << 16):
        other[source].sendall(data)


@contextlib.contextmanager
def _serving(handler: type[socketserver.BaseRequestHandler]) -> Iterator[str]:
    with socketserver.ThreadingTCPServer((GATEWAY, 0), handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{GATEWAY}:{server.server_address[1]}"
        finally:
            server.shutdown()
