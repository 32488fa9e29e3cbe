"""Follows a run's published parameters without contributing to it.

Exports and evaluators use it. The observer first downloads a cut, and then applies the leader's
stream of updates. It yields a model only when the leader says that the observer has caught up,
because in between the fragments may belong to different global steps.

For the download, it asks the leader to *pin* a cut, so that the leader and its shards keep those
versions of the fragments. Otherwise, rounds could replace the fragments faster than a slow reader
fetches them. Each further request renews the pin, and lists the versions that the observer already
has. It unpins the cut at the end.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncGenerator, Awaitable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.range_updates import RangeUpdate, range_request
from decoupled_diloco.rpc.stripes import is_stripe_lost
from decoupled_diloco.rpc.wire import held_from, held_to, malformed, version_from
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import cancel, ends_within, guarded
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import Clock
from decoupled_diloco.values.versions import Version
from learner_client.core.progress import ProgressMeter, Reminder, Watchdog
from learner_client.core.retry import Backoff, is_fatal
from learner_client.model.vector_file import Vector, file_for_model, values_of
from learner_client.sync import striped_watch
from learner_client.sync.push_messages import ranges_at
from learner_client.sync.routes import Routes
from learner_client.sync.updates import (
    FRAGMENT_BROKEN,
    StagedUpdate,
    UpdateStager,
    apply_verified,
    decode_range,
)
from learner_client.transport.leaders import LeaderSearch

_LOG = logging.getLogger(__name__)

_RENEW_S: Final = 5.0
_RETRY_S: Final = 0.5
_UNPIN_TIMEOUT_S: Final = 2.0
_STALL_S: Final = 120.0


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
        self._reader_id = secrets.randbits(64) | 1  # An id of 0 would mean that no cut is wanted.
        self._cut_step: int | None = None
        self._arrivals = ProgressMeter()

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
                        self._backoff.succeeded()
                        if self._is_disconnected:
                            _LOG.info("%s: the synchronizer is back", self._name)
                            self._is_disconnected = False
                        yield published
            except DilocoError as error:
                self._on_error(self._search.on_error(error))
            await self._search.back_off(self._backoff)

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
            except DilocoError as error:
                if not is_stripe_lost(error):
                    raise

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
        """Yields the model at a pinned cut, if any, and then newer ones. It ends with an error."""
        # A leader that has no model yet pins no cut, and streams the whole model once it has one.
        if (cut_clock := await self._while_leading(self._read_cut())) is not None:
            yield self._assemble_model(cut_clock)
        stager = UpdateStager(self._layout)
        request = pb.WatchRequest(
            run_id=self._settings.run_id,
            watcher_id=self._name,
            layout_fingerprint=self._layout.fingerprint,
            held=held_to(self._held_versions()),
            fetches_ranges=cut_clock is not None,
        )
        call = striped_watch.watch(
            self._search.transport, with_flags(request), stager.largest_bytes
        )
        routes = self._open_routes()
        async with contextlib.aclosing(routes), contextlib.aclosing(call) as responses:
            while (response := await self._while_leading(anext(responses, None))) is not None:
                kind = response.WhichOneof("kind")
                if response.header.shard_addresses:  # The synchronizer's shards have the bytes.
                    await self._while_leading(self._fetch_announced(routes, response.header))
                    self._num_chunks += 1
                elif kind == "header":
                    stager.begin(response.header)
                elif kind == "chunk":
                    self._num_chunks += 1
                    if (staged := stager.add_chunk(response.chunk)) is not None:
                        await self._apply(staged.fragment, staged.result, staged)
                elif kind == "caught_up" and len(self._held) == self._layout.num_fragments:
                    clock = response.caught_up.clock
                    if clock != cut_clock:  # That model was yielded above.
                        yield self._assemble_model(clock)
        raise DilocoError(Reason.UNAVAILABLE, "the synchronizer ended the stream")

    def _open_routes(self) -> Routes:
        return Routes(self._name, self._search.transport, self._search.dial, self._arrivals)

    async def _fetch_announced(self, routes: Routes, announced: pb.UpdateHeader) -> None:
        """Fetches an update that follows the cut from the shards that its header names.

        Raises:
            DilocoError: UNAVAILABLE if they no longer have it, or nothing arrives.
        """
        fragment = announced.fragment
        if fragment >= self._layout.num_fragments:
            raise malformed(f"an update of fragment {fragment} of {self._layout.num_fragments}")
        if not await self._fetch(routes, announced, fragment, version_from(announced.result)):
            why = "this reader is behind the retained updates, and skips to the newest model"
            raise DilocoError(Reason.UNAVAILABLE, why)

    async def _apply(
        self, fragment: int, result: Version, update: StagedUpdate | list[RangeUpdate]
    ) -> None:
        """Computes a fragment's new copy in a thread. A large model's goes to the scratch file."""
        held = self._held.get(fragment)

        def compute() -> Vector:
            if isinstance(update, StagedUpdate):
                changes = [update.decode(held)]
            else:
                changes = [decode_range(x) for x in update]
            base = None if held is None or all(x.is_full for x in changes) else values_of(held[1])
            vector = apply_verified(fragment, result, changes, base)
            return vector if self._file is None else self._file.add(vector.numpy())

        self._held[fragment] = result, await asyncio.to_thread(compute)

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

    # -- reading a cut ---------------------------------------------------------------------

    async def _read_cut(self) -> Clock | None:
        """Updates the held copies to one cut. Returns its clock, or None if the leader cannot pin.

        After a lost connection, the next call continues with the same cut.

        Raises:
            DilocoError: the leader is lost, or nothing arrives.
        """
        async with contextlib.aclosing(self._open_routes()) as routes:
            try:
                clock = await self._fetch_cut(routes)
            except asyncio.CancelledError:
                await self._unpin()
                raise
        if clock is not None:
            self._cut_step = None
            await self._unpin()
        return clock

    async def _fetch_cut(self, routes: Routes) -> Clock | None:
        """Fetches one missing fragment per request, and starts over if the pin is lost."""
        reminder = Reminder(time.monotonic)
        while (cut := await self._request_cut()) is not None:
            if not cut.versions:  # The leader has no room for another pin yet.
                if reminder.is_due():
                    text = "%s: waiting until one of %d other readers has its model"
                    _LOG.warning(text, self._name, cut.num_readers_ahead)
                await asyncio.sleep(_RETRY_S)
                continue
            self._record_cut_step(cut.clock.own_step)
            missing = self._list_missing(cut)
            if reminder.is_due():
                text = "%s: %d of %d fragments are still to come"
                _LOG.info(text, self._name, len(missing), len(cut.versions))
            if not missing:
                return cut.clock
            fragment, version = missing[0]
            if not await self._fetch(routes, cut, fragment, version):
                await self._unpin()  # The next request pins a newer cut.
                await asyncio.sleep(_RETRY_S)
            elif len(missing) == 1:
                return cut.clock
        return None

    def _record_cut_step(self, step: int) -> None:
        if self._held and self._cut_step not in (None, step):
            text = "%s: the leader has lost global step %d; reading global step %d instead"
            _LOG.warning(text, self._name, self._cut_step, step)
        self._cut_step = step

    def _list_missing(self, cut: pb.Cut) -> list[tuple[int, Version]]:
        """Returns the versions to fetch, in the order in which later rounds replace them."""
        num_fragments = self._layout.num_fragments
        versions = held_from(cut.versions, num_fragments)
        if len(versions) < num_fragments:
            raise malformed(f"a cut has {len(versions)} of {num_fragments} fragments")
        missing = versions.items() - self._held_versions().items()
        # The round of global step s replaces fragment s % num_fragments.
        return sorted(missing, key=lambda item: (item[0] - cut.clock.own_step - 1) % num_fragments)

    def _held_versions(self) -> dict[int, Version]:
        return {fragment: version for fragment, (version, _) in self._held.items()}

    async def _fetch(
        self, routes: Routes, source: pb.Cut | pb.UpdateHeader, fragment: int, version: Version
    ) -> bool:
        """Brings a fragment to ``version``. Returns False if the synchronizer no longer has it.

        During a long fetch, it renews the pin of a cut.
        """
        # `Routes.fetch` fills in each shard's number.
        request = range_request(
            self._name, fragment, shard=0, held=self._held_versions().get(fragment), result=version
        )
        request.range.is_of_cut = isinstance(source, pb.Cut)
        header = pb.UpdateHeader(shard_addresses=source.shard_addresses)
        ranges = ranges_at(self._layout.fragments[fragment], source.shard_addresses)
        self._arrivals.forget_positions()  # Bytes that are fetched again count as progress too.
        watchdog = Watchdog(self._arrivals, _STALL_S, time.monotonic)
        fetching = asyncio.create_task(routes.fetch(header, request, ranges))
        try:
            while not await ends_within(fetching, _RENEW_S):
                if watchdog.has_expired():
                    why = f"nothing of fragment {fragment} has arrived for {_STALL_S:g} s"
                    raise DilocoError(Reason.UNAVAILABLE, f"{why}; see `diloco status`")
                if request.range.is_of_cut:
                    await self._request_cut()
        finally:
            await cancel(fetching)
        if (fetched := fetching.result()) is None:
            return False
        await self._apply(fragment, version, fetched)
        return True

    async def _request_cut(self, *, ends_cut: bool = False) -> pb.Cut | None:
        """Pins a cut, renews its pin or ends it. Returns None if the leader has no model."""
        request = pb.LendCutRequest(
            run_id=self._settings.run_id,
            watcher_id=self._name,
            layout_fingerprint=self._layout.fingerprint,
            reader_id=self._reader_id,
            held=held_to(self._held_versions()),
            ends_cut=ends_cut,
        )
        response = await self._search.transport.lend_cut(request)
        return response.cut if response.HasField("cut") else None

    async def _unpin(self) -> None:
        """Lets the leader free the cut. If this request fails, the pin expires after a while."""
        with contextlib.suppress(DilocoError, TimeoutError):
            async with asyncio.timeout(_UNPIN_TIMEOUT_S):
                await self._request_cut(ends_cut=True)
