"""Measuring and exporting the event loop's delay."""

import asyncio
import time

import pytest

from benchmarks.harness.polling import until
from synchronizer_server.http.metrics import DELAY_INTERVAL_S, Metrics
from tests.support.synchronizer.fake_node import FakeNode

pytestmark = pytest.mark.asyncio


def counted(metrics: Metrics) -> dict[str, float]:
    [metric] = metrics.loop_delay.collect()
    return {
        sample.labels.get("le", sample.name.rpartition("_")[2]): sample.value
        for sample in metric.samples
    }


async def test_blocking_the_loop_is_measured_as_delay() -> None:
    metrics = Metrics(FakeNode(), "run")
    task = asyncio.ensure_future(metrics.measure_loop_delay())
    await until(lambda: counted(metrics)["count"] >= 2)
    before = counted(metrics)
    time.sleep(DELAY_INTERVAL_S + 0.35)  # noqa: ASYNC251 - what it measures
    await until(lambda: counted(metrics)["count"] > before["count"])
    task.cancel()
    after = counted(metrics)
    assert after["sum"] - before["sum"] >= 0.35
    assert after["0.3"] - before["0.3"] < after["+Inf"] - before["+Inf"]
    body = metrics.collect()()
    assert f"diloco_event_loop_delay_seconds_count {after['count']}".encode() in body
