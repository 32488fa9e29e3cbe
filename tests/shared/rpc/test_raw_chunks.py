"""Raw chunks are protobuf's wire format, byte for byte."""

import weakref

import pytest
from google.protobuf.message import DecodeError

from decoupled_diloco.codecs import CHUNK_BYTES, chunk_message
from decoupled_diloco.rpc.raw_chunks import (
    RawChunk,
    deserializer,
    raw_message,
    raw_messages,
    serialize,
)
from decoupled_diloco.v1.replication_pb2 import ReplicateResponse
from decoupled_diloco.v1.synchronizer_pb2 import PushRequest, WatchResponse

DATA = bytes(range(256)) * (CHUNK_BYTES // 256)

pytestmark = pytest.mark.parametrize("kind", [PushRequest, WatchResponse, ReplicateResponse])


@pytest.mark.parametrize("offset", [0, 1, 127, 128, 1 << 32, (1 << 64) - 1])
@pytest.mark.parametrize("size", [1, (1 << 16) - 1, 1 << 16, CHUNK_BYTES])
def test_a_raw_chunk_is_written_and_read_as_protobuf_does(kind, offset, size):
    wire = chunk_message(kind, offset, DATA[:size]).SerializeToString()
    assert raw_message(kind, offset, DATA[:size]).SerializeToString() == wire
    found = deserializer(kind.FromString)(wire)
    assert isinstance(found, RawChunk) == (len(wire) >= 1 << 16)
    assert found.HasField("chunk")
    assert (found.chunk.offset_bytes, bytes(found.chunk.data)) == (offset, DATA[:size])


def test_the_chunks_of_a_payload_cover_it_in_order(kind):
    chunks = [x.chunk for x in raw_messages(kind, DATA * 2 + b"end")]
    assert [x.offset_bytes for x in chunks] == [0, CHUNK_BYTES, 2 * CHUNK_BYTES]
    assert b"".join(x.data for x in chunks) == DATA * 2 + b"end"


def test_a_changed_message_means_what_it_means_to_protobuf(kind):
    wire = chunk_message(kind, 300, DATA[: 1 << 16]).SerializeToString()
    flipped = [
        wire[:at] + bytes([wire[at] ^ 1 << bit]) + wire[at + 1 :]
        for at in range(12)
        for bit in range(8)
    ]
    decode = deserializer(kind.FromString)
    for data in (*flipped, wire[:-1], wire + b"\0", wire + wire, wire + b"\xf8\x07\x01"):
        try:
            expected = kind.FromString(data).SerializeToString()
        except DecodeError:
            with pytest.raises(DecodeError):
                decode(data)
        else:
            assert decode(data).SerializeToString() == expected


def test_streams_share_a_serialized_chunk_only_while_one_holds_it(kind):
    first, second = (next(raw_messages(kind, DATA)) for _ in range(2))
    assert serialize(first) is serialize(second)
    others = (
        raw_messages(kind, DATA[::-1]),
        raw_messages(kind, DATA, CHUNK_BYTES // 2),
        raw_messages(WatchResponse if kind is PushRequest else PushRequest, DATA),
    )
    assert all(next(other) is not first for other in others)
    held = weakref.ref(first)
    del first, second
    assert held() is None
