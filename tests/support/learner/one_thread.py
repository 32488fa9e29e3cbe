"""Helpers for fleets whose learners and synchronizer all share one thread."""

import asyncio
import sys

from learner_client.services import fingerprints

_MAX_TURNS = 300


class TrainingThread:
    """Keeps a learner's thread-local state apart. Enter it for each inner step.

    Between two steps, a learner waits for the next forward pass with a profile function. In a
    shared thread, that would trace the whole fleet and halve its speed.
    """

    def __init__(self) -> None:
        self._state = fingerprints._Thread()
        self._profile = None

    def __enter__(self) -> None:
        self._switch()

    def __exit__(self, *_: object) -> None:
        self._switch()

    def _switch(self) -> None:
        fingerprints._thread, self._state = self._state, fingerprints._thread
        previous = sys.getprofile()
        sys.setprofile(self._profile)
        self._profile = previous


async def run_ready_tasks() -> None:
    """Lets the event loop turn until every other task waits."""
    for _ in range(_MAX_TURNS):
        await asyncio.sleep(0)
        if not asyncio.get_running_loop()._ready:
            return
