"""Waits for a join, whose timeout runs only while none of the work that it needs advances."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import time
from typing import Final, TypeVar

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import UpdateName
from learner_client.core.progress import ProgressMeter, Reminder, Watchdog
from learner_client.sync.link import LearnerLink
from learner_client.transport.leaders import LeaderSearch

T = TypeVar("T")

_POLLS_PER_TIMEOUT: Final = 16
_FOLLOW_S: Final = 2.0
_LOG = logging.getLogger("learner_client")


async def follow(link: LearnerLink, search: LeaderSearch) -> None:
    """Until the learner has joined, logs the progress, and counts that of a seed or a load."""
    exchange = link.exchange
    name = link.identity.learner_id
    reminder = Reminder(link.runtime.clock)
    seed: pb.SeedProgress | None = pb.SeedProgress()
    search.loads.on_advance = exchange.join_progress.advance
    while link.runtime.has_time:
        num_chunks = link.routes.num_chunks
        await link.runtime.sleep(_FOLLOW_S)
        if exchange.synced.done():
            return
        if exchange.layout is None:
            continue
        if seed is not None or link.routes.num_chunks == num_chunks:
            before = seed or pb.SeedProgress()
            try:
                seed = await _ask_for_seed(link)
            except DilocoError as error:  # The learner's own streams report it.
                search.loads.observe(search.leadership.current, error)
            if seed is not None and seed.learner_id and seed.mark != before.mark:
                exchange.join_progress.advance()
        if not reminder.is_due():
            continue
        if seed is None:
            _LOG.info("%s: still joining; %d chunks have arrived", name, link.routes.num_chunks)
        elif seed.learner_id:
            text = "%s: %s has uploaded %d of %d fragments of the initial weights"
            _LOG.info(text, name, seed.learner_id, seed.num_staged, exchange.layout.num_fragments)


async def _ask_for_seed(link: LearnerLink) -> pb.SeedProgress | None:
    """Returns None if the run has its model, or if the leader is older than release 0.5.0."""
    request = pb.WatchRequest(
        watcher_id=link.identity.learner_id, fetch=UpdateName(), asks_for_seed=True
    )
    async with contextlib.aclosing(link.transport.watch(request)) as responses:
        response = await anext(responses, pb.WatchResponse())
    return response.seed_progress if response.HasField("seed_progress") else None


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
