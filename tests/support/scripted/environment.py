"""Runs a script as one process of the fault simulator, in its virtual time.

An hour of heartbeats and back-offs passes at once, and the order of events is deterministic.
"""

import asyncio
import functools
import gc
import logging
import math
import warnings
from collections.abc import Coroutine
from typing import Any

from tests.simulation.harness.loop import Process, Scheduler
from tests.simulation.harness.network import Network


class InstantNetwork(Network):
    """Delivers every message at once, so that a script alone decides the order of events."""

    def latency_s(self) -> float:
        return 0.0

    transfer_s = detection_s = latency_s


class _Script(Process):
    """The process that runs a script. Timers are exact, so its ticks have equal lengths."""

    def __init__(self) -> None:
        super().__init__(Scheduler(lateness_s=0.0), "script")
        self.settled = asyncio.Event()
        self.is_settling = False
        self.start()

    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        scheduler, task = self.scheduler, self.loop.create_task(main)
        while not task.done():
            if not scheduler.run(math.inf, lambda: task.done() or self.is_settling):
                raise RuntimeError("everything waits, and no timer is set")
            scheduler.run(scheduler.now)
            self.is_settling = False
            self.settled.set()
            self.settled.clear()
        return task.result()


async def settle() -> None:
    """Waits until no process has anything left to do at this moment. No time passes."""
    script = asyncio.get_running_loop().process
    script.is_settling = True
    await script.settled.wait()


def run_in_virtual_time[T](main: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine to its end, then unwinds every process that it has started."""
    script = _Script()
    level, was_collecting = logging.root.manager.disable, gc.isenabled()
    gc.disable()  # The moment at which it finalizes a generator would change the order of events.
    with warnings.catch_warnings():
        # A task that is cancelled before its first step never awaits its arguments.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        try:
            return script.run(main)
        finally:
            logging.disable(logging.CRITICAL)
            script.scheduler.close()
            logging.disable(level)
            if was_collecting:
                gc.enable()


def virtual(test):
    """Runs a test in virtual time, where minutes pass at once and a busy machine delays nothing."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        run_in_virtual_time(test(*args, **kwargs))

    return run
