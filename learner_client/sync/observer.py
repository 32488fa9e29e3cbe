"""Follows a run's published parameters without contributing to it.

Exports and evaluators use it. The observer first downloads a cut, and then applies the leader's
stream of updates. It yields a model only when the leader says that the observer has caught up,
because in between the fragments may belong to different global steps.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncGenerator, Awaitable
from dataclasses import dataclass
from pathlib import Path

import torch

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.stripes import (
    is_stripe_lost,
)
from decoupled_diloco.rpc.wire import held_to
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2
from decoupled_diloco.v1.types_pb2 import Clock
from decoupled_diloco.values.versions import Version
from learner_client.core.retry import Backoff, is_fatal
from learner_client.model.vector_file import Vector, file_for_model, values_of
from learner_client.sync import striped_watch
from learner_client.sync.cut_reader import CutReader
from learner_client.sync.updates import FRAGMENT_BROKEN, StagedUpdate, UpdateStager, apply_update
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.tasks import guarded

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Published:
    """The published copy of the whole model at one moment.

    Attributes:
        global_step: last committed global step when it was complete.
        versions: version of every fragment, by index.
        vectors: published copies, by fragment; read them with `values_of`.
        is_final: whether the leader has declared it the end of the run.
        term: the term of the leader that served it.
        num_tokens: the tokens that the run had trained.
    """

    global_step: int
    versions: tuple[Version, ...]
    vectors: tuple[Vector, ...]
    is_final: bool = False
    term: int = 0
    num_tokens: int = 0


class Observer:
    """Watches a run and verifies every published copy by its digest.

    Args:
        name: identifies the observer in logs and to the synchronizer.
        scratch: a folder that holds the copies of a large model in place of memory.
    """

    def __init__(
        self,
        search: LeaderSearch,
        layout: Layout,
        settings: RunSettings,
        *,
        name: str = "observer",
        scratch: Path | None = None,
    ) -> None:
        self._search = search
        self._layout = layout
        self._settings = settings
        self._name = name
        self._num_chunks = 0
        self._held: dict[int, tuple[Version, Vector]] = {}
        self._file = file_for_model(layout.num_parameters, scratch)
        self._backoff = Backoff()
        self._is_disconnected = False
        self._request = synchronizer_pb2.WatchRequest(
            run_id=settings.run_id,
            watcher_id=name,
            layout_fingerprint=layout.fingerprint,
        )
        with_flags(self._request)
        self._reader = CutReader(search, layout, self._request, self._held, self._store)

    @property
    def num_held(self) -> int:
        """The number of fragments of which it has a copy."""
        return len(self._held)

    async def follow(self) -> AsyncGenerator[Published]:
        """Yields the published copy each time the observer has caught up with all commits.

        It reconnects automatically and follows leader changes. A slow consumer skips intermediate
        copies but always gets the newest.

        Raises:
            DilocoError: a permanent error, such as ``LAYOUT_MISMATCH``.
        """
        while True:
            try:
                await self._search.settle()
                async with contextlib.aclosing(self._watch()) as copies:
                    async for published in copies:
                        self._on_connected()
                        yield published
                error = DilocoError(Reason.UNAVAILABLE, "the synchronizer ended the stream")
            except DilocoError as caught:
                error = caught
            error = self._search.on_error(error)
            self._on_error(error)
            pause_s = self._backoff.failed(random.random())
            await asyncio.sleep(self._search.pause_s(pause_s))

    async def catch_up(self) -> Published:
        """Returns the published copy as it is now, however long that takes to arrive.

        It retries only if a stripe's connection is lost.

        Raises:
            DilocoError: the stream failed.
        """
        while True:
            try:
                async with contextlib.aclosing(self._watch()) as copies:
                    async for published in copies:
                        return published
                raise DilocoError(Reason.UNAVAILABLE, "the synchronizer ended the stream")
            except DilocoError as error:
                if not is_stripe_lost(error):
                    raise

    def _on_connected(self) -> None:
        self._backoff.succeeded()
        if self._is_disconnected:
            _LOG.info("%s: the synchronizer is back", self._name)
            self._is_disconnected = False

    def _on_error(self, error: DilocoError) -> None:
        """Prepares the next attempt after an error, or raises the error if it is fatal."""
        if error.reason in FRAGMENT_BROKEN:
            _LOG.error("%s: %s", self._name, error)
            self._held.pop(int(error.details["fragment"]), None)  # It is then fetched whole.
        elif is_fatal(error):
            raise error
        elif not self._is_disconnected:
            _LOG.info("%s: waiting for the synchronizer: %s", self._name, error)
            self._is_disconnected = True

    async def _watch(self) -> AsyncGenerator[Published]:
        """Yields the model at one global step, if the leader can pin it, and then newer ones."""
        # A leader that has no model yet pins no cut, and streams the whole model once it has one.
        if (cut_clock := await self._while_leading(self._reader.read())) is not None:
            yield self._assemble_model(cut_clock)
        stager = UpdateStager(self._layout)
        held = held_to({index: version for index, (version, _) in self._held.items()})
        request = synchronizer_pb2.WatchRequest(held=held, fetches_ranges=cut_clock is not None)
        request.MergeFrom(self._request)
        call = striped_watch.watch(self._search.transport, request, stager.largest_bytes)
        routes = self._reader.open_routes()
        async with contextlib.aclosing(routes), contextlib.aclosing(call) as responses:
            while (response := await self._while_leading(anext(responses, None))) is not None:
                kind = response.WhichOneof("kind")
                if response.header.shard_addresses:  # The synchronizer's shards have the bytes.
                    await self._while_leading(self._reader.fetch_announced(routes, response.header))
                    self._num_chunks += 1
                elif kind == "header":
                    stager.begin(response.header)
                elif kind == "chunk":
                    self._num_chunks += 1
                    staged = stager.add_chunk(response.chunk)
                    if staged is not None:
                        vector = await asyncio.to_thread(self._apply, staged)
                        self._held[staged.fragment] = (staged.result, vector)
                elif kind == "caught_up" and len(self._held) == self._layout.num_fragments:
                    clock = response.caught_up.clock
                    if clock != cut_clock:  # That model was yielded above.
                        yield self._assemble_model(clock)

    def _apply(self, update: StagedUpdate) -> Vector:
        """Returns the fragment's new copy. It runs in a thread."""
        base = None
        is_delta = update.base is not None
        if is_delta and (held := self._held.get(update.fragment)) is not None:
            version, stored = held
            base = version, values_of(stored)
        return self._store(apply_update(update, base))

    def _store(self, vector: torch.Tensor) -> Vector:
        """Moves a copy to the scratch file, if the model is large enough to have one."""
        return vector if self._file is None else self._file.add(vector.numpy())

    async def _while_leading[T](self, read: Awaitable[T]) -> T:
        """Returns the result of a read from the leader.

        Raises:
            DilocoError: NOT_LEADING if the stream stalled and another synchronizer is the leader.
        """
        timeout_s = self._settings.lease_timeout_s
        # It looks for another leader when the count of chunks stalls. True means "connected".
        return await guarded(
            read, self._search.keep_watch(timeout_s, lambda: (True, self._num_chunks))
        )

    def _assemble_model(self, clock: Clock) -> Published:
        held = [self._held[index] for index in range(self._layout.num_fragments)]
        return Published(
            global_step=clock.own_step,
            is_final=clock.is_final,
            term=clock.term,
            num_tokens=clock.num_tokens,
            versions=tuple(version for version, _ in held),
            vectors=tuple(vector for _, vector in held),
        )
