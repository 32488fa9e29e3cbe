"""A shard's end of the control stream: carries out its synchronizer's commands."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import grpc.aio

from decoupled_diloco import machine
from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.kernels import backend
from decoupled_diloco.layout import MAX_SHARDS, Layout, Share
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.extra_connections import DownloadStripes, ExtraConnections
from decoupled_diloco.rpc.raw_chunks import with_raw_chunks
from decoupled_diloco.rpc.stripes import MIN_STRIPED_BYTES, STANDBY
from decoupled_diloco.rpc.wire import check_count, held_from, malformed, version_from, version_to
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.records import DAMAGE
from decoupled_diloco.tasks import is_set_within
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import shard_pb2_grpc, types_pb2
from decoupled_diloco.v1.synchronizer_pb2 import RangeRequest
from decoupled_diloco.values.urls import path_or_url
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.arrivals import Inbox
from synchronizer_server.fragments.updates import Update
from synchronizer_server.merge.flattening import threads_for, warn_of_one_thread
from synchronizer_server.rpc.stripes import StripedWatches
from synchronizer_server.runner import Runner
from synchronizer_server.shards.control_stream import Obeying
from synchronizer_server.shards.description import read_run
from synchronizer_server.shards.exchange import MatrixExchange
from synchronizer_server.shards.ranges import Ranges, Workers
from synchronizer_server.shards.rounds import Rounds
from synchronizer_server.shards.store import ShardStore
from synchronizer_server.shards.transfer import Incoming, receive_files, responses_of
from synchronizer_server.store.scrubbing import Check, Scrubber
from synchronizer_server.store.snapshot_ranges import SnapshotRanges

logger = logging.getLogger(__name__)

BEATS_PER_TIMEOUT: Final = 4
_MIN_TIMEOUT_S: Final = 0.01
_DESCRIPTION_S: Final = 5.0
"""Longest wait of a push for the description of the run."""
_COPIES_AT_ONCE: Final = 2
"""One range crosses the link while another is requested, applied or written."""


class BusyClock:
    """Measures how long a shard works, as opposed to waiting for other processes.

    It runs while any of its runners has a job, even a job that hangs.
    """

    def __init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._num_jobs = 0
        self._seconds = 0.0
        self._updated_at = 0.0

    def tick(self, num_new_jobs: int = 0) -> float:
        """Returns the time for which it has run, and counts jobs that begin or, below 0, end."""
        now = self._clock()
        if self._num_jobs:
            self._seconds += now - self._updated_at
        self._updated_at = now
        self._num_jobs += num_new_jobs
        return self._seconds


@dataclass(frozen=True)
class TimedRunner(Runner):
    """A runner whose jobs count on a clock."""

    runner: Runner
    clock: BusyClock

    def submit[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        """See `Runner`."""
        future = self.runner.submit(job)
        self.clock.tick(1)
        future.add_done_callback(lambda _: self.clock.tick(-1))
        return future


def not_connected() -> DilocoError:
    """Returns the error for a call that needs the synchronizer's commands."""
    return DilocoError(Reason.UNAVAILABLE, "this process is waiting for its synchronizer")


@dataclass(eq=False)
class Shard:
    """The state of a shard's process.

    Attributes:
        store: its files.
        dial: opens a channel to another shard.
        dial_extras: returns extra connections to it. Without it, a copy takes one connection.
        measure: returns the process's address, and its use of the machine.
        threads: the setting of that name. With 0, the run decides.
        ranges: its part of the run; None until a synchronizer has described one.
        run_id: the id of that run.
        session: the connection to its synchronizer, if there is one.
        stripes: its streams of responses, which stripes may join.
        totals: the bytes that it has moved.
        busy: times the workers that rounds wait for.
        failure: completes with an error that only a restart can clear.
        scrubber: checks and repairs its files.
        damage: the scrubber's last finding, which heartbeats carry; empty after a pass without any.
    """

    store: ShardStore
    workers: Workers
    dial: Callable[[str], grpc.aio.Channel]
    measure: Callable[[], pb.ShardInfo]
    dial_extras: Callable[[str], ExtraConnections] | None = None
    threads: int = 1

    def __post_init__(self) -> None:
        workers = self.workers
        self._cores = min(self.threads or math.inf, machine.cores())
        self.busy = BusyClock()
        self.workers = replace(
            workers,
            tensors=TimedRunner(workers.tensors, self.busy),
            store=TimedRunner(workers.store, self.busy),
            reads=TimedRunner(workers.reads, self.busy),
        )
        self.stripes = StripedWatches()
        self.ranges: Ranges | None = None
        self.run_id = ""
        self.session: Session | None = None
        self.totals = pb.ShardInfo()
        self.failure: asyncio.Future[DilocoError] = asyncio.Future()
        self.damage = ""
        self.scrubber = Scrubber(
            self._checks,
            reader=workers.long_reads,
            writer=workers.store,
            report=partial(setattr, self, "damage"),
        )

    def _checks(self) -> Iterator[Check]:
        if self.ranges is not None:
            yield from self.ranges.checks()
            yield from self.store.originals.checks()

    def info(self) -> pb.ShardInfo:
        """Returns what the shard reports about itself."""
        info = self.measure()
        info.MergeFrom(self.totals)
        info.protocol_version = PROTOCOL_VERSION
        info.cores = self._cores
        info.num_loaded = 0 if self.session is None else self.session.num_loaded
        return with_flags(info)

    @property
    def run_settings(self) -> RunSettings | None:
        """See `RangeHolder`."""
        rounds = None if self.session is None else self.session.rounds
        return None if rounds is None else rounds.settings

    def ranges_of(self, number: int) -> Ranges:
        """Returns its ranges, if it is the shard of that number. Raises UNAVAILABLE otherwise."""
        if self.ranges is None:
            raise not_connected()
        if self.ranges.share.shard != number:
            why = f"this is {self.ranges.share}, not shard {number}; check each shard's --advertise"
            raise DilocoError(Reason.UNAVAILABLE, why)
        return self.ranges

    async def inbox_of(self, shard: int) -> Inbox:
        """See `RangeHolder`."""
        if self.session is not None and self.session.rounds is None:
            await self.session.wait_for_run()
        self.ranges_of(shard)
        if self.session is None or self.session.rounds is None:
            raise not_connected()
        return self.session.rounds.inbox

    async def updates(self, wanted: RangeRequest) -> AsyncGenerator[Update | None]:
        """See `RangeHolder`."""
        for update in await self.ranges_of(wanted.shard).updates(wanted):
            yield update

    def ranges_for(self, layout: Layout, share: Share, settings: RunSettings) -> Ranges:
        """Returns the ranges of a run. Reuses the ranges in memory if they match."""
        held = self.ranges
        retained = settings.retained_updates
        wanted = settings.run_id, layout.fingerprint, share, retained
        if held and (self.run_id, held.layout.fingerprint, held.share, held.num_retained) == wanted:
            return held
        logger.info("this is %s, with %d parameters", share, share.num_parameters(layout))
        self.run_id = settings.run_id
        self.ranges = Ranges(layout, share, self.store, self.workers, num_retained=retained)
        return self.ranges

    async def control(
        self, first: pb.ControlRequest, requests: AsyncIterator[pb.ControlRequest]
    ) -> AsyncGenerator[pb.ControlResponse]:
        """Serves a control stream that began with ``first``, until it ends or is replaced.

        Raises:
            DilocoError: CONFIG_CONFLICT while another synchronizer uses this shard; MALFORMED.
        """
        hello = first.hello
        has_timeout = _MIN_TIMEOUT_S <= hello.timeout_seconds < math.inf
        if not (hello.shard < hello.num_shards <= MAX_SHARDS and has_timeout):
            raise malformed("a control stream does not begin with a valid hello")
        if self.session is not None:
            self.session.yield_to(hello)
        session = self.session = Session(self, hello)
        try:
            info = self.info()
            info.has_rounds = self.store.has_rounds
            info.store_id = self.store.store_id
            yield pb.ControlResponse(number=first.number, info=info)
            async with aclosing(session.serve(requests)) as responses:
                async for response in responses:
                    yield response
        finally:
            await session.aclose()
            if self.session is session:
                self.session = None


class Session(Obeying):
    """One control stream. All that is not durable ends with it.

    Attributes:
        rounds: its pushes and sums; None until the run is described.
        exchange: moves the parts of matrices to and from the other shards.
        has_committed: whether the synchronizer has named the versions of a durable record.
        num_loaded: ranges that were loaded or restored before that, which may take minutes.
    """

    def __init__(self, shard: Shard, hello: pb.ShardHello) -> None:
        super().__init__()
        self._shard = shard
        self._hello = hello
        self._share = Share(hello.shard, hello.num_shards)
        self._loading = asyncio.Lock()
        self._sources: dict[str, grpc.aio.Channel] = {}
        self._extras: dict[str, ExtraConnections] = {}
        self._described_or_ended = asyncio.Event()
        self.has_committed = False
        self.num_loaded = 0
        self.exchange = MatrixExchange(hello, shard.workers, self._read_from)
        self.rounds: Rounds | None = None

    def yield_to(self, hello: pb.ShardHello) -> None:
        """Ends this stream for a newer one. Raises CONFIG_CONFLICT if both are in use."""
        silent_s = asyncio.get_running_loop().time() - self._last_seen_at
        is_live = silent_s < self._hello.timeout_seconds
        if is_live and hello.process_id != self._hello.process_id:
            why = (
                "another synchronizer is using it; give the leader and the standby their own shards"
            )
            raise DilocoError(Reason.CONFIG_CONFLICT, why)
        if is_live and hello.shard != self._hello.shard:
            why = f"it is also shard {self._hello.shard}; name each shard once in --shard-addresses"
            raise DilocoError(Reason.CONFIG_CONFLICT, why)
        if hello.process_id != self._hello.process_id:
            logger.info("another synchronizer process has connected")
        self._end(DilocoError(Reason.FENCED, "a later control stream is open"))

    async def wait_for_run(self) -> None:
        """Waits briefly until the run is described, since a range may overtake that command."""
        await is_set_within(self._described_or_ended, _DESCRIPTION_S)

    async def bind(self) -> None:
        """Records that the shard's files belong to this synchronizer's store."""
        store = self._shard.store
        if store.store_id != (store_id := self._hello.store_id):
            await self._shard.workers.store.submit(partial(store.bind, store_id))

    async def serve(
        self, requests: AsyncIterator[pb.ControlRequest]
    ) -> AsyncGenerator[pb.ControlResponse]:
        """Yields results and heartbeats until the stream ends."""
        if self._outbox.empty():
            self._spawn(self._read(requests))
            self._spawn(self._beat())
        while not isinstance(response := await self._outbox.get(), Exception):
            response.busy_seconds = self._shard.busy.tick()
            yield response
        raise response

    async def aclose(self) -> None:
        """Cancels the work in progress, and closes the connections to other shards."""
        self._end(DilocoError(Reason.UNAVAILABLE, "the control stream has ended"))
        while self._sources:
            await self._sources.popitem()[1].close()
        while self._extras:
            await self._extras.popitem()[1].aclose()

    def _end(self, error: Exception) -> None:
        super()._end(error)
        self.exchange.close()
        if self.rounds is not None:
            self.rounds.inbox.close()
            self.rounds = None
            if self._shard.ranges is not None:
                self._shard.ranges.kept.keep_only(())
        self._described_or_ended.set()

    def _failure(self, error: DilocoError) -> pb.ControlResponse:
        if error.reason is Reason.STORE_REMOVED and not self._shard.failure.done():
            self._shard.failure.set_result(error)
        return super()._failure(error)

    async def _beat(self) -> None:
        """Sends heartbeats only while the synchronizer's arrive, so each proves both directions."""
        while True:
            await asyncio.sleep(self._hello.timeout_seconds / BEATS_PER_TIMEOUT)
            if self._silent_s > self._hello.timeout_seconds:
                continue
            staged = {} if self.rounds is None else self.rounds.inbox.staged_bytes()
            info = self._shard.info()
            beat = pb.ControlResponse(info=info, staged_bytes=staged, message=self._shard.damage)
            self._outbox.put_nowait(beat)

    def _obey(self, request: pb.ControlRequest) -> None:
        rounds = self.rounds
        ranges = self._shard.ranges
        number = request.number
        if rounds is None or ranges is None:
            raise malformed("a command came before the description of the run")
        match request.WhichOneof("kind"):
            case "expect":
                self._answer(number, rounds.inbox.expect(number, request.expect))
            case "forget":
                rounds.inbox.forget(request.forget)
            case "add":
                self._spawn(rounds.add(request.add))
            case "squares":
                rounds.on_squares(request.squares)
            case "prepare":
                self._answer(number, rounds.prepare(request.prepare))
            case "load":
                self._answer(number, self._load(ranges, request.load))
            case "check":
                self._answer(number, self._check(ranges, request.check))
            case "keep":
                named = request.keep.versions
                ranges.kept.keep_only((x.fragment, version_from(x.version)) for x in named)
                self._outbox.put_nowait(pb.ControlResponse(number=number))
            case "reach_peers":
                self._answer(number, self._reach_peers())
            case "find_snapshot":
                self._answer(number, self._find_snapshot(request.find_snapshot))
            case "save":
                self._answer(number, self._save(ranges, request.save))
            case "restore":
                self._answer(number, self._restore(ranges, request.restore))
            case kind:
                raise malformed(f"an unexpected {kind} command")

    async def _describe(self, run: pb.ShardRun, description: str) -> None:
        shard = self._shard

        def open_run() -> tuple[Layout, RunSettings]:
            layout, settings = read_run(description, run.settings_json)
            shard.store.open_run(settings.run_id, layout.fingerprint)
            shard.store.defers_sync = run.defers_sync
            shard.store.log.writer.sync()  # the durability may have been another until now
            if not shard.threads:
                backend.use_threads(threads_for(0, settings))
            if shard.ranges is None:
                warn_of_one_thread(layout, settings, self._share.num_shards)
            return layout, settings

        layout, settings = await shard.workers.store.submit(open_run)
        ranges = shard.ranges_for(layout, self._share, settings)
        ranges.prepared.clear()
        if self.rounds is not None:  # a new seeder has brought another model
            self.rounds.inbox.close()
        send = self._outbox.put_nowait
        term = check_count(run.term, "a term")
        self.rounds = Rounds(ranges, settings, term, shard.workers.tensors, send, self.exchange)
        self._described_or_ended.set()

    async def _load(self, ranges: Ranges, order: pb.LoadVersions) -> pb.ControlResponse:
        store = self._shard.store
        count = ranges.layout.num_fragments
        versions = held_from(order.versions, count)
        pinned = held_from(order.pinned, count)
        is_recorded = order.is_committed or order.is_recorded
        is_round = is_recorded and self.has_committed
        async with self._loading:
            if is_round:
                reach(FaultPoint.BEFORE_PUBLISH)
            digests = await self._load_all(ranges, versions, order.source)
            if order.syncs:
                await self._shard.workers.store.submit(store.log.writer.sync)
            for fragment in versions if is_recorded else ():
                await ranges.commit(
                    fragment, pinned, is_durable=order.is_committed, log_limit=order.log_limit
                )
            if is_round:
                reach(FaultPoint.AFTER_PUBLISH)
            elif order.is_committed:
                await self.bind()
                await self._shard.workers.store.submit(partial(store.keep_only, self._share))
                await self._shard.workers.store.submit(store.check_room)
                self.has_committed = True
        return pb.ControlResponse(slab_digests=digests)

    async def _load_all(
        self, ranges: Ranges, versions: Mapping[int, Version], source: str
    ) -> dict[int, bytes]:
        """Makes versions current, and returns their slab digests.

        If one copy fails, the others in flight still finish, so that the next attempt can use them.
        """
        copy = partial(self._copy, ranges, source) if source else None
        due = deque(versions.items())
        digests = {}
        errors: list[DilocoError] = []

        async def load_in_turn() -> None:
            while due and not errors:
                fragment, version = due.popleft()
                try:
                    digests[fragment] = (await ranges.load(fragment, version, copy)).slab_digests()
                except DilocoError as error:
                    errors.append(error)
                else:
                    self.num_loaded += not self.has_committed

        if source and len(due) > 1:
            await asyncio.gather(*(load_in_turn() for _ in range(_COPIES_AT_ONCE)))
        else:
            await load_in_turn()
        if errors:
            raise self._explained(errors[0]) from errors[0]
        return digests

    def _explained(self, error: DilocoError) -> DilocoError:
        """Says what the store holds instead, if it has nothing of this shard."""
        shares = self._shard.store.shares()
        if error.reason is not Reason.STORE_LOST or self._share in shares:
            return error
        found = " and ".join(map(str, sorted(shares)))
        why = f"its store holds {found}" if found else "its store is empty"
        return DilocoError(error.reason, why)

    async def _check(self, ranges: Ranges, order: types_pb2.FragmentVersion) -> None:
        rebuild = partial(ranges.state_at, order.fragment, version_from(order.version))
        await self._shard.workers.long_reads.submit(rebuild)

    async def _reach_peers(self) -> pb.ControlResponse:
        return pb.ControlResponse(message=await self.exchange.reach_peers())

    async def _find_snapshot(self, folder: pb.SnapshotFolder) -> None:
        await self._open_snapshot(folder, self._share.num_shards)

    async def _save(self, ranges: Ranges, order: pb.SnapshotRange) -> None:
        if not order.folder.token:
            raise malformed("only a snapshot with the leader's marker may be written")
        snapshot = await self._open_snapshot(order.folder, self._share.num_shards)
        try:
            await ranges.save(order.fragment, version_from(order.version), snapshot)
        except DilocoError as error:
            if error.reason in DAMAGE:  # The leader will repeat the snapshot.
                await self._shard.scrubber.scrub()
            raise

    async def _restore(self, ranges: Ranges, order: pb.SnapshotRange) -> None:
        if self.has_committed:
            raise malformed("a snapshot may be restored only before this shard serves its run")
        snapshot = await self._open_snapshot(order.folder, order.num_shards)
        await self.bind()
        await ranges.restore(order.fragment, version_from(order.version), snapshot)
        self.num_loaded += 1

    async def _open_snapshot(self, folder: pb.SnapshotFolder, num_shards: int) -> SnapshotRanges:
        if "\0" in folder.location or not 0 < num_shards <= MAX_SHARDS:
            raise malformed("a snapshot has an invalid location or number of shards")
        snapshot = SnapshotRanges(path_or_url(folder.location), num_shards)
        await self._shard.workers.snapshots.submit(partial(snapshot.find, folder.token))
        return snapshot

    async def _copy(
        self, ranges: Ranges, source: str, fragment: int, version: Version, held: Version | None
    ) -> AsyncGenerator[Incoming]:
        """Yields the files that the leader's shard sends for a version.

        Raises:
            DilocoError: STALE_BASE if that shard lacks the version, UNAVAILABLE for anything else.
        """
        request = pb.ReadRequest(
            run_id=self._hello.run_id,
            shard=self._share.shard,
            fragment=fragment,
            version=version_to(version),
            held=None if held is None else version_to(held),
        )

        def count(num_bytes: int) -> None:
            self._shard.totals.bytes_copied += num_bytes

        responses = self._read_from(source, request, 4 * ranges.num_elements(fragment))
        try:
            async with aclosing(responses) as messages:
                async for file in receive_files(messages, self._share, ranges.num_elements, count):
                    yield file
        except DilocoError as error:
            reason = Reason.STALE_BASE if error.reason is Reason.STORE_LOST else Reason.UNAVAILABLE
            raise DilocoError(reason, f"cannot copy from {source}: {error.message}") from error

    async def _read_from(
        self, source: str, request: pb.ReadRequest, num_bytes: int = 0
    ) -> AsyncGenerator[pb.ReadResponse]:
        """Calls another shard's Read, with stripes if ``num_bytes`` is large and the link long."""
        if source not in self._sources:
            self._sources[source] = self._shard.dial(source)
        stub = shard_pb2_grpc.ShardServiceStub(with_raw_chunks(self._sources[source]))
        stripes = DownloadStripes(STANDBY)
        if num_bytes >= MIN_STRIPED_BYTES and self._shard.dial_extras is not None:
            if source not in self._extras:
                self._extras[source] = self._shard.dial_extras(source)
            extras = await self._extras[source].choose(num_bytes)
            request.transfer_id = stripes.transfer_id
            request.num_stripes = stripes.open(extras)
        async with aclosing(stripes), aclosing(responses_of(stub.Read(request))) as responses:
            async for response in responses:
                yield await stripes.resolve(response)
        stripes.record_success()
