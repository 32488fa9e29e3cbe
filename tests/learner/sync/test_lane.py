"""The main stream of a recovery in lanes, between two single processes."""

from types import SimpleNamespace

import pytest
import torch
import xxhash

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from learner_client.checkpoint.transfer import IncomingTensors, OutgoingTensors
from learner_client.core.progress import ProgressMeter
from learner_client.sync import lane
from learner_client.sync.lane import DIGEST_BYTES, Lane
from tests.support.learner.learner_kit import scripted_runtime

pytestmark = pytest.mark.asyncio

STATE = {"moment": torch.arange(60.0)}
RUNTIME = scripted_runtime(0)
LINK = SimpleNamespace(runtime=RUNTIME, routes=None, name="a")
GRANT = SimpleNamespace(incarnation=Incarnation(1, 1))


async def donate(monkeypatch) -> tuple[bytes, list[bytes], lane.IncomingInLane]:
    """Returns the main stream, the windows, and a receiver whose lane delivers those windows."""
    windows = []

    async def send(_lane, window):
        windows.append(bytes(window))

    async def receive(_lane, _num_bytes, digest):
        return next(x for x in windows if xxhash.xxh3_128_digest(x) == digest)

    monkeypatch.setattr(Lane, "send", send)
    monkeypatch.setattr(Lane, "receive", receive)
    monkeypatch.setattr(lane, "WINDOW_BYTES", 100)
    sender = lane.OutgoingInLane(OutgoingTensors(STATE), LINK, GRANT, pb.Donate(max_lanes=4))
    encoding = await sender.describe(RUNTIME, ProgressMeter())
    stream = b"".join([chunk async for chunk in sender.chunks(RUNTIME)])
    assert len(stream) == encoding.payload_bytes
    header = lane.without_lanes(pb.RecoverHeader(encoding=encoding, lanes=sender.lanes))
    state = IncomingTensors(header.encoding, 1 << 20)
    return stream, windows, lane.IncomingInLane(state, LINK, GRANT, sender.lanes)


@pytest.mark.parametrize("chunk_bytes", [1, 23, 1000])
async def test_the_state_arrives_however_the_main_stream_is_cut(monkeypatch, chunk_bytes):
    stream, windows, receiver = await donate(monkeypatch)
    assert [len(x) for x in windows] == [100, 100, 40]
    assert stream.endswith(b"".join(map(xxhash.xxh3_128_digest, windows)) + b".")
    for start in range(0, len(stream), chunk_bytes):
        await receiver.take(start, stream[start : start + chunk_bytes], RUNTIME)
    assert torch.equal(receiver.finish()["moment"], STATE["moment"])


@pytest.mark.parametrize("missing_bytes", [1, 2, 3 * DIGEST_BYTES + 2])
async def test_a_main_stream_that_ends_early_is_refused(monkeypatch, missing_bytes):
    stream, _, receiver = await donate(monkeypatch)
    await receiver.take(0, stream[:-missing_bytes], RUNTIME)
    with pytest.raises(DilocoError) as raised:
        receiver.finish()
    assert raised.value.reason is Reason.TRUNCATED


async def test_a_digest_beyond_the_last_window_is_refused(monkeypatch):
    stream, _, receiver = await donate(monkeypatch)
    with pytest.raises(DilocoError, match="more windows than it has announced"):
        await receiver.take(0, stream + bytes(DIGEST_BYTES), RUNTIME)
