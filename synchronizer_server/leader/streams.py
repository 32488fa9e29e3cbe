"""The outgoing side of each learner's report stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation

_MAX_QUEUED = 1024


class ReportStream:
    """An ordered queue of messages to one learner. A learner that does not read is disconnected.

    Args:
        learner_id: the learner.
        incarnation: the incarnation that opened the stream.
    """

    def __init__(self, learner_id: str, incarnation: Incarnation) -> None:
        self.learner_id = learner_id
        self.incarnation = incarnation
        self._queue: asyncio.Queue[pb.ReportResponse | None] = asyncio.Queue()
        self._error: Exception | None = None
        self._closed = False

    @property
    def closed(self) -> bool:
        """Whether the stream has stopped sending and receiving."""
        return self._closed

    def send(self, message: pb.ReportResponse) -> bool:
        """Queues a message; does nothing on a closed stream.

        Returns:
            False if this call closed the stream because its queue was full.
        """
        if self._closed:
            return True
        if self._queue.qsize() < _MAX_QUEUED:
            self._queue.put_nowait(message)
            return True
        while not self._queue.empty():
            self._queue.get_nowait()
        self.close(
            DilocoError(Reason.NO_PROGRESS, f"{self.learner_id} does not read its report stream")
        )
        return False

    def close(self, error: Exception | None = None) -> None:
        """Ends the stream after the queued messages, with an error status if one is given."""
        if not self._closed:
            self._closed = True
            self._error = error
            self._queue.put_nowait(None)

    async def messages(self) -> AsyncIterator[pb.ReportResponse]:
        """Yields the queued messages until the stream ends.

        Raises:
            Exception: the error that the stream was closed with.
        """
        while (message := await self._queue.get()) is not None:
            yield message
        if self._error is not None:
            raise self._error
