"""Shards send large chunks only to a learner whose link the leader has measured as fast."""

import pytest

from decoupled_diloco.codecs import CHUNK_BYTES, MAX_CHUNK_BYTES
from decoupled_diloco.rpc.range_updates import RangeUpdate
from synchronizer_server.fragments.auto_codecs import AutoCodecs
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, running, settings_for, training

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


@pytest.mark.parametrize(
    ("carried", "largest"), [(CHUNK_BYTES, CHUNK_BYTES), (MAX_CHUNK_BYTES, 2 * CHUNK_BYTES)]
)
async def test_range_arrives_in_the_chunks_of_its_link(tmp_path, monkeypatch, carried, largest):
    """The largest range has two slabs, or 2 MiB in fp32."""
    sizes, take = [], RangeUpdate.take

    def counted(update, response):
        sizes.append(len(response.chunk.data))
        take(update, response)

    monkeypatch.setattr(RangeUpdate, "take", counted)
    monkeypatch.setattr(AutoCodecs, "chunk_bytes", lambda *_: carried)
    run = settings_for(codec_down="fp32")
    async with running(tmp_path, 2, run) as replica, training(replica) as fleet:
        await fleet.rounds(NUM_FRAGMENTS)
    assert max(sizes) == largest
