"""The stubs and the figures of `make bench-load` and `make bench-memory`."""

from __future__ import annotations

import numpy as np
import pytest

from benchmarks.harness.latency_synchronizer import p99_ms
from benchmarks.speed.memory import Run
from benchmarks.speed.wire_stubs import Crowd, until
from tests.support.synchronizer.fake_learner import make_settings, serving


@pytest.mark.asyncio
async def test_stubs_are_merged_and_their_pushes_fail_in_every_way() -> None:
    settings = make_settings(
        num_learners=3, num_fragments=4, sync_interval=4, codec_up="bf16", push_floor_s=30.0,
        heartbeat_timeout_s=30.0,
    )  # fmt: skip
    async with (
        serving(settings=settings) as fleet,
        Crowd(fleet.address, (4, 64), pace_s=0.02, fail_every=4).running() as crowd,
    ):
        await crowd.grow(3)
        await until(lambda: crowd.answers.keys() > {"NON_FINITE", "CORRUPT", "OFFSET_MISMATCH"})
        await crowd.rounds(5)
        assert crowd.answers[""]


def test_the_p99_is_rounded_up_and_leaves_out_one_in_a_hundred() -> None:
    assert p99_ms(np.array([90, 9, 0, 1])) == 2
    assert p99_ms(np.array([90, 8, 0, 2])) == 4


def test_growth_is_that_of_the_second_half() -> None:
    cycles = [1.0, 2.0, 3.0, 4.0]
    assert Run({}, {}, cycles, [1.0, 2.0, 3.0, 3.0]).growth() == 0.0
    assert Run({}, {}, cycles, [3.0, 3.0, 3.0, 4.0]).growth() == 0.25
