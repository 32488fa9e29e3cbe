"""Sending inner state from its tensors, and receiving it into new ones."""

import asyncio
import hashlib
import json

import pytest
import safetensors.torch
import torch
import xxhash
from torch.multiprocessing.reductions import StorageWeakRef

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import types_pb2
from learner_client.checkpoint.transfer import IncomingTensors, OutgoingTensors
from learner_client.core.progress import ProgressMeter
from learner_client.transport.runtime import Runtime

STATE = {
    "flag": torch.tensor(True),
    "odd": torch.arange(3, dtype=torch.bfloat16),
    "empty": torch.empty(0, 2),
    "count": torch.tensor(7),
    "matrix": torch.arange(6.0).view(2, 3),
}
PAYLOAD = safetensors.torch.save(STATE, {"from": "the library"})


def incoming(payload, digest=None, max_bytes=1 << 30):
    digest = digest or hashlib.sha256(payload).digest()
    encoding = types_pb2.Encoding(codec="safetensors", payload_bytes=len(payload), digest=digest)
    return IncomingTensors(encoding, max_bytes)


def receive(state, payload, size=7):
    for offset in range(0, len(payload), size):
        state.add(offset, payload[offset : offset + size])
    return state.finish()


def reason_of(work):
    with pytest.raises(DilocoError) as refused:
        work()
    return refused.value.reason


def test_sent_chunks_are_a_safetensors_file_with_the_announced_digest():
    state = STATE | {"large": torch.rand(CHUNK_BYTES // 2 + 1), "turned": STATE["matrix"].T}
    outgoing = OutgoingTensors(state)
    encoding = asyncio.run(outgoing.describe(Runtime(), ProgressMeter()))
    chunks = list(outgoing.take_chunks())
    assert all(0 < len(x) <= CHUNK_BYTES for x in chunks)
    payload = b"".join(chunks)
    assert encoding.payload_bytes == len(payload)
    assert encoding.digest == xxhash.xxh3_128_digest(payload)
    torch.testing.assert_close(safetensors.torch.load(payload), state)


def test_each_tensor_is_sent_from_its_own_memory_and_then_released():
    state = {name: torch.zeros(CHUNK_BYTES // 4) for name in "abcd"}
    storages = [StorageWeakRef(x.untyped_storage()) for x in state.values()]
    outgoing = OutgoingTensors(state)
    state.clear()
    held = [sum(not x.expired() for x in storages) for _ in outgoing.take_chunks()]
    assert held == [4, 4, 3, 2, 1]
    assert all(x.expired() for x in storages)


@pytest.mark.parametrize("size", [1, 7, 8, 1000])
@pytest.mark.parametrize("digest", [None, xxhash.xxh3_128_digest(PAYLOAD)], ids=["sha", "xxh3"])
def test_payload_of_the_library_is_received_in_chunks_of_any_size(size, digest):
    torch.testing.assert_close(dict(receive(incoming(PAYLOAD, digest), PAYLOAD, size)), STATE)


def test_no_state_comes_from_a_payload_with_any_byte_changed_or_missing():
    for at in range(len(PAYLOAD)):
        damaged = PAYLOAD[:at] + bytes([PAYLOAD[at] ^ 1]) + PAYLOAD[at + 1 :]
        assert reason_of(lambda x=damaged: receive(incoming(PAYLOAD), x, 99)) is Reason.CORRUPT
        short = PAYLOAD[:at]
        assert reason_of(lambda x=short: receive(incoming(PAYLOAD), x, 99)) is Reason.TRUNCATED


def test_misplaced_and_excess_bytes_are_refused():
    assert reason_of(lambda: incoming(PAYLOAD).add(1, b"x")) is Reason.OFFSET_MISMATCH
    assert reason_of(lambda: receive(incoming(PAYLOAD), PAYLOAD + b"x")) is Reason.OVERSIZED
    assert reason_of(lambda: incoming(PAYLOAD, max_bytes=10)) is Reason.OVERSIZED


GOOD = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}


@pytest.mark.parametrize(
    "header",
    [
        [],
        {},
        {"a": None},
        {"a": GOOD, "overlapping": GOOD},
        {"a": GOOD | {"dtype": "pickle"}},
        {"a": GOOD | {"shape": [-1, -2]}},
        {"a": GOOD | {"shape": [2.0]}},
        {"a": GOOD | {"shape": [1 << 40], "data_offsets": [0, 1 << 42]}},
        {"a": GOOD, "b": GOOD | {"shape": [0, 1 << 70], "data_offsets": [8, 8]}},
        {"a": GOOD | {"shape": [1], "data_offsets": [4, 8]}},
    ],
)
def test_header_that_does_not_describe_the_data_is_corrupt(header):
    text = json.dumps(header).encode()
    payload = len(text).to_bytes(8, "little") + text + bytes(8)
    assert reason_of(lambda: receive(incoming(payload), payload)) is Reason.CORRUPT
