"""The published model does not depend on the number of shards."""

import pytest

from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, running, settings_for, training

pytestmark = pytest.mark.asyncio

RUNS = {
    "bf16": {},
    "int4 with feedback": {
        "codec_up": "int4+zstd", "codec_down": "int4+zstd", "error_feedback": True,
    },
    "heloco": {"outer_optimizer": "heloco", "codec_down": "int8/32"},
    "sgd on averages": {"outer_optimizer": "sgd", "merge": "average", "codec_up": "fp32"},
    "rows": {"granularity": "row", "codec_up": "e3m0", "codec_down": "fp32"},
}  # fmt: skip


@pytest.mark.parametrize("name", RUNS)
async def test_one_two_and_four_shards_publish_the_same_bits(tmp_path, name):
    found = {}
    for num_shards in (1, 2, 4):
        run = settings_for(**RUNS[name])
        async with running(tmp_path / str(num_shards), num_shards, run) as replica:
            async with training(replica) as fleet:
                seed = fleet.digests()
                await fleet.rounds(2 * NUM_FRAGMENTS)
                found[num_shards] = fleet.digests()
            if num_shards > 1:
                assert not any(x.num_relayed for x in replica.engine.deps.shards.views)
    assert found[1] == found[2] == found[4]
    assert not set(seed) & set(found[1])
