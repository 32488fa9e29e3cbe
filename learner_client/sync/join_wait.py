"""Waits for a join, whose timeout runs only while no parameters or inner state arrive."""

from __future__ import annotations

import asyncio
import concurrent.futures
import time
from typing import Final, TypeVar

from learner_client.core.progress import ProgressMeter, Watchdog

T = TypeVar("T")

_POLLS_PER_TIMEOUT: Final = 16


def wait_for(
    future: concurrent.futures.Future[T], meter: ProgressMeter, timeout_s: float | None
) -> T:
    """Blocks until the future is done, and returns its result.

    Raises:
        TimeoutError: the meter did not advance for ``timeout_s``. None waits forever.
    """
    if timeout_s is not None:
        watchdog = Watchdog(meter, timeout_s, time.monotonic)
        while not concurrent.futures.wait([future], timeout_s / _POLLS_PER_TIMEOUT).done:
            if watchdog.has_expired():
                raise TimeoutError
    return future.result()


async def await_for(
    future: concurrent.futures.Future[T], meter: ProgressMeter, timeout_s: float | None
) -> T:
    """As `wait_for`, in the running event loop and by its clock."""
    waiting = asyncio.wrap_future(future)
    try:
        if timeout_s is not None:
            watchdog = Watchdog(meter, timeout_s, asyncio.get_running_loop().time)
            while not (await asyncio.wait([waiting], timeout=timeout_s / _POLLS_PER_TIMEOUT))[0]:
                if watchdog.has_expired():
                    raise TimeoutError
        return await waiting
    finally:
        waiting.cancel()
