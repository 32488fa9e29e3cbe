"""Reads the published model from a running synchronizer, as an observer."""

import asyncio
import random
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import tensors_from
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.v1 import admin_pb2
from learner_client.core.retry import Backoff
from learner_client.published.model import PublishedModel
from learner_client.sync.observer import Observer, Published
from learner_client.transport.buffers import download_buffers
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.run_info import describe_run

_NAME = "export"


def download(
    address: str | Sequence[str], security: Security, timeout_s: float, scratch: Path | None = None
) -> PublishedModel:
    """Downloads a consistent cut, which takes 4 bytes per parameter.

    Failed attempts are repeated until no further fragment has arrived for ``timeout_s``. The folder
    ``scratch`` holds a large model in place of memory.

    Raises:
        DilocoError: the last failure, or one that no retry can help.
    """
    search = LeaderSearch(address, name=_NAME, security=security)
    # A running event loop, such as a notebook's, cannot be entered again.
    if asyncio._get_running_loop() is not None:
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(asyncio.run, _download(search, timeout_s, scratch)).result()
    return asyncio.run(_download(search, timeout_s, scratch))


async def _download(search: LeaderSearch, timeout_s: float, scratch: Path | None) -> PublishedModel:
    backoff = Backoff()
    observer: Observer | None = None  # It keeps the fragments from one attempt to the next.
    deadlines: dict[int, float] = {}  # by the number of fragments that had arrived
    async with aclosing(search.transport) as transport:
        while True:
            try:
                await search.find()
                run = await describe_run(transport)
                settings = settings_from_proto(run.settings)
                if not run.seeded:
                    why = "holds no model yet; wait until the first learner has joined"
                    raise DilocoError(Reason.STARTING, f"run {settings.run_id!r} {why}")
                layout = layout_in(settings, tensors_from(run.tensors))
                if observer is None:
                    # The buffers come first, since the cut is that of the download's beginning.
                    buffers = await download_buffers(transport, settings.run_id)
                    observer = Observer(search, layout, settings, name=_NAME, scratch=scratch)
                cut = await observer.catch_up()
                if cut.is_final:
                    buffers = await download_buffers(transport, settings.run_id)
                return served_model(run, layout, cut, buffers)
            except DilocoError as error:
                num_held = 0 if observer is None else observer.num_held
                give_up = deadlines.setdefault(num_held, time.monotonic() + timeout_s)
                if not error.entry.retry or time.monotonic() >= give_up:
                    raise
            await asyncio.sleep(min(backoff.failed(random.random()), give_up - time.monotonic()))


def served_model(
    run: admin_pb2.GetRunResponse, layout: Layout, cut: Published, buffers: BufferSet | None
) -> PublishedModel:
    """Combines an observer's copy with the description of its run."""
    return PublishedModel(
        run_id=run.settings.run_id,
        run_uid=run.origin.run_uid,
        global_step=cut.global_step,
        layout=layout,
        vectors=cut.vectors,
        buffer_set=buffers,
        unshared=tuple(run.unshared_parameters),
        export_names=run.export_names_json,
    )
