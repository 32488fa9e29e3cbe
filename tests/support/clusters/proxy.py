"""An HTTP proxy in the tests' own network namespace, which knows no name of a cluster."""

from __future__ import annotations

import contextlib
import select
import socket
import socketserver
import threading
from collections.abc import Iterator

from tests.support.clusters.host import GATEWAY


@contextlib.contextmanager
def http_proxy(requests: list[str]) -> Iterator[str]:
    """Tunnels every CONNECT, and adds its head to ``requests``. Yields the proxy's address."""

    class Tunnel(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            head = ""
            while (line := self.rfile.readline().decode()).strip():
                head += line
            requests.append(head)
            host, _, port = head.split()[1].partition(":")
            with contextlib.suppress(OSError), socket.create_connection((host, int(port))) as far:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                other = {far: self.connection, self.connection: far}
                while data := (source := select.select([*other], [], [])[0][0]).recv(1 << 16):
                    other[source].sendall(data)

    with socketserver.ThreadingTCPServer((GATEWAY, 0), Tunnel) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{GATEWAY}:{server.server_address[1]}"
        finally:
            server.shutdown()
