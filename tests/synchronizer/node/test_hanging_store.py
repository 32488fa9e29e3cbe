"""A write that hangs fails the probes and shows everywhere, but a long one or a load does not."""

import asyncio
import math
import os
import threading
from pathlib import Path

import aiohttp
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from benchmarks.harness.polling import until
from decoupled_diloco.layout import Strategy, TensorSpec, build_layout
from decoupled_diloco.rpc.channel import open_channel
from diloco_fleet.local.plan import free_ports
from synchronizer_server.core.health.verdict import write_limit_s
from synchronizer_server.runner import ThreadRunner
from synchronizer_server.stats.timings import StoreWatch
from tests.support.synchronizer import shard_kit
from tests.support.synchronizer.fake_learner import PATIENCE_S

PROBES = ("/healthz?check=store", "/readyz", "/healthz")


def test_a_write_gets_time_for_the_tensors_that_it_may_hold() -> None:
    tensors = [TensorSpec(name=f"w{i}", shape=(25_000, 10_000), dtype="float32") for i in range(4)]
    layout = build_layout(tensors, strategy=Strategy.BALANCED, num_fragments=4, overlap=2)
    assert write_limit_s(None, is_whole_model=True) == 10
    assert write_limit_s(layout, is_whole_model=False) == 10 + 300
    assert write_limit_s(layout, is_whole_model=True) == 10 + 1200


@pytest.mark.asyncio
@pytest.mark.parametrize(("limit_s", "hangs"), [(10.0, True), (100.0, False), (math.inf, False)])
async def test_a_job_keeps_the_limit_of_the_role_in_which_it_began(
    limit_s: float, hangs: bool, tmp_path: Path
) -> None:
    now_s = 0.0
    limits_s = [limit_s]
    returns = threading.Event()
    runner = ThreadRunner("store")
    watch = StoreWatch(runner, tmp_path, lambda: now_s)
    job = runner.submit(returns.wait)
    watching = asyncio.create_task(watch.run(lambda: limits_s.pop() if limits_s else math.inf))
    try:
        await until(lambda: not limits_s)
        now_s = 50.0
        assert bool(watch.describe_hang()) == hangs
    finally:
        returns.set()
    await job
    await until(lambda: watch.free_bytes)
    assert not watch.describe_hang()
    watching.cancel()
    runner.close()


@pytest.mark.asyncio
@pytest.mark.integration
async def test_a_hang_shows_in_probes_page_and_metrics_until_the_write_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    works = threading.Event()
    works.set()
    fsync = os.fsync
    monkeypatch.setattr(os, "fsync", lambda file: works.wait(PATIENCE_S) and fsync(file))
    monkeypatch.setattr("synchronizer_server.server.INTERVAL_S", 0.02)
    monkeypatch.setattr("synchronizer_server.stats.timings.INTERVAL_S", 0.02)
    address = f"127.0.0.1:{free_ports(0)[0]}"
    patience = aiohttp.ClientTimeout(PATIENCE_S)
    async with (
        shard_kit.scripted(tmp_path, 1, http_address=address) as fleet,
        aiohttp.ClientSession(f"http://{address}", timeout=patience) as client,
        open_channel(fleet.replica.address, "test") as channel,
    ):

        async def get(path: str) -> tuple[int, str]:
            async with client.get(path) as response:
                return response.status, await response.text()

        checks = aiter(HealthStub(channel).Watch(HealthCheckRequest(), timeout=PATIENCE_S))
        assert (await anext(checks)).status == HealthCheckResponse.SERVING
        await fleet.round()
        works.clear()
        held = asyncio.create_task(fleet.round())
        try:
            await until(lambda: any(x.state == "persisting" for x in fleet.engine.state.rounds))
            watch = fleet.replica.server._store_watch
            await until(lambda: watch._limit_s < math.inf)
            assert [(await get(path))[0] for path in PROBES] == [200] * 3
            watch._asked_at -= watch._limit_s  # as if that time had passed
            assert (await anext(checks)).status == HealthCheckResponse.NOT_SERVING
            assert [(await get(path))[0] for path in PROBES] == [503, 503, 200]
            assert "the store hangs" in (await get("/healthz?check=store"))[1]
            assert '"state":"hanging"' in (await get("/status.json"))[1]
            metrics = (await get("/metrics"))[1]
            assert 'diloco_health{reason="store_hangs",state="stalled"} 1' in metrics
            assert "diloco_store_up 0" in metrics
        finally:
            works.set()
        await held
        assert (await anext(checks)).status == HealthCheckResponse.SERVING
        assert [(await get(path))[0] for path in PROBES] == [200] * 3
