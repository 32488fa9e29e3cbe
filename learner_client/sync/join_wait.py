"""Waits for a join, and times out only when nothing makes progress.

All work on which the join depends advances a `ProgressMeter`, which restarts the timeout. A fixed
deadline would not do, because the weights of a large model may take hours to arrive.
"""

import asyncio
import concurrent.futures
import logging
import math
import time
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.tasks import ends_within
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.core.progress import ProgressMeter, Reminder, Watchdog
from learner_client.state.errands import Errands
from learner_client.sync.link import LearnerLink

_POLLS_PER_TIMEOUT: Final = 16
_FOLLOW_S: Final = 2.0
_LOG = logging.getLogger("learner_client")


async def follow(link: LearnerLink) -> None:
    """Counts other processes' work as this join's progress, and logs it, until the join ends.

    That work is the first learner's upload of the seed, or the leader's loading of its store. This
    task runs in the background event loop.
    """
    exchange = link.exchange
    name = link.name
    search = link.search
    reminder = Reminder(link.runtime.clock)
    seed: pb.SeedProgress | None = pb.SeedProgress()  # None once the leader reports no seed.
    search.loads.on_advance = exchange.connection.join_progress.advance
    while link.runtime.has_time:  # A scripted runtime has no timeout to restart.
        num_chunks_before = link.routes.num_chunks
        await link.runtime.sleep(_FOLLOW_S)
        if exchange.connection.synced.done():
            return
        if not exchange.has_layout:  # Not admitted yet.
            continue
        is_download_idle = link.routes.num_chunks == num_chunks_before
        if seed is not None or is_download_idle:
            before = seed or pb.SeedProgress()
            try:
                seed = await _ask_for_seed(link)
            except DilocoError as error:
                # A leader that is loading puts its progress into the error. The learner's own
                # streams deal with any other error.
                search.loads.observe(search.leadership.current, error)
            # ``learner_id`` names the seeding learner, and ``mark`` changes as it advances.
            if seed is not None and seed.learner_id and seed.mark != before.mark:
                exchange.connection.join_progress.advance()
        if not reminder.is_due():
            continue
        if seed is None:
            _LOG.info("%s: still joining; %d chunks have arrived", name, link.routes.num_chunks)
        elif seed.learner_id:
            text = "%s: %s has uploaded %d of %d fragments of the initial weights"
            _LOG.info(text, name, seed.learner_id, seed.num_staged, exchange.layout.num_fragments)


async def _ask_for_seed(link: LearnerLink) -> pb.SeedProgress | None:
    """Returns how far the seed has come; None if it is complete, or the leader does not say."""
    request = pb.GetSeedProgressRequest(watcher_id=link.name)
    response = await link.transport.get_seed_progress(request)
    return response.seed_progress if response.HasField("seed_progress") else None


def wait_for[T](
    future: concurrent.futures.Future[T],
    meter: ProgressMeter,
    timeout_s: float | None,
    errands: Errands,
) -> T:
    """Runs errands until the future is done, and returns its result.

    Raises:
        TimeoutError: the meter did not advance for ``timeout_s``. None waits forever.
    """
    limit_s = math.inf if timeout_s is None else timeout_s
    watchdog = Watchdog(meter, limit_s, time.monotonic)
    errands.run_until(future, watchdog.has_expired, min(limit_s / _POLLS_PER_TIMEOUT, _FOLLOW_S))
    return future.result(timeout=0)


async def await_for[T](
    future: concurrent.futures.Future[T], meter: ProgressMeter, timeout_s: float | None
) -> T:
    """As `wait_for`, in the running event loop and by its clock."""
    waiting = asyncio.wrap_future(future)
    try:
        if timeout_s is not None:
            watchdog = Watchdog(meter, timeout_s, asyncio.get_running_loop().time)
            while not await ends_within(waiting, timeout_s / _POLLS_PER_TIMEOUT):
                if watchdog.has_expired():
                    raise TimeoutError
        return await waiting
    finally:
        waiting.cancel()
