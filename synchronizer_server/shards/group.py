"""Sends commands to all of a synchronizer's shards together.

A `Group` is connected to all shards or to none. When one fails, every control stream ends, so all
shards drop what is not durable and start again from the synchronizer's newest record.
"""

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Range, Share, ranges_of
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.channel import MAX_LISTING_MESSAGE_BYTES, ChannelOpener, parse_address
from decoupled_diloco.rpc.wire import held_to, version_to
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.range_files import RangeFile, encode_checkpoint
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.v1.admin_pb2 import ShardStatus
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import Version, digest_of_slabs
from synchronizer_server.fragments.updates import FragmentVersion
from synchronizer_server.runner import Runner
from synchronizer_server.shards.description import describe_run
from synchronizer_server.shards.lateness import Lateness
from synchronizer_server.shards.links import (
    RangedPush,
    Result,
    ShardLink,
    ShardView,
    error_in,
    first_failure,
)
from synchronizer_server.shards.transfer import (
    Incoming,
    Outgoing,
    receive_files,
    response_of,
    responses_of,
)
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.range_log import MAX_UNSYNCED_ROUNDS

RETRY_S: Final = 0.25
"""Seconds between two attempts to connect."""

LOST: Final = frozenset({Reason.STORE_LOST, Reason.STORE_CORRUPT, Reason.RUN_MISMATCH})
"""Failures of a shard that waiting does not cure."""

_TIMEOUT_SHARE: Final = 0.6
"""The timeout of a shard, as a share of the leader lease's. A standby cannot acknowledge a round
while a shard of the leader is silent, and the leader must blame that shard before the standby."""

_AFTER_POWER_CUT: Final = "if its machine has crashed, restart the synchronizer"
_REMEDY: Final = (
    "start that shard with its own store, in the same order of --shard-addresses; if the store is "
    "gone, restore a snapshot or promote a standby"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeferredSync:
    """A durability other than ``disk``, with which every file would be synced as it is written.

    The record and the shards' log entries are synced together, every few rounds. Shards remove old
    files only then, so a power cut always leaves a recent record whose versions all of them hold.

    Attributes:
        needs_standby: whether a round is synced unless a standby has acknowledged it.
        sync_record: syncs the newest record of the synchronizer's store, or raises DilocoError.
    """

    needs_standby: bool
    sync_record: Callable[[], Awaitable[None]]


@dataclass(eq=False)
class Shards:
    """The shards of one synchronizer process.

    Attributes:
        addresses: ``host:port`` of each shard.
        process_id: random id of this process.
        store_id: the id of this process's store, from its `StoreIdentity`.
        deferred: when rounds are synced to disk; None for before each is published.
        snapshots: the folder or URL of the snapshots; None if the run can take none.
        views: the state of each shard, for the status.
        lateness: times the commands of the current connection; None without one.
    """

    addresses: Sequence[str]
    settings: RunSettings
    process_id: str
    security: Security
    opener: ChannelOpener
    store_id: str = ""
    deferred: DeferredSync | None = None
    snapshots: Path | Url | None = None

    def __post_init__(self) -> None:
        self.views = [ShardView(*item) for item in enumerate(self.addresses)]
        self.lateness: Lateness | None = None
        self._timeout_s = _TIMEOUT_SHARE * self.settings.lease_timeout_s
        self._num_groups = 0

    def __len__(self) -> int:
        return len(self.addresses)

    @property
    def advertised(self) -> list[str]:
        """The addresses at which learners reach the shards."""
        return [view.info.advertise or view.address for view in self.views]

    @property
    def num_loaded(self) -> int:
        """The ranges that the shards have loaded for the current connection; 0 without one."""
        return sum(view.info.num_loaded for view in self.views)

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Group]:
        """Connects to all shards for the duration of the block.

        Raises:
            DilocoError: naming the first shard that does not answer.
        """
        links = [ShardLink(x, self._dial, self._timeout_s) for x in self.views]
        self.lateness = Lateness(self.views, self._timeout_s)
        group = Group(links, self.settings.run_id, self.deferred, self.lateness)
        tasks = [asyncio.ensure_future(group.serve(link)) for link in group.links]
        try:
            await self._greet(group)
            yield group
        finally:
            group.on_lost = lambda _: None
            group.fail(DilocoError(Reason.UNAVAILABLE, "the connection to the shards is closed"))
            self.lateness = None
            await cancel(*tasks)
            for link in group.links:
                link.view.info.num_loaded = 0
                link.view.slowdown = None
                await link.close_channels()

    def _dial(self, address: str, purpose: str) -> grpc.aio.Channel:
        return self.opener(address, purpose, self.security, receive_bytes=MAX_LISTING_MESSAGE_BYTES)

    async def _greet(self, group: Group) -> None:
        self._num_groups += 1
        hello = partial(
            pb.ShardHello,
            run_id=self.settings.run_id,
            process_id=self.process_id,
            num_shards=len(self),
            timeout_seconds=self._timeout_s,
            store_id=self.store_id,
            group_id=f"{self.process_id}/{self._num_groups}",
            addresses=self.addresses,
        )
        results = [x.ask(pb.ControlRequest(hello=hello(shard=x.view.number))) for x in group.links]
        await asyncio.wait(results)
        group.has_rounds = any(x.result().info.has_rounds for x in results)
        for view, result in zip(self.views, results, strict=True):
            info = result.result().info
            if info.has_rounds and info.store_id not in ("", self.store_id):
                group.foreign.append(view)
            if result.result().reason:
                assert view.error is not None, "its stream has ended"
                examiner = Examiner(parse_address(view.address), self.security)
                raise view.blame(await examiner.explain(view.error))
        await asyncio.gather(*(link.check_release() for link in group.links))
        group.begin()


@dataclass(frozen=True, slots=True)
class Prepared:
    """A next version that all its shards have on disk.

    Attributes:
        digest: the digest of the whole published copy.
        update_bytes: the size of its update, over all shards.
        is_whole: whether some shard has no log entry for it, and so no change to send.
    """

    digest: bytes
    update_bytes: int
    is_whole: bool


@dataclass(eq=False)
class Group:
    """One connection to every shard. Its methods raise DilocoError once that is lost.

    Attributes:
        links: by shard.
        deferred: see `Shards`.
        lateness: times the commands that a round or a load waits for.
        has_rounds: whether a shard's store held merged rounds when it connected.
        foreign: the shards whose rounds then belonged to another synchronizer's store.
        lost: completes with the error that ended the group.
        on_lost: called with that error, before any command fails.
        on_copied: called with the number of bytes that a shard has newly copied from another.
    """

    links: list[ShardLink]
    run_id: str
    deferred: DeferredSync | None
    lateness: Lateness

    def __post_init__(self) -> None:
        self._num_unsynced: int | None = None  # unknown before the first sync
        self.has_rounds = False
        self.foreign: list[ShardView] = []
        self.lost: asyncio.Future[DilocoError] = asyncio.Future()
        self.on_lost: Callable[[DilocoError], None] = lambda _: None
        self.on_copied: Callable[[int], None] = lambda _: None
        self._has_begun = False
        self._layout: Layout | None = None
        self._fragments: dict[int, int] = {}  # by global step
        self._squares: dict[int, dict[int, bytes]] = {}  # by global step, then by shard
        self._copied: dict[int, int] = {}
        self._loaded: dict[int, Version] = {}
        self._recorded: dict[int, Version] = {}
        self._committed: dict[int, Version] = {}

    # -- the connection ---------------------------------------------------------------------------

    async def serve(self, link: ShardLink) -> None:
        """Serves one control stream, and fails the group when it ends."""
        error = await link.run(partial(self._on_message, link.view.number))
        if self.lost.done():
            return
        link.view.is_connected = False
        blamed = link.view.blame(error)
        if self._has_begun:
            self.fail(self._with_remedy(blamed))
        link.close(blamed.message)

    def begin(self) -> None:
        """Ends the greeting. From now on, the loss of any shard fails the whole group."""
        for link in self.links:
            link.check()
        self._has_begun = True

    def fail(self, error: DilocoError) -> None:
        """Ends the group, unless it has ended already."""
        if not self.lost.done():
            self.lost.set_result(error)
            self.on_lost(error)
            for link in self.links:
                link.close(error.message)

    def describe(
        self, description: RunDescription, layout: Layout, settings: RunSettings, term: int
    ) -> None:
        """Describes the run to the shards, unless they know it. All that follows needs this."""
        if self._layout is not None and self._layout.fingerprint == layout.fingerprint:
            return
        self._layout = layout
        ranges = (x for p in range(layout.num_fragments) for x in self.ranges(p))
        self.lateness.largest_range = max(x.num_elements for x in ranges)
        runs = describe_run(description["layout"], {**asdict(settings), "trainer_json": ""})
        runs[-1].term = term
        runs[-1].defers_sync = self.deferred is not None
        for shard, link in enumerate(self.links):
            link.view.num_parameters = Share(shard, len(self.links)).num_parameters(layout)
            for message in runs:
                link.send(pb.ControlRequest(run=message))

    async def reach_peers(self) -> str:
        """Has each shard call all others. Returns the first problem, or an empty string."""
        # The first result shows that a shard knows the run, without which it would not answer.
        await self._ask_all(pb.ControlRequest(load=pb.LoadVersions()))
        results = await self._ask_all(pb.ControlRequest(reach_peers=True))
        return next((x.message for x in results.values() if x.message), "")

    async def _ask_all(self, request: pb.ControlRequest) -> dict[int, pb.ControlResponse]:
        return await self._results({x.view.number: x.ask(copy.copy(request)) for x in self.links})

    def check_unused(self) -> None:
        """Raises STORE_LOST if shards hold rounds. Call it if the store has no record."""
        if self.has_rounds:
            raise DilocoError(
                Reason.STORE_LOST,
                "the shards hold merged rounds, but the synchronizer's store is empty: start it "
                "with the store of that run, or give the shards empty stores for a new run",
            )
        self._clear_errors()

    def _clear_errors(self) -> None:
        for link in self.links:
            link.view.error = None

    @property
    def layout(self) -> Layout:
        """The layout that `describe` was given."""
        assert self._layout is not None, "the run is described"
        return self._layout

    def ranges(self, fragment: int) -> tuple[Range, ...]:
        """Returns the ranges of a fragment."""
        return ranges_of(self.layout, fragment, len(self.links))

    def _on_message(self, shard: int, message: pb.ControlResponse) -> None:
        if message.HasField("squares"):
            self._gather_squares(shard, message.squares)
            return
        self.lateness.on_heartbeat(shard)
        total = message.info.bytes_copied
        before = self._copied.get(shard, total)
        self._copied[shard] = total
        if total > before:
            self.on_copied(total - before)

    async def _results(self, results: Mapping[int, Result]) -> dict[int, pb.ControlResponse]:
        """Waits for a result of each shard, but raises the first failure without waiting."""
        if (shard := await first_failure(results)) is None:
            return {shard: result.result() for shard, result in results.items()}
        if self.lost.done():
            raise DilocoError(Reason.UNAVAILABLE, self.lost.result().message)
        raise self._with_remedy(self.links[shard].view.blame(error_in(results[shard].result())))

    async def _timed_results(self, results: Mapping[int, Result]) -> dict[int, pb.ControlResponse]:
        """Like `_results`, for a phase of a commit, in which a shard may be slow or stall."""
        with self.lateness.watching(results):
            return await self._results(results)

    def _with_remedy(self, error: DilocoError) -> DilocoError:
        if error.reason not in (Reason.STORE_LOST, Reason.STORE_CORRUPT):
            return error
        remedy = _REMEDY if self.deferred is None else f"{_AFTER_POWER_CUT}; otherwise {_REMEDY}"
        return DilocoError(error.reason, f"{error.message}; {remedy}", **error.details)

    # -- pushes -----------------------------------------------------------------------------------

    def add(self, push: RangedPush, order: pb.AddRange) -> None:
        """Adds a validated push to the sum of its round; ``order`` has its weight and base."""
        self._fragments[push.key.global_step] = push.key.fragment
        order.squares.values = push.squares
        for shard, number in push.release().items():
            order.push = number
            self.links[shard].send(pb.ControlRequest(add=order))

    def _gather_squares(self, shard: int, squares: pb.Squares) -> None:
        """Once every shard of a round has sent its part of a norm, sends all parts to each."""
        global_step = squares.global_step
        parts = self._squares.setdefault(global_step, {})
        parts[shard] = squares.values
        ranges = self.ranges(self._fragments[global_step])
        if len(parts) == len(ranges):
            del self._squares[global_step]
            values = b"".join(parts[x.shard] for x in ranges)
            answer = pb.ControlRequest(squares=pb.Squares(global_step=global_step, values=values))
            for part in ranges:
                self.links[part.shard].send(answer)

    # -- the two phases of a commit ---------------------------------------------------------------

    async def prepare(self, order: pb.PrepareRange) -> Prepared | None:
        """Has every shard of a fragment log its next version. None if that ended the group."""
        return await self._prepared(order, self._ask_to_prepare(order, {}))

    def prepare_seed(self, push: RangedPush) -> asyncio.Future[Prepared | None]:
        """Like `prepare` for a validated fragment of the seed. The commands go out at once."""
        order = pb.PrepareRange(fragment=push.key.fragment)
        asked = self._ask_to_prepare(order, push.release())
        return asyncio.ensure_future(self._prepared(order, asked))

    def _ask_to_prepare(
        self, order: pb.PrepareRange, seeds: Mapping[int, int]
    ) -> dict[int, Result]:
        results = {}
        for part in self.ranges(order.fragment):
            if seeds:
                order.seed = seeds[part.shard]
            results[part.shard] = self.links[part.shard].ask(pb.ControlRequest(prepare=order))
        return results

    async def _prepared(
        self, order: pb.PrepareRange, asked: Mapping[int, Result]
    ) -> Prepared | None:
        try:
            results = await self._timed_results(asked)
            if len({x.is_skipped for x in results.values()}) > 1:
                order.skip = True  # a step is skipped for the whole fragment or not at all
                results = await self._timed_results(self._ask_to_prepare(order, {}))
        except DilocoError as error:
            self.fail(error)
            return None
        self._fragments.pop(order.global_step, None)
        for shard in results:
            self.links[shard].view.num_rounds += order.global_step > 0
        digest = digest_of_slabs(x.slab_digests[order.fragment] for x in results.values())
        is_whole = any(x.is_whole for x in results.values())
        update_bytes = sum(x.update_bytes for x in results.values())
        flattening_s = max(x.flattening_seconds for x in results.values())
        self.lateness.flattening_s = max(self.lateness.flattening_s, flattening_s)
        return Prepared(digest, update_bytes, is_whole)

    async def load(self, versions: Sequence[Version], sources: Sequence[str]) -> None:
        """Has the shards store versions and make them current, copying them from ``sources``."""
        await self._load(versions, self._loaded, pb.LoadVersions(), sources)

    async def commit(
        self,
        versions: Sequence[Version],
        pinned: Sequence[Version] = (),
        *,
        lacks_standby: bool = False,
        log_limit: int = 0,
    ) -> None:
        """Makes the newest record's versions current. Older ones are pruned once it is synced.

        It verifies each version against the digests of its ranges, as `load` does.

        Args:
            versions: the record's versions. Only the versions that are new to the group are sent.
            pinned: an earlier record's versions, which must remain readable.
            lacks_standby: see `Fragments.commit`.
            log_limit: see `ReplicationLeader.log_limit`.
        """
        if (deferred := self.deferred) is not None:
            count = self._num_unsynced
            is_unsafe = deferred.needs_standby and lacks_standby
            if count is not None and count < MAX_UNSYNCED_ROUNDS and not is_unsafe:
                self._num_unsynced = count + 1
                await self._load(versions, self._recorded, pb.LoadVersions(is_recorded=True), ())
                return
            # All must have synced before any removes the files of an earlier record.
            syncs = pb.LoadVersions(syncs=True)
            asked = {x.view.number: x.ask(pb.ControlRequest(load=syncs)) for x in self.links}
            await deferred.sync_record()
            await self._timed_results(asked)
        pins = held_to(dict(enumerate(pinned)))
        order = pb.LoadVersions(is_committed=True, pinned=pins, log_limit=log_limit)
        await self._load(versions, self._committed, order, ())
        self._recorded = dict(self._committed)
        self._num_unsynced = 0

    async def _load(
        self,
        versions: Sequence[Version],
        known: dict[int, Version],
        order: pb.LoadVersions,
        sources: Sequence[str],
    ) -> None:
        wanted = {p: version for p, version in enumerate(versions) if known.get(p) != version}
        by_shard: dict[int, dict[int, Version]] = {}
        for fragment, version in wanted.items():
            for table in (self._loaded, self._recorded, self._committed):
                table.pop(fragment, None)
            for part in self.ranges(fragment):
                by_shard.setdefault(part.shard, {})[fragment] = version
        asked = {}
        for shard, own in sorted(by_shard.items()):
            request = pb.ControlRequest(load=order)
            request.load.versions.extend(held_to(own))
            request.load.source = sources[shard] if sources else ""
            asked[shard] = self.links[shard].ask(request)
        results = await self._timed_results(asked)
        for fragment, version in wanted.items():
            slabs = (results[x.shard].slab_digests[fragment] for x in self.ranges(fragment))
            if digest_of_slabs(slabs) != version.digest:
                raise DilocoError(
                    Reason.STORE_CORRUPT,
                    f"the shards' ranges of fragment {fragment} are not version {version}: one of "
                    "their stores belongs to another run; give that shard its own store",
                )
            self._loaded[fragment] = known[fragment] = version
        self._clear_errors()

    async def check(self, fragment: int, version: Version) -> None:
        """Raises DilocoError unless every shard can rebuild an earlier version."""
        order = types_pb2.FragmentVersion(fragment=fragment, version=version_to(version))
        links = (self.links[x.shard] for x in self.ranges(fragment))
        await self._results({x.view.number: x.ask(pb.ControlRequest(check=order)) for x in links})

    async def keep_only(self, versions: Collection[FragmentVersion]) -> None:
        """Has every shard keep its ranges of these versions for readers, and free all others."""
        named = [types_pb2.FragmentVersion(fragment=p, version=version_to(x)) for p, x in versions]
        await self._ask_all(pb.ControlRequest(keep=pb.KeepVersions(versions=named)))

    # -- whole states -----------------------------------------------------------------------------

    async def read_range(self, fragment: int, version: Version, part: Range) -> Incoming:
        """Fetches the checkpoint of a range, which takes 12 bytes per element here."""
        request = pb.ReadRequest(
            run_id=self.run_id, shard=part.shard, fragment=fragment, version=version_to(version)
        )
        wanted = RangeFile.of(Share(part.shard, len(self.links)), fragment, version)
        async with aclosing(responses_of(self.links[part.shard].files.Read(request))) as stream:
            files = [
                x async for x in receive_files(stream, wanted.share, lambda _: part.num_elements)
            ]
        if [x.file for x in files] != [wanted]:
            raise DilocoError(Reason.TRUNCATED, f"{wanted.name} did not arrive")
        return files[0]

    async def write_state(
        self, fragment: int, version: Version, state: FragmentState, runner: Runner
    ) -> None:
        """Stores the state of a fragment in the shards, as their checkpoints of a version."""
        for part in self.ranges(fragment):
            own = state.within(part.start, part.stop)
            await self.write_range(fragment, version, part, own, runner)

    async def write_range(
        self, fragment: int, version: Version, part: Range, state: FragmentState, runner: Runner
    ) -> None:
        """Like `write_state`, for the state of one range."""
        link = self.links[part.shard]
        file = RangeFile.of(Share(part.shard, len(self.links)), fragment, version)
        outgoing = await runner.submit(lambda: Outgoing.of(file, encode_checkpoint(file, state)))
        # Write uses another connection, and could overtake `describe`, which has no result.
        await self._results({part.shard: link.ask(pb.ControlRequest(load=pb.LoadVersions()))})
        try:
            await response_of(link.files.Write(outgoing.messages(pb.WriteRequest)))
        except DilocoError as error:
            raise link.view.blame(error) from None


def shard_statuses(shards: Shards | None) -> list[ShardStatus]:
    """Returns the status of every shard, in order."""
    return [
        ShardStatus(
            address=view.address,
            connected=view.is_connected,
            reason="" if view.error is None else view.error.reason,
            message="" if view.error is None else view.error.message,
            num_parameters=view.num_parameters,
            num_rounds=view.num_rounds,
            num_relayed=view.num_relayed,
            info=view.info,
            slowdown=0.0 if view.slowdown is None else view.slowdown.lost_share,
            stalled_seconds=view.stalled_s,
        )
        for view in (() if shards is None else shards.views)
    ]
