"""Makes operators' requests idempotent."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from google.protobuf.message import Message

from synchronizer_server.rpc.convert import check_id

M = TypeVar("M", bound=Message)

_MAX_REMEMBERED: Final = 256


class IdempotentRequests:
    """Runs each request once, and gives a repeated request the same response."""

    def __init__(self) -> None:
        self._answers: OrderedDict[tuple[str, str], asyncio.Task[Message]] = OrderedDict()

    async def do(self, kind: str, request_id: str, work: Callable[[], Awaitable[M]]) -> M:
        """Runs a request, or returns its earlier response. Failures are not remembered.

        The work continues if the caller disconnects.

        Args:
            kind: kind of request.
            request_id: chosen by the caller.
            work: carries out the request.

        Raises:
            DilocoError: MALFORMED for an invalid id; any error of ``work``.
        """
        key = (kind, check_id(request_id, "request_id"))
        task = self._answers.get(key)
        if task is None:

            async def run() -> Message:
                return await work()

            task = asyncio.get_running_loop().create_task(run())
            task.add_done_callback(lambda done: self._ended(key, done))
            self._answers[key] = task
            while len(self._answers) > _MAX_REMEMBERED:
                self._answers.popitem(last=False)
        answer: Message = await asyncio.shield(task)
        return answer  # type: ignore[return-value]

    def _ended(self, key: tuple[str, str], task: asyncio.Task[Message]) -> None:
        """Forgets a failed request, even if its caller has disconnected."""
        has_failed = task.cancelled() or task.exception() is not None
        if has_failed and self._answers.get(key) is task:
            del self._answers[key]
