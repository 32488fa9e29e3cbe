"""A runner without a thread."""

import asyncio
from collections.abc import Callable

from synchronizer_server.runner import Runner, run_at_once


class InlineRunner(Runner):
    """Runs every job immediately in the caller, which makes tests deterministic."""

    def submit[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Runs the job and returns a completed future."""
        return run_at_once(job)

    def close(self) -> None:
        """Does nothing, because no job is ever pending."""
