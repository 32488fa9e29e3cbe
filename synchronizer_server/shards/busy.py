"""Measures how long a shard works, as opposed to waiting for other processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from synchronizer_server.runner import Runner

T = TypeVar("T")


class BusyClock:
    """A stopwatch that runs while any of its runners has a job, even a job that hangs."""

    def __init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._num_jobs = 0
        self._seconds = 0.0
        self._updated_at = 0.0

    def seconds(self) -> float:
        """Returns the time for which it has run."""
        now = self._clock()
        if self._num_jobs:
            self._seconds += now - self._updated_at
        self._updated_at = now
        return self._seconds

    def count(self, job: asyncio.Future[T]) -> asyncio.Future[T]:
        """Keeps the clock running until a job is done, and returns that job."""
        self._add_jobs(1)
        job.add_done_callback(lambda _: self._add_jobs(-1))
        return job

    def _add_jobs(self, number: int) -> None:
        self.seconds()
        self._num_jobs += number


class TimedRunner(Runner):
    """A runner whose jobs count on a clock."""

    def __init__(self, runner: Runner, clock: BusyClock) -> None:
        self._runner = runner
        self._clock = clock

    def submit(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """See `Runner`."""
        return self._clock.count(self._runner.submit(job))

    def close(self) -> None:
        """See `Runner`."""
        self._runner.close()
