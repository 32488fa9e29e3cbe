"""A runner without a thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class InlineRunner:
    """Runs every job immediately in the caller, which makes tests deterministic."""

    def submit(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Runs the job and returns a completed future."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        try:
            future.set_result(job())
        except Exception as error:
            future.set_exception(error)
        return future

    def close(self) -> None:
        """Does nothing, because no job is ever pending."""
