"""The stream between leader and owner, with attachments and heartbeats in both directions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final, Generic, TypeVar

from decoupled_diloco.codecs import (
    CHUNK_BYTES,
    Payload,
    Stager,
    chunk_message,
    iter_chunks,
    payload_digest,
)
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import owner_pb2 as pb
from synchronizer_server.election.authentication import Handshake

Message = TypeVar("Message", pb.OwnRequest, pb.OwnResponse)

MakePayload = Callable[[], Payload]
"""Runs in a thread, when its message is next: what waits in an outbox takes no memory yet."""

_BEATS_PER_TIMEOUT: Final = 4
_MOST_BYTES_PER_ELEMENT: Final = 6
"""No codec takes more, its headers aside."""


def handshake_of(claim: Claim, nonce: bytes, hello: pb.OwnerHello) -> Handshake:
    """What both ends sign. No standby's id has a space, so no proof serves for the other kind."""
    name = f"owner {hello.address}"
    return Handshake(claim=claim, standby_id=name, leader_nonce=nonce, standby_nonce=hello.nonce)


class Outbox(Generic[Message]):
    """What one end says, in order.

    Args:
        kind: its messages.
    """

    def __init__(self, kind: type[Message]) -> None:
        self._kind: type[Message] = kind
        self._queue: asyncio.Queue[tuple[Message, MakePayload | None] | DilocoError]
        self._queue = asyncio.Queue()

    def send(self, message: Message, attached: MakePayload | None = None) -> None:
        """Queues a message; never waits."""
        self._queue.put_nowait((message, attached))

    def close(self, error: DilocoError) -> None:
        """Drops what is queued, and ends `messages` with an error."""
        while not self._queue.empty():
            self._queue.get_nowait()
        self._queue.put_nowait(error)

    async def messages(self, timeout_s: float) -> AsyncGenerator[Message, None]:
        """The stream, for a peer that gives up after ``timeout_s`` seconds of silence."""
        beat_s, loop = timeout_s / _BEATS_PER_TIMEOUT, asyncio.get_running_loop()
        while True:
            try:
                async with asyncio.timeout(beat_s):
                    item = await self._queue.get()
            except TimeoutError:
                item = self._kind(), None
            if isinstance(item, DilocoError):
                raise item
            message, attached = item
            payload: Payload = b""
            if attached is not None:
                making = loop.run_in_executor(None, _attach, message.attachment, attached)
                while not (await asyncio.wait([making], timeout=beat_s))[0]:
                    yield self._kind()  # rebuilding an older base of a large fragment takes seconds
                payload = making.result()
                del making
            yield message
            for number, data in enumerate(iter_chunks(payload)):
                yield chunk_message(self._kind, number * CHUNK_BYTES, data)


def _attach(attachment: pb.Attachment, make: MakePayload) -> Payload:
    payload = make()
    attachment.num_bytes = len(payload)
    attachment.digest = payload_digest(payload, PROTOCOL_VERSION)
    return payload


async def read(messages: AsyncIterator[Message], timeout_s: float) -> Message:
    """The next message.

    Raises:
        DilocoError: UNAVAILABLE at the end of the stream, and after ``timeout_s`` of silence.
    """
    try:
        async with asyncio.timeout(timeout_s):
            return await anext(messages)
    except TimeoutError:
        raise DilocoError(Reason.UNAVAILABLE, f"no message arrived for {timeout_s:g} s") from None
    except StopAsyncIteration:
        raise DilocoError(Reason.UNAVAILABLE, "the stream has ended") from None


async def read_whole(
    messages: AsyncIterator[Message], timeout_s: float, layout: Layout
) -> tuple[Message, Payload]:
    """The next message and its attachment, which is empty where it has none.

    Raises:
        DilocoError: as `read` and `Stager`; MALFORMED.
    """
    message = await read(messages, timeout_s)
    num_bytes = message.attachment.num_bytes
    if not num_bytes:
        return message, b""
    most = _MOST_BYTES_PER_ELEMENT * max(x.num_elements for x in layout.fragments) + CHUNK_BYTES
    stager = Stager(num_bytes, message.attachment.digest, most)
    while stager.num_bytes < num_bytes:
        chunk = (await read(messages, timeout_s)).chunk
        if not (data := chunk.data):
            raise malformed("an attachment is incomplete")
        stager.add(chunk.offset_bytes, data)
    return message, stager.finish()
