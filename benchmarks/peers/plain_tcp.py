"""One end of a TCP connection that carries bytes both ways at once, as a yardstick for a link.

Its arguments are ``listen`` or ``connect``, the listener's host and port, and the bytes to send.
"""

from __future__ import annotations

import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

_CHUNK: Final = memoryview(bytes(1 << 20))


def exchange(connection: socket.socket, num_bytes: int, *, is_last: bool) -> int:
    """Sends so many bytes, and meanwhile reads until the other end has finished.

    The end that ``is_last`` finishes only after the other, which thereby learns that all its bytes
    have arrived. Returns the number of bytes read.
    """

    def send() -> None:
        for start in range(0, num_bytes, len(_CHUNK)):
            connection.sendall(_CHUNK[: num_bytes - start])
        if not is_last:
            connection.shutdown(socket.SHUT_WR)

    with connection, ThreadPoolExecutor(1) as pool:
        sent = pool.submit(send)
        buffer = bytearray(len(_CHUNK))
        num_read = sum(iter(lambda: connection.recv_into(buffer), 0))
        sent.result()
    return num_read


def main(role: str, host: str, port: str, num_bytes: str) -> None:
    """Prints an empty line once it listens, or the seconds of the exchange if it connects."""
    if role == "listen":
        with socket.create_server((host, int(port))) as server:
            print(flush=True)
            exchange(server.accept()[0], int(num_bytes), is_last=True)
    else:
        began = time.monotonic()
        exchange(socket.create_connection((host, int(port))), int(num_bytes), is_last=False)
        print(time.monotonic() - began)


if __name__ == "__main__":
    main(*sys.argv[1:])
