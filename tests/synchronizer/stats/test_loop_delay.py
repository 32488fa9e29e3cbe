"""Measuring and exporting the event loop's delay."""

import asyncio
import time

import pytest

from benchmarks.harness.polling import until
from synchronizer_server.http.metrics import Metrics, ProcessView
from synchronizer_server.stats.loop_delay import INTERVAL_S, LoopDelay

pytestmark = pytest.mark.asyncio


def counted(delay: LoopDelay) -> dict[str, float]:
    [metric] = delay.histogram.collect()
    return {
        sample.labels.get("le", sample.name.rpartition("_")[2]): sample.value
        for sample in metric.samples
    }


async def test_blocking_the_loop_is_measured_as_delay() -> None:
    delay = LoopDelay()
    task = asyncio.ensure_future(delay.run())
    await until(lambda: counted(delay)["count"] >= 2)
    before = counted(delay)
    time.sleep(INTERVAL_S + 0.35)  # noqa: ASYNC251 - what it measures
    await until(lambda: counted(delay)["count"] > before["count"])
    task.cancel()
    after = counted(delay)
    assert after["sum"] - before["sum"] >= 0.35
    assert after["0.3"] - before["0.3"] < after["+Inf"] - before["+Inf"]
    body, _ = Metrics(ProcessView(loop_delay=delay)).collect()()
    assert f"diloco_event_loop_delay_seconds_count {after['count']}".encode() in body
