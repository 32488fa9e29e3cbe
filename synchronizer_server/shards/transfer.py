"""Sends and receives the files of a range, which check themselves, in chunks."""

import asyncio
import io
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import grpc.aio

from decoupled_diloco.codecs import Payload, Stager, iter_chunks
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Share
from decoupled_diloco.outer.state import MAX_EXTRA
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.rpc.raw_chunks import raw_message
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.storage.fragment_files import checksum_of
from decoupled_diloco.storage.range_files import Position, RangeFile, Rebuilt, apply_file, using
from decoupled_diloco.v1 import shard_pb2 as pb

_MAX_BYTES_PER_ELEMENT: Final = 4 * (3 + MAX_EXTRA)
"""The largest state of any outer optimizer."""
_MAX_HEADER_BYTES: Final = 1 << 13


class Outgoing(NamedTuple):
    """A file that is ready to be sent."""

    header: pb.RangeFile
    parts: Sequence[Payload]

    @classmethod
    def of(cls, file: RangeFile, parts: Sequence[Payload]) -> Outgoing:
        """Describes the contents of a file. It hashes them: not for the event loop."""
        header = pb.RangeFile(
            fragment=file.fragment,
            term=file.position.term,
            global_step=file.position.global_step,
            is_entry=file.is_entry,
            num_bytes=sum(map(len, parts)),
            digest=bytes.fromhex(checksum_of(parts)),
        )
        return cls(header, parts)

    def messages[Message: (pb.ReadResponse, pb.WriteRequest)](
        self, kind: type[Message]
    ) -> Iterator[Message]:
        """Yields the header, then the chunks."""
        yield kind(file=self.header)
        offset = 0
        for part in self.parts:
            for data in iter_chunks(part):
                yield raw_message(kind, offset, data)
                offset += len(data)


class Incoming(NamedTuple):
    """A file that has arrived whole."""

    file: RangeFile
    content: memoryview

    def apply(self, before: Rebuilt | None) -> Rebuilt:
        """See `apply_file`. Raises DilocoError STORE_CORRUPT."""
        with using(self.file.name):
            return apply_file(self.file, io.BytesIO(self.content), before)


async def receive_files[Message: (pb.ReadResponse, pb.WriteRequest)](
    messages: AsyncIterable[Message],
    share: Share,
    size_of: Callable[[int], int],
    on_bytes: Callable[[int], object] = lambda _: None,
) -> AsyncGenerator[Incoming]:
    """Yields the files in a stream.

    Args:
        messages: the stream.
        share: the shard whose files they are.
        size_of: returns the elements of a fragment's range, which bounds the size of its files.
        on_bytes: called with the size of each chunk.

    Raises:
        DilocoError: the stream is invalid.
    """
    current: tuple[RangeFile, Stager] | None = None
    async for message in messages:
        if message.WhichOneof("kind") == "file" and current is None:
            x = message.file
            most = _MAX_BYTES_PER_ELEMENT * size_of(x.fragment) + _MAX_HEADER_BYTES
            file = RangeFile(share, x.fragment, Position(x.term, x.global_step), x.is_entry)
            current = file, Stager(x.num_bytes, x.digest, most)
            continue
        if message.WhichOneof("kind") != "chunk" or current is None:
            raise malformed("the files of a range came out of order")
        file, stager = current
        data = message.chunk.data
        stager.add(message.chunk.offset_bytes, data)
        on_bytes(len(data))
        if stager.is_whole:
            current = None
            yield Incoming(file, stager.finish())
    if current is not None:
        raise DilocoError(Reason.TRUNCATED, f"the stream ended within {current[0].name}")


async def response_of[T](call: Awaitable[T]) -> T:
    """Returns the response of a call. Raises DilocoError."""
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise error_from_rpc(error) from None
    except asyncio.CancelledError:
        # gRPC also raises this in a task that was not cancelled, when its channel is closed.
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise
        raise DilocoError(Reason.UNAVAILABLE, "the connection to the shard was closed") from None


async def responses_of[T](call: grpc.aio.UnaryStreamCall[Any, T]) -> AsyncGenerator[T]:
    """Yields the responses of a call, and cancels it when closed. Raises DilocoError."""
    try:
        responses = aiter(call)
        while (response := await response_of(anext(responses, None))) is not None:
            yield response
    finally:
        call.cancel()
