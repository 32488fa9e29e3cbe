"""Downloads a cut: the whole published model as it was at one global step.

The reader asks the leader to *pin* a cut, so that the leader and its shards keep those versions of
the fragments. Otherwise, rounds could replace the fragments faster than a slow reader fetches them.
Each further request renews the pin, and lists the versions that the reader already has. The reader
unpins the cut at the end. All of this runs in the observer's event loop.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Callable
from typing import Final

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.range_updates import RangeUpdate, range_request
from decoupled_diloco.rpc.wire import held_from, held_to, malformed, version_from
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import Clock
from decoupled_diloco.values.versions import Version
from learner_client.core.progress import ProgressMeter, Reminder, Watchdog
from learner_client.model.vector_file import Vector, values_of
from learner_client.sync.push_messages import ranges_at
from learner_client.sync.routes import Routes
from learner_client.sync.updates import apply_ranges
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.tasks import cancel, ends_within

_LOG = logging.getLogger(__name__)

_RENEW_S: Final = 5.0
_RETRY_S: Final = 0.5
_UNPIN_TIMEOUT_S: Final = 2.0
_STALL_S: Final = 120.0


class CutReader:
    """Reads cuts for one observer. After a lost connection, it continues with the same cut.

    Args:
        search: has the transport to the leader, and dials the shards.
        request: names the run and the observer.
        held: the observer's copies by fragment. The reader updates them to the cut's versions.
        store: converts a new copy to the form in which ``held`` keeps it. It runs in a thread.
    """

    def __init__(
        self,
        search: LeaderSearch,
        layout: Layout,
        request: pb.WatchRequest,
        held: dict[int, tuple[Version, Vector]],
        store: Callable[[torch.Tensor], Vector],
    ) -> None:
        self._search = search
        self._layout = layout
        self._name = request.watcher_id
        # An id of 0 would mean that no cut is wanted, so the lowest bit is set.
        self._request = pb.LendCutRequest(
            run_id=request.run_id,
            watcher_id=request.watcher_id,
            layout_fingerprint=request.layout_fingerprint,
            reader_id=secrets.randbits(64) | 1,
        )
        self._held = held
        self._store = store
        self._cut_step: int | None = None
        self._arrivals = ProgressMeter()

    def open_routes(self) -> Routes:
        """Returns new routes to the shards. The caller must close them."""
        return Routes(self._name, self._search.transport, self._search.dial, self._arrivals)

    async def fetch_announced(self, routes: Routes, announced: pb.UpdateHeader) -> None:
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

    async def read(self) -> Clock | None:
        """Updates the held copies to one cut. Returns its clock, or None if the leader cannot pin.

        Raises:
            DilocoError: the leader is lost, or nothing arrives.
        """
        routes = self.open_routes()
        try:
            clock = await self._read(routes)
        except asyncio.CancelledError:
            await self._unpin()
            raise
        finally:
            await routes.aclose()
        if clock is not None:
            self._cut_step = None
            await self._unpin()
        return clock

    async def _read(self, routes: Routes) -> Clock | None:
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
        vector = await asyncio.to_thread(self._apply, fragment, version, fetched)
        self._held[fragment] = version, vector
        return True

    def _apply(self, fragment: int, version: Version, ranges: list[RangeUpdate]) -> Vector:
        _, stored = self._held.get(fragment, (None, None))
        base = None if stored is None else values_of(stored)
        return self._store(apply_ranges(fragment, version, ranges, base))

    async def _request_cut(self, *, ends_cut: bool = False) -> pb.Cut | None:
        """Pins a cut, renews its pin or ends it. Returns None if the leader has no model."""
        request = pb.LendCutRequest(held=held_to(self._held_versions()), ends_cut=ends_cut)
        request.MergeFrom(self._request)
        response = await self._search.transport.lend_cut(request)
        return response.cut if response.HasField("cut") else None

    async def _unpin(self) -> None:
        """Lets the leader free the cut. If this request fails, the pin expires after a while."""
        with contextlib.suppress(DilocoError, TimeoutError):
            async with asyncio.timeout(_UNPIN_TIMEOUT_S):
                await self._request_cut(ends_cut=True)
