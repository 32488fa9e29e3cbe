"""Responses of a fake cluster to exec and port-forward requests."""

from __future__ import annotations

import json
import struct
from dataclasses import dataclass
from socket import SO_LINGER, SOL_SOCKET
from typing import Any

from aiohttp import web

FRAME_BYTES = 32 * 1024


@dataclass(frozen=True, slots=True)
class NotRun:
    """A command that never began.

    Attributes:
        why: the cluster's message.
        status: with which the web socket is refused; 0 where it is opened first.
    """

    why: str
    status: int = 0


Answer = tuple[int | None, str] | NotRun
"""Exit code, None where the connection ends without one, and output; or why there are none."""


async def respond(request: web.Request, answer: Answer) -> web.StreamResponse:
    """Answers a request to run a command."""
    if isinstance(answer, NotRun) and answer.status:
        return web.Response(text=answer.why, status=answer.status)
    socket = web.WebSocketResponse(protocols=["v4.channel.k8s.io"])
    await socket.prepare(request)
    said = b"" if isinstance(answer, NotRun) else answer[1].encode()
    for start in range(0, len(said), FRAME_BYTES):
        await socket.send_bytes(b"\x01" + said[start : start + FRAME_BYTES])
    if end := _end(answer):
        await socket.send_bytes(b"\x03" + json.dumps(end).encode())
    await socket.close()
    return socket


async def break_off(request: web.Request, socket: web.WebSocketResponse) -> web.StreamResponse:
    """Resets the connection on the first write, like a pod whose port is closed."""
    await socket.receive()
    if request.transport is not None:
        at_once = struct.pack("ii", 1, 0)
        request.transport.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_LINGER, at_once)
        request.transport.abort()
    return socket


def _end(answer: Answer) -> dict[str, Any]:
    if isinstance(answer, NotRun):
        cause = {"message": answer.why}
        return {"status": "Failure", **cause, "details": {"causes": [cause]}}
    code, _ = answer
    if code:
        cause = {"reason": "ExitCode", "message": str(code)}
        return {"status": "Failure", "details": {"causes": [cause]}}
    return {} if code is None else {"status": "Success"}
