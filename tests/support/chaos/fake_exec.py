"""Responses of a fake cluster to exec requests."""

import json
from dataclasses import dataclass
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
    socket = web.WebSocketResponse(protocols=["v5.channel.k8s.io"])
    await socket.prepare(request)
    said = b"" if isinstance(answer, NotRun) else answer[1].encode()
    for start in range(0, len(said), FRAME_BYTES):
        await socket.send_bytes(b"\x01" + said[start : start + FRAME_BYTES])
    if end := _end(answer):
        await socket.send_bytes(b"\x03" + json.dumps(end).encode())
        await socket.close()
    elif request.transport is not None:
        request.transport.close()
    return socket


def kubectl_says(answer: Answer) -> str:
    """Returns the standard error of `kubectl exec` after a failure."""
    if isinstance(answer, NotRun):
        return f"error: {answer.why}\n"
    if answer[0] is None:
        return "error: error reading from error stream: websocket: close 1006\n"
    return f"command terminated with exit code {answer[0]}\n"


def _end(answer: Answer) -> dict[str, Any]:
    if isinstance(answer, NotRun):
        cause = {"message": answer.why}
        return {"status": "Failure", **cause, "details": {"causes": [cause]}}
    code, _ = answer
    if code:
        cause = {"reason": "ExitCode", "message": str(code)}
        return {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [cause]}}
    return {} if code is None else {"status": "Success"}
