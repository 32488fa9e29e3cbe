"""Sends and receives large chunks without protobuf's copies, in the same wire format.

Protobuf copies a ``bytes`` field four times on its way out and twice on its way in. A message that
holds only a large chunk is therefore represented by a `RawChunk`, which refers to the payload or to
the received buffer, and reads like the message that it stands for.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, cast
from weakref import WeakValueDictionary

import grpc.aio
from google.protobuf.message import Message

from decoupled_diloco.codecs import CHUNK_BYTES, Payload, chunk_message, iter_chunks
from decoupled_diloco.v1.replication_pb2 import ReplicateResponse
from decoupled_diloco.v1.shard_pb2 import ReadResponse, WriteRequest
from decoupled_diloco.v1.synchronizer_pb2 import (
    PushRequest,
    RecoverRequest,
    RecoverResponse,
    WatchResponse,
)

_KINDS: Final = (PushRequest, WatchResponse, ReplicateResponse, ReadResponse, WriteRequest)
_MIN_BYTES: Final = 1 << 16
_OFFSET_TAG: Final = b"\x08"
_DATA_TAG: Final = b"\x12"
_MAX_PREFIX_BYTES: Final = 32

type BulkMessage = (
    PushRequest
    | WatchResponse
    | ReplicateResponse
    | ReadResponse
    | WriteRequest
    | RecoverRequest
    | RecoverResponse
)


class _Chunk(NamedTuple):
    offset_bytes: int
    data: Payload
    stripe: int = 0


class RawChunk:
    """Stands for a message of type ``kind`` in which only ``chunk`` is set."""

    __slots__ = ("__weakref__", "_serialized", "_source", "chunk", "kind")

    def __init__(
        self, kind: type[Message], offset: int, data: Payload, source: object = None
    ) -> None:
        self.kind = kind
        self.chunk = _Chunk(offset, data)
        self._serialized = b""
        self._source = source  # kept alive, so that its id is not reused while this is in flight

    def WhichOneof(self, _: str) -> str:  # noqa: N802
        """As in protobuf."""
        return "chunk"

    def HasField(self, name: str) -> bool:  # noqa: N802
        """As in protobuf."""
        return name == "chunk"

    def SerializeToString(self) -> bytes:  # noqa: N802
        """As in protobuf."""
        if not self._serialized:
            offset, data, _ = self.chunk
            self._serialized = b"".join((_prefix(self.kind, offset, len(data)), data))
        return self._serialized

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        """Returns the default of every other field."""
        if name not in self.kind.DESCRIPTOR.fields_by_name:
            raise AttributeError(name)
        return getattr(self.kind(), name)


_IN_FLIGHT: Final[WeakValueDictionary[object, RawChunk]] = WeakValueDictionary()


def raw_message[Bulk: BulkMessage](kind: type[Bulk], offset: int, data: Payload) -> Bulk:
    """Like `chunk_message`, for a stream that uses `serialize`. ``data`` must not change."""
    if len(data) < _MIN_BYTES or kind not in _KINDS:
        return chunk_message(kind, offset, data)
    return cast("Bulk", RawChunk(kind, offset, data))


def raw_messages[Bulk: BulkMessage](
    kind: type[Bulk], payload: Payload, chunk_bytes: int = CHUNK_BYTES
) -> Iterator[Bulk]:
    """Returns the `raw_message` of each chunk of a payload, in order.

    Streams that are sending the same chunk at the same time share one serialized copy of it.
    """
    for number, data in enumerate(iter_chunks(payload, 0, chunk_bytes)):
        offset = number * chunk_bytes
        if len(data) < _MIN_BYTES:
            yield chunk_message(kind, offset, data)
        else:
            key = kind, id(payload), offset, len(data)
            yield cast("Bulk", _IN_FLIGHT.setdefault(key, RawChunk(kind, offset, data, payload)))


def serialize(message: Message | RawChunk) -> bytes:
    """A serializer for gRPC that also takes raw chunks."""
    return message.SerializeToString()


def deserializer(decode: Callable[[bytes], object]) -> Callable[[bytes], object]:
    """Wraps the ``FromString`` of a message type, so that it returns large chunks raw."""
    kind = getattr(decode, "__self__", None)
    if kind not in _KINDS:
        return decode
    return lambda data: parse_raw(cast("type[Message]", kind), data) or decode(data)


def with_raw_chunks(channel: grpc.aio.Channel) -> grpc.aio.Channel:
    """Returns a channel on which a stub sends and receives raw chunks."""
    return cast("grpc.aio.Channel", _RawChannel(channel))


class _RawChannel:
    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    def __getattr__(self, shape: str) -> Callable[..., object]:
        def method(name: str, *, response_deserializer: Any, **options: object) -> object:  # noqa: ANN401
            options["request_serializer"] = serialize
            options["response_deserializer"] = deserializer(response_deserializer)
            return getattr(self._channel, shape)(name, **options)

        return method


def parse_raw(kind: type[Message], data: bytes) -> RawChunk | None:
    """Recognizes exactly what `RawChunk` serializes to. Protobuf parses or refuses all else."""
    if len(data) < _MIN_BYTES or not data.startswith(_chunk_tag(kind)):
        return None
    head = data[:_MAX_PREFIX_BYTES]
    offset = 0
    _, at = _read_varint(head, 1)
    if head.startswith(_OFFSET_TAG, at):
        offset, at = _read_varint(head, at + 1)
    _, at = _read_varint(head, at + 1)
    if offset >> 64 or data[:at] != _prefix(kind, offset, len(data) - at):
        return None
    return RawChunk(kind, offset, memoryview(data)[at:])


def _chunk_tag(kind: type[Message]) -> bytes:
    return _varint(kind.DESCRIPTOR.fields_by_name["chunk"].number << 3 | 2)


def _prefix(kind: type[Message], offset: int, num_bytes: int) -> bytes:
    """Returns the bytes of a message that precede its chunk's data."""
    fields = (_OFFSET_TAG + _varint(offset) if offset else b"") + _DATA_TAG + _varint(num_bytes)
    return _chunk_tag(kind) + _varint(len(fields) + num_bytes) + fields


def _varint(number: int) -> bytes:
    groups = bytearray()
    while number >> 7:
        groups.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*groups, number))


def _read_varint(data: bytes, start: int) -> tuple[int, int]:
    """Returns the number at an index, and the index after it."""
    number = 0
    for at in range(start, len(data)):
        number |= (data[at] & 0x7F) << 7 * (at - start)
        if data[at] < 0x80:
            return number, at + 1
    return number, len(data)
