"""The outgoing side of each learner's report stream.

A stream is opened by the learner's hello. The engine queues messages without waiting, and the call
sends them at the learner's pace. It is closed when the learner reconnects, is fenced or lets the
queue overflow, or when the term ends.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation

_MAX_QUEUED = 1024


class ReportStream:
    """An ordered queue of messages to one learner. A learner that does not read is disconnected.

    Args:
        incarnation: the incarnation that opened the stream.

    Attributes:
        closed: whether the stream has stopped sending and receiving.
    """

    def __init__(self, learner_id: str, incarnation: Incarnation) -> None:
        self.learner_id = learner_id
        self.incarnation = incarnation
        self._queue: deque[pb.ReportResponse] = deque()
        self._changed = asyncio.Event()
        self._error: Exception | None = None
        self.closed = False

    def send(self, message: pb.ReportResponse) -> bool:
        """Queues a message; does nothing on a closed stream.

        An unsent schedule is replaced by a schedule that follows it, or travels inside a pull.

        Returns:
            False if this call closed the stream because its queue was full.
        """
        if self.closed:
            return True
        if self._queue and self._queue[-1].HasField("schedule"):
            if message.HasField("schedule"):
                self._queue.pop()
            elif message.HasField("pull"):
                message.pull.schedule.CopyFrom(self._queue.pop().schedule)
        if len(self._queue) < _MAX_QUEUED:
            self._queue.append(message)
            self._changed.set()
            return True
        self._queue.clear()
        why = f"{self.learner_id} does not read its report stream"
        self.close(DilocoError(Reason.NO_PROGRESS, why))
        return False

    def close(self, error: Exception | None = None) -> None:
        """Ends the stream after the queued messages, with an error status if one is given."""
        if not self.closed:
            self.closed = True
            self._error = error
            self._changed.set()

    async def messages(self) -> AsyncIterator[pb.ReportResponse]:
        """Yields the queued messages until the stream ends.

        Raises:
            Exception: the error that the stream was closed with.
        """
        while self._queue or not self.closed:
            if self._queue:
                yield self._queue.popleft()
            else:
                self._changed.clear()
                await self._changed.wait()
        if self._error is not None:
            raise self._error
