"""Payloads travel in large chunks only on a fast link, and only to a peer that accepts them."""

import asyncio

import numpy as np
import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import CHUNK_BYTES, MAX_CHUNK_BYTES, Stager
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client import Learner
from tests.support.synchronizer.fake_learner import make_settings, serving

pytestmark = pytest.mark.asyncio


async def sizes_of_first_chunks(fleet, learner):
    """Watches under a learner's name without offering a chunk size."""
    request = pb.WatchRequest(watcher_id="a", incarnation=incarnation_to(learner.incarnation))
    call, sizes = fleet.stub.Watch(request), set()
    while not (message := await call.read()).HasField("caught_up"):
        if message.HasField("chunk") and not message.chunk.offset_bytes:
            sizes.add(len(message.chunk.data))
    call.cancel()
    return sizes


@pytest.mark.parametrize(
    ("codec", "size", "seconds", "largest"),
    [
        ("fp32", 1_100_000, 1000.0, CHUNK_BYTES),
        ("fp32", 1_100_000, 0.0, MAX_CHUNK_BYTES),
        ("fp32", 500_001, 0.0, 2_000_004),
        ("bf16", 600_001, 0.0, 1_200_002),
    ],
    ids=["slow", "fast", "whole fp32", "whole bf16"],
)
async def test_round_uses_the_chunks_of_its_link(codec, size, seconds, largest, monkeypatch):
    model = torch.nn.ParameterList(torch.zeros(size) for _ in range(2))
    settings = make_settings(
        num_learners=1, num_fragments=2, overlap=1, codec_up=codec, codec_down=codec
    )
    first_chunks, add = [], Stager.add

    def counted(stager, offset, data):
        first_chunks.extend([] if offset else [len(data)])
        add(stager, offset, data)

    async with (
        serving(settings=settings) as fleet,
        asyncio.timeout(40),
        # On a busy machine, loopback would pass for a long link, whose stripes have other chunks.
        Learner(model, address=fleet.address, learner_id="a", connections=1) as learner,
    ):
        monkeypatch.setattr(Stager, "add", counted)
        fleet.engine.codecs.observe("a", 10**10, seconds)
        for parameter in model:
            parameter.detach().add_(0.5)
        learner.step(num_tokens=1)
        await until(lambda: learner.wait_synced(global_step=1))
        assert first_chunks == [largest, largest]
        np.testing.assert_allclose(learner._session.exchange.bases[1], 0.5, rtol=1e-6)
        assert await sizes_of_first_chunks(fleet, learner) == {CHUNK_BYTES}
