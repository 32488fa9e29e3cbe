"""Serves what learners and readers download: updates, ranges, their stripes, and cuts."""

import contextlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from decoupled_diloco.codecs import agreed_chunk_bytes
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS
from decoupled_diloco.rpc.wire import held_from, incarnation_from, version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.fragments.updates import FULL_CODEC, Update
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.yielding import Yielder
from synchronizer_server.replication.messages import SLOWEST_DISK_BYTES_PER_S
from synchronizer_server.rpc.access import Download
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_OBSERVERS, MAX_PER_PEER, MAX_STRIPES
from synchronizer_server.rpc.stripes import OFFER, WatchStripes


async def offer_stripes(engine: Engine, request: pb.OfferStripesRequest) -> pb.OfferStripesResponse:
    """Says how many stripes the leader allows. Raises DilocoError for a fenced learner."""
    _learner(engine, request)
    return OFFER


async def lend_cut(engine: Engine, request: pb.LendCutRequest) -> pb.LendCutResponse:
    """Lends a cut, if there is a model. Raises DilocoError RUN_MISMATCH or LAYOUT_MISMATCH."""
    check_id(request.watcher_id, "watcher_id")
    _check_run(engine, request)
    if not engine.state.seeded or engine.closed:
        return pb.LendCutResponse()
    return pb.LendCutResponse(cut=await engine.cuts.lend(request, engine.clock_message()))


async def get_seed_progress(engine: Engine, _: object) -> pb.GetSeedProgressResponse:
    """Says how far the seed is. While shards load, a DilocoError shows their progress."""
    state = engine.state
    if state.seeded:
        engine.fragments.check_serving()
        return pb.GetSeedProgressResponse()
    progress = pb.SeedProgress()
    if state.seeder is not None and engine.layout is not None:
        progress.learner_id = state.seeder[0]
        progress.num_staged = len(state.seeded_fragments)
        progress.mark = state.seed_progress_at
        if state.seed_persisting and engine.timings.store_failure is None:
            # The write cannot be observed, so it counts as progress for a bounded time.
            longest_s = 4 * engine.layout.num_parameters / SLOWEST_DISK_BYTES_PER_S
            progress.mark = min(engine.clock(), progress.mark + longest_s)
    return pb.GetSeedProgressResponse(seed_progress=progress)


async def open_stripe(
    engine: Engine, stripe: pb.OpenStripeRequest
) -> AsyncGenerator[pb.WatchResponse]:
    """Serves a stripe until its main stream ends."""
    learner_id = _learner(engine, stripe)
    most = MAX_STRIPES if learner_id else MAX_OBSERVERS * (MAX_CONNECTIONS - 1)
    with engine.limits.hold("stripe", learner_id or "", most):
        messages = engine.striped_watches.serve(learner_id, stripe)
        async with contextlib.aclosing(messages):
            async for message in messages:
                yield message


async def fetch_range(
    engine: Engine, fetch: pb.FetchRangeRequest
) -> AsyncGenerator[pb.WatchResponse]:
    """Serves a range or a part to a caller that cannot reach its shard, or if there is none."""
    learner_id = _learner(engine, fetch)
    wanted = fetch.range
    # While a site has no relay, its updates are counted when they are announced.
    site = engine.sites.of(learner_id) if engine.sites.route(learner_id) else None
    most = MAX_PER_PEER * (max(engine.fragments.max_parts, 1) if wanted.stop else 1)
    with (
        engine.limits.hold(f"shard {wanted.shard} fetch", learner_id or "", most),
        engine.striped_watches.sending(learner_id, fetch) as stripes,
    ):
        async with contextlib.aclosing(engine.fragments.fetch_range(fetch, stripes)) as messages:
            async for message in messages:
                if site is not None and message.HasField("header"):
                    num_bytes = message.header.encoding.payload_bytes
                    site.count_direct(fetch.watcher_id, wanted.result.global_step, num_bytes)
                yield message


async def watch(engine: Engine, subscription: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
    """Serves one watcher at its own pace, from the retained updates and without a queue.

    Raises:
        DilocoError: FENCED, UNKNOWN_LEARNER, RUN_MISMATCH, LAYOUT_MISMATCH or MALFORMED; the
            engine's `close_error` when it stops.
    """
    learner_id = _learner(engine, subscription)
    _check_run(engine, subscription)
    watcher: _Watcher | None = None
    wants_caught_up = True
    most = MAX_PER_PEER if learner_id else MAX_OBSERVERS
    with (
        engine.limits.hold("watch", learner_id or "", most),
        engine.striped_watches.sending(learner_id, subscription) as stripes,
    ):
        while True:
            published = engine.published
            if watcher is None and engine.state.seeded:
                watcher = _Watcher(engine, subscription, learner_id, stripes)
            sent = False
            if watcher is not None:
                for fragment in watcher.stale_fragments():
                    async with contextlib.aclosing(watcher.update(fragment)) as messages:
                        async for message in messages:
                            yield message
                    sent = True
                if sent and engine.closed and not engine.fragments.is_serving:
                    raise engine.close_error  # or it would wait for the shards for ever
                if not sent and wants_caught_up:
                    wants_caught_up = not subscription.wants_one_caught_up
                    yield pb.WatchResponse(caught_up=pb.CaughtUp(clock=engine.clock_message()))
            if not sent:
                if not engine.closed:  # or it was closed while this watcher was being served
                    await published.wait()
                if engine.closed:
                    raise engine.close_error
                _learner(engine, subscription)  # It may have been fenced meanwhile.


@dataclass(eq=False)
class _Watcher:
    """The versions that one watcher holds."""

    engine: Engine
    subscription: pb.WatchRequest
    learner_id: str | None
    stripes: WatchStripes

    def __post_init__(self) -> None:
        self._yielder = Yielder(self.engine.state, self.engine.clock)
        self._max_chunk_bytes = agreed_chunk_bytes(self.subscription.max_chunk_bytes)
        self._announces = False
        count = self.engine.updates.num_fragments
        self._candidates = held_from(self.subscription.guessed, count)
        self._held = self._candidates | held_from(self.subscription.held, count)

    def stale_fragments(self) -> list[int]:
        """Returns the fragments that differ at the watcher, least recently updated first."""
        versions = self.engine.updates.versions()
        stale = [
            fragment
            for fragment, version in enumerate(versions)
            if version is not (held := self._held.get(fragment)) and version != held
        ]
        return sorted(stale, key=lambda i: versions[i].global_step)

    async def update(self, fragment: int) -> AsyncGenerator[pb.WatchResponse]:
        """Yields a fragment's new updates, once the watcher is below its limit of bytes."""
        engine = self.engine
        name = self.learner_id or ""
        held = self._held.get(fragment)
        lineage = engine.state.lineage
        if held is None or not lineage.retains(fragment, lineage.own(fragment, held)):
            # Throttle whole fragments, but only so much that the first one can still be brought up
            # to date with retained updates when the last one arrives.
            await self._yielder.wait(engine.settings.retained_updates - 1)
        if (announcement := self._announce(fragment)) is not None:
            yield pb.WatchResponse(header=announcement)
            return
        most_bytes = engine.max_peer_bytes if name else engine.max_staged_bytes
        await engine.outflow.room(name, most_bytes)
        planned = await engine.fragments.updates_for(fragment, held)
        with engine.outflow.sending(name, sum(len(update.payload) for update in planned)):
            for update in planned:
                if not update.known_digest:
                    await engine.digest_runner.submit(update.digest)
                header = self._header(update)
                async for message in self.stripes.send(header, update.payload, self._chunk_bytes()):
                    yield message
                self._held[fragment] = update.result
                self._count(len(update.payload), update.codec, is_relayed=False)

    def _count(self, num_bytes: int, codec: str, *, is_relayed: bool) -> None:
        self.engine.totals.record_update(self.learner_id, num_bytes, codec)
        if not is_relayed and (site := self.engine.sites.of(self.learner_id)) is not None:
            site.count_direct(self.learner_id or "", self.engine.state.committed, num_bytes)

    def _announce(self, fragment: int) -> pb.UpdateHeader | None:
        """Returns a header without a payload, if the watcher has the values or fetches them."""
        engine = self.engine
        wanted = self.subscription
        route = engine.sites.route(self.learner_id) if wanted.fetches_ranges else None
        addresses, max_parts = route or (engine.fragments.addresses, engine.fragments.max_parts)
        max_parts *= wanted.fetches_parts
        # The watcher may skip an announced version, so we no longer know which base it holds. Once
        # one version has been announced, announce all later versions too.
        self._announces |= bool(max_parts or (wanted.fetches_ranges and addresses))
        version = engine.updates.version(fragment)
        candidate = self._candidates.pop(fragment, None)
        if candidate is None or candidate.digest != version.digest:
            if not self._announces:
                return None
            self._count(*self._expected_fetch(fragment), is_relayed=route is not None)
        self._held[fragment] = version
        return pb.UpdateHeader(
            fragment=fragment,
            result=version_to(version),
            clock=engine.clock_message(),
            shard_addresses=addresses or ([] if max_parts else [""]),
            chunk_bytes=self._chunk_bytes(),
            max_parts=max_parts,
        )

    def _expected_fetch(self, fragment: int) -> tuple[int, str]:
        """Estimates a fetch's bytes and codec, assuming that all updates have the newest's size."""
        engine = self.engine
        whole_bytes = 4 * engine.merger.num_elements(fragment)
        newest = engine.updates.newest_update(fragment)
        num_missed = engine.updates.num_missed(fragment, self._held.get(fragment))
        if newest is not None and num_missed:
            num_bytes = num_missed * newest.num_bytes
            if num_missed == 1 or num_bytes < whole_bytes:
                return num_bytes, newest.codec
        return whole_bytes, FULL_CODEC

    def _chunk_bytes(self) -> int:
        carried = self.engine.codecs.chunk_bytes(self.learner_id or "")
        return min(carried, self._max_chunk_bytes)

    def _header(self, update: Update) -> pb.UpdateHeader:
        header = update.header()
        header.fragment = update.fragment
        header.clock.CopyFrom(self.engine.clock_message())
        if update.base is not None:  # The watcher may know the same values as another version.
            header.base.CopyFrom(version_to(self._held[update.fragment]))
        return header


def _learner(engine: Engine, request: Download) -> str | None:
    """Returns the id of the calling learner or relay, or None for an observer."""
    check_id(request.watcher_id, "watcher_id")
    if not request.HasField("incarnation"):
        return None
    engine.require_sender(request.watcher_id, incarnation_from(request.incarnation))
    return request.watcher_id


def _check_run(engine: Engine, request: pb.WatchRequest | pb.LendCutRequest) -> None:
    engine.require_run(request.run_id)
    layout = engine.layout
    given = request.layout_fingerprint
    if given and layout is not None and given != layout.fingerprint:
        raise DilocoError(
            Reason.LAYOUT_MISMATCH,
            "the watcher's layout differs from the run's; use the same model",
        )
