"""Notices when the store's thread is stuck, in any role, without touching the disk itself."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco.machine import free_disk
from synchronizer_server.core.health.writes import describe_hang
from synchronizer_server.runner import Runner

INTERVAL_S: Final = 1.0


class StoreWatch:
    """Queues a query of the free space behind the store's jobs, and times its answer.

    Args:
        runner: runs the store's jobs, in order.
        folder: the store's directory.
        clock: monotonic seconds.

    Attributes:
        free_bytes: the newest answer; None before the first, or if the volume does not tell.
    """

    def __init__(self, runner: Runner, folder: Path, clock: Callable[[], float]) -> None:
        self.free_bytes: int | None = None
        self._runner = runner
        self._folder = folder
        self._clock = clock
        self._asked_at = 0.0
        self._limit_s = math.inf

    async def run(self, limit_s: Callable[[], float]) -> None:
        """Asks every `INTERVAL_S` until cancelled.

        Args:
            limit_s: returns how long the jobs that are queued now may take, in seconds. A query
                keeps its limit, so a write still hangs after its process has changed roles.
        """
        while True:
            self._asked_at = self._clock()
            self._limit_s = limit_s()
            self.free_bytes = await self._runner.submit(partial(free_disk, self._folder))
            self._limit_s = math.inf
            await asyncio.sleep(INTERVAL_S)

    def describe_hang(self) -> str:
        """Describes the hang; empty while the store answers in time."""
        return describe_hang(self._clock() - self._asked_at, self._limit_s)
