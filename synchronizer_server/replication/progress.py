"""Tells the leader that a standby is still busy with a large record."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from decoupled_diloco.codecs import CHUNK_BYTES

_REPORTS_PER_TIMEOUT: Final = 4
SLOWEST_DISK_BYTES_PER_S: Final = 10e6
"""Applying and persisting cannot be observed, so they count as progress for a bounded time."""


class ProgressReporter:
    """Counts the bytes that a standby has received and not acknowledged."""

    def __init__(self) -> None:
        self._num_bytes = self._reported_bytes = 0
        self._credit_s = 0.0
        self._record_bytes: deque[int] = deque()

    def received(self, num_bytes: int) -> None:
        """Counts a chunk."""
        self._num_bytes += num_bytes
        self._credit_s += num_bytes / SLOWEST_DISK_BYTES_PER_S

    def completed(self) -> None:
        """Notes that a record has arrived whole."""
        self._record_bytes.append(self._num_bytes - sum(self._record_bytes))

    def fetched(self, num_bytes: int) -> None:
        """Counts bytes that shards have copied for the oldest record, or else for the next."""
        self.received(num_bytes)
        if self._record_bytes:
            self._record_bytes[0] += num_bytes

    def acknowledged(self) -> None:
        """Stops counting the oldest record. Later ones may have arrived while it was persisted."""
        self._num_bytes -= self._record_bytes.popleft()
        self._reported_bytes = 0
        self._credit_s = self._num_bytes / SLOWEST_DISK_BYTES_PER_S

    async def run(self, report: Callable[[int], Awaitable[None]], timeout_s: float) -> None:
        """Reports the count several times per timeout while there is progress, until cancelled."""
        interval_s = timeout_s / _REPORTS_PER_TIMEOUT
        while True:
            await asyncio.sleep(interval_s)
            if self._num_bytes == self._reported_bytes:
                self._credit_s -= min(interval_s, self._credit_s)
            if self._num_bytes >= CHUNK_BYTES and self._credit_s > 0:
                self._reported_bytes = self._num_bytes
                await report(self._num_bytes)
