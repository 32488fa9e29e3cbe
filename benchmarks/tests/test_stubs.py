"""The stubs behind the light clients of `make bench-sharding`."""

import pytest

from benchmarks.speed.wire_stubs import Crowd, equal_tensors
from tests.support.synchronizer.fake_learner import make_settings, serving


@pytest.mark.asyncio
async def test_stubs_are_merged() -> None:
    settings = make_settings(
        num_learners=3, num_fragments=4, sync_interval=4, codec_up="bf16", push_floor_s=30.0,
        heartbeat_timeout_s=30.0,
    )  # fmt: skip
    async with (
        serving(settings=settings) as fleet,
        Crowd(fleet.address, equal_tensors(4, 64), pace_s=0.02).running() as crowd,
    ):
        await crowd.grow(3)
        await crowd.rounds(5)
        assert crowd.answers[""]
