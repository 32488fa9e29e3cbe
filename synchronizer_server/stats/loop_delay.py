"""Measures the event loop's delay, which every stream suffers when the loop is blocked."""

import asyncio
from typing import Final

from synchronizer_server.stats import metric_table

INTERVAL_S: Final = 0.25
"""Each sample wakes the process, which costs an idle one as much as a learner's report."""

_BUCKETS_S: Final = (
    *(0.001, 0.002, 0.003, 0.005, 0.0075, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075),
    *(0.1, 0.15, 0.2, 0.3, 0.5, 0.75, 1.0, 2.0, 5.0),
)


class LoopDelay:
    """Measures how late the event loop wakes a sleeping task, while `run` is running.

    Attributes:
        histogram: the delays, seconds.
    """

    def __init__(self) -> None:
        self.histogram = metric_table.LOOP_DELAY.histogram(_BUCKETS_S)

    async def run(self) -> None:
        """Samples the delay every `INTERVAL_S` until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + INTERVAL_S
            await asyncio.sleep(INTERVAL_S)
            self.histogram.observe(max(loop.time() - due, 0.0))
