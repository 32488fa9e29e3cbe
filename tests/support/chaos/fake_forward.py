"""The kubelet's end of `kubectl port-forward`: as much of SPDY/3 as kubectl uses.

kubectl opens an error stream and a data stream for each connection. Only the second carries bytes,
which tells them apart without reading their headers.
"""

import asyncio
import struct
import zlib
from collections.abc import Callable
from contextlib import suppress

from aiohttp import web

_CONTROL = 0x8003_0000
_SYN_STREAM, _SYN_REPLY, _PING = (_CONTROL | kind for kind in (1, 2, 6))
_FIN = 1
_SWITCH = (
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n"
    b"X-Stream-Protocol-Version: portforward.k8s.io\r\n\r\n"
)


async def forward(request: web.Request, port: Callable[[], int | None]) -> web.Response:
    """Serves one kubectl, and hangs up on it if a connection finds the pod's ``port`` closed."""
    transport, frames = request.transport, asyncio.StreamReader()
    assert transport is not None
    before = transport.get_protocol()
    transport.set_protocol(asyncio.StreamReaderProtocol(frames))
    transport.write(_SWITCH)
    headers = zlib.compressobj()
    pods: dict[int, asyncio.StreamWriter] = {}
    tasks = []

    def send(head: int, content: bytes, flags: int = 0) -> None:
        transport.write(struct.pack("!II", head, flags << 24 | len(content)) + content)

    async def back(stream: int, reader: asyncio.StreamReader) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                send(stream, data)
        send(stream, b"", _FIN)

    with suppress(asyncio.IncompleteReadError, OSError):
        while True:
            head, size = struct.unpack("!II", await frames.readexactly(8))
            content = await frames.readexactly(size & 0xFFFFFF)
            if head == _SYN_STREAM:
                empty = headers.compress(bytes(4)) + headers.flush(zlib.Z_SYNC_FLUSH)
                send(_SYN_REPLY, content[:4] + empty)
            elif head == _PING:
                send(_PING, content)
            elif head < _CONTROL and content:
                if head not in pods:
                    if (number := port()) is None:
                        break
                    reader, pods[head] = await asyncio.open_connection("127.0.0.1", number)
                    tasks.append(asyncio.create_task(back(head, reader)))
                pods[head].write(content)
            elif head in pods:
                pods[head].close()
            elif head < _CONTROL:
                send(head, b"", _FIN)
    for writer in pods.values():
        writer.close()
    await asyncio.gather(*tasks)
    transport.set_protocol(before)
    transport.abort()
    return web.Response()
