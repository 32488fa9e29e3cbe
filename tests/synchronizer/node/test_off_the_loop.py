"""Work that grows with the number of tensors must not keep the leader from renewing its lease."""

import threading

import pytest

from synchronizer_server.capacity import flattening
from tests.support.synchronizer.shard_kit import running, settings_for, training

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


@pytest.mark.parametrize("num_shards", [1, 2])
async def test_each_term_estimates_its_flattening_in_a_runner(tmp_path, monkeypatch, num_shards):
    estimate = flattening.busiest_times_s
    calls = []

    def record(layout, run, num_shards):
        is_on_loop = threading.current_thread() is threading.main_thread()
        calls.append((is_on_loop, num_shards))
        return estimate(layout, run, num_shards)

    monkeypatch.setattr(flattening, "busiest_times_s", record)
    run = settings_for(recipe="fast", outer_optimizer="isoloco-dense")
    for term in (1, 2):
        async with running(tmp_path, num_shards, run) as replica, training(replica) as fleet:
            await fleet.rounds(1)
        assert calls == [(False, num_shards)] * term
