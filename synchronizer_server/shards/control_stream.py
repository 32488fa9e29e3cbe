"""The receiving end of a control stream, at a shard or at a relay."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import MAX_LISTING_MESSAGE_BYTES
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import shard_pb2 as pb


class Obeying(ABC):
    """Carries out a synchronizer's commands in order, and queues their results.

    The queue ends with the first error that is not the result of a command.
    """

    def __init__(self) -> None:
        self._outbox: asyncio.Queue[pb.ControlResponse | Exception] = asyncio.Queue()
        self._tasks: dict[asyncio.Future[None], None] = {}
        self._last_seen_at = asyncio.get_running_loop().time()
        self._is_describing = False

    @property
    def _silent_s(self) -> float:
        """The seconds for which this end has been listening for the next command or heartbeat."""
        now = asyncio.get_running_loop().time()
        return 0.0 if self._is_describing else now - self._last_seen_at

    @abstractmethod
    async def _describe(self, run: pb.ShardRun, description: str) -> None:
        """Sets up the run from its whole description. Later commands wait for this."""

    @abstractmethod
    def _obey(self, request: pb.ControlRequest) -> None:
        """Starts any other command."""

    async def _read(self, requests: AsyncIterator[pb.ControlRequest]) -> None:
        description = ""
        async for request in requests:
            self._last_seen_at = asyncio.get_running_loop().time()
            if request.HasField("run"):
                description += request.run.description_json
                if len(description) > MAX_LISTING_MESSAGE_BYTES:
                    raise malformed("the description of the run does not end")
                if not request.run.is_continued:
                    self._is_describing = True
                    await self._describe(request.run, description)
                    self._is_describing = False
                    description = ""
            elif request.WhichOneof("kind") is not None:
                self._obey(request)
        raise DilocoError(Reason.UNAVAILABLE, "the synchronizer ended the control stream")

    def _end(self, error: Exception) -> None:
        # Cancel at once, or a task could overwrite a file that the next session has prepared.
        for task in self._tasks:
            task.cancel()
        self._outbox.put_nowait(error)

    def _spawn(self, work: Awaitable[None]) -> asyncio.Future[None]:
        def finished(task: asyncio.Future[None]) -> None:
            del self._tasks[task]
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self._end(error)

        task = asyncio.ensure_future(work)
        self._tasks[task] = None
        task.add_done_callback(finished)
        return task

    def _answer(self, number: int, work: Awaitable[pb.ControlResponse | None]) -> None:
        result = asyncio.ensure_future(work)

        async def answer() -> None:
            try:
                response = await result or pb.ControlResponse()
            except DilocoError as error:
                response = self._failure(error)
            response.number = number
            self._outbox.put_nowait(response)

        self._spawn(answer()).add_done_callback(lambda _: result.cancel())

    def _failure(self, error: DilocoError) -> pb.ControlResponse:
        """Returns the result of a command that has failed."""
        return pb.ControlResponse(reason=error.reason, message=error.message)
