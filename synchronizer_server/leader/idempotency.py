"""Makes operators' requests idempotent."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from typing import Any, Final

from google.protobuf.message import Message

from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.tasks import shield

type Command = (
    pb.SetQuorumRequest | pb.DrainLearnerRequest | pb.RollBackFragmentRequest | pb.PromoteRequest
)

_MAX_REMEMBERED: Final = 256


class IdempotentRequests:
    """Runs each request once, and gives a repeated request the same response."""

    def __init__(self) -> None:
        self._answers: OrderedDict[tuple[type, str], asyncio.Task[Message]] = OrderedDict()

    async def do[R: Command, M: Message](
        self, work: Callable[[R], Coroutine[Any, Any, M]], request: R
    ) -> M:
        """Runs a request, or returns its earlier response. Failures are not remembered.

        The work continues if the caller disconnects.

        Args:
            work: carries out the request.
            request: its ``request_id`` is chosen by the caller.

        Raises:
            DilocoError: MALFORMED for an invalid id; any error of ``work``.
        """
        key = (type(request), check_id(request.request_id, "request_id"))
        task = self._answers.get(key)
        if task is None:
            task = asyncio.get_running_loop().create_task(work(request))
            task.add_done_callback(lambda done: self._ended(key, done))
            self._answers[key] = task
            while len(self._answers) > _MAX_REMEMBERED:
                self._answers.popitem(last=False)
        answer: Message = await shield(task)
        return answer  # type: ignore[return-value]

    def _ended(self, key: tuple[type, str], task: asyncio.Task[Message]) -> None:
        """Forgets a failed request, even if its caller has disconnected."""
        has_failed = task.cancelled() or task.exception() is not None
        if has_failed and self._answers.get(key) is task:
            del self._answers[key]
