"""The standby's side of replication: persists what the leader sends, then acknowledges it.

`Follower.follow` runs one stream:

1. The leader sends a challenge with its claim. The standby answers with the versions that it holds.
   Both prove that they hold the run's key, and the standby refuses a stale term or other settings.
2. One task receives messages and assembles them into records. Another stores each record and then
   acknowledges it, so the leader's notices arrive even while the disk is slow.
3. The first record of a later term replaces this store's lineage. Published rounds that it lacks
   are first kept as a snapshot.

Any error ends the stream, and the caller opens another. The states stay in memory across streams,
until `hand_over` gives them to a term of this process.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable
from typing import Any, Final, cast

import grpc
import grpc.aio

from decoupled_diloco.compat.wire import refuse_older_server, with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.layout import Layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.protocol import (
    PROTOCOL_VERSION,
    ProtocolRange,
    agree,
    answered,
    ours,
    protocol_range,
)
from decoupled_diloco.rpc.channel import (
    ADMIN_DEADLINE_S,
    KEEPALIVE_INTERVAL_S,
    KEEPALIVE_TIMEOUT_S,
    MAX_LISTING_MESSAGE_BYTES,
    ChannelOpener,
    error_from_rpc,
    open_channel,
    parse_address,
)
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.rpc.extra_connections import DownloadStripes, ExtraConnections
from decoupled_diloco.rpc.raw_chunks import RawChunk, with_raw_chunks
from decoupled_diloco.rpc.stripes import MIN_STRIPED_BYTES, STANDBY
from decoupled_diloco.rpc.wire import held_to, malformed
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.buffer_sets import BufferReceiver, BufferSet
from decoupled_diloco.storage.curve_files import decode_curves
from decoupled_diloco.tasks import first_of
from decoupled_diloco.v1 import buffers_pb2
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.v1 import replication_pb2_grpc as rpc
from decoupled_diloco.values.curves import Curves
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.forks import discards_published_rounds
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.election.authentication import Handshake, new_nonce
from synchronizer_server.replication.fragments import StandbyFragments
from synchronizer_server.replication.messages import (
    ProgressReporter,
    check_num_shards,
    check_settings,
    description_from,
    own_node,
)
from synchronizer_server.replication.outbox import MAX_RECORDS
from synchronizer_server.replication.staging import RecordStager, Transfer, WarmStates
from synchronizer_server.rpc.limits import time_limit
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.curves import CurveWriter
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.positions import Positions
from synchronizer_server.store.run_layout import layout_from, with_settled_values

logger = logging.getLogger(__name__)

FIRST_MESSAGE_TIMEOUT_S: Final = ADMIN_DEADLINE_S
SILENCE_TIMEOUT_S: Final = KEEPALIVE_INTERVAL_S + KEEPALIVE_TIMEOUT_S


Call = grpc.aio.StreamStreamCall[Any, Any]

_MAX_FILE_BYTES: Final = 1 << 30

_File = BufferSet | Positions | Curves
_Received = Transfer | _File


@dataclasses.dataclass(eq=False, repr=False)
class Follower:
    """Keeps a store equal to the leader's.

    Attributes:
        store: the standby's store, which the follower uses exclusively.
        runner: runs the store.
        settings: settings of the run; the leader's must be the same.
        standby_id: id of this store.
        address: the address that this process advertises.
        heard: records the leader's claim; returns whether it is valid for this run.
        key: both sides of a stream prove that they hold it.
        on_change: called after any of the attributes has changed.
        on_notice: called with `Stall.num_callers_needed` from each notice, or None if the leader is
            not stalled or is gone; returns whether this standby offers to lead.
        fragments: holds the fragments; by default the store does.
        streaming: True while a leader's stream is open and the run has been identified.
        in_sync: the leader's last notice. It outlasts the stream, because it decides whether this
            store may take over. A new stream resets it to False.
        notice: the whole of that notice.
        store_failure: reason code of the last write to the store; empty if it succeeded.
        has_caught_up: whether a leader's newest record has been stored since the start.
        claim: claim of the leader that was last followed.
        description: the stored description of the run.
        layout: the run's layout; None until it is needed.
        record: the newest record that is persisted here.
        highest_term: the highest term that has begun here; 0 if none, or before it is loaded.
    """

    store: DiskStore
    runner: Runner
    settings: RunSettings
    standby_id: str
    heard: Callable[[Claim], bool]
    key: bytes
    address: str = ""
    security: Security = PLAINTEXT
    on_change: Callable[[], None] = lambda: None
    on_notice: Callable[[int | None], bool] = lambda _: False
    opener: ChannelOpener = open_channel
    fragments: StandbyFragments = dataclasses.field(default_factory=StandbyFragments)

    def __post_init__(self) -> None:
        self._states: WarmStates | None = None  # None until the store is loaded
        self.highest_term = 0
        self._stager: RecordStager | None = None
        self._buffers: BufferReceiver | None = None
        self._file = bytearray()
        self._chronicle = bytearray()
        self._curves: Curves | None = None
        self._has_curves = asyncio.Event()
        self._curve_writer = CurveWriter(self.store)
        self._progress = ProgressReporter()
        self._writing = asyncio.Lock()
        self._stripes = DownloadStripes(STANDBY)
        self._large_tensor = asyncio.Event()
        self.streaming = False
        self.in_sync = self.has_caught_up = False
        self.notice = pb.ReplicaState()
        self.store_failure = ""
        self.claim: Claim | None = None
        self.description: RunDescription | None = None
        self.layout: Layout | None = None
        self.record: RoundRecord | None = None

    @property
    def persisted(self) -> tuple[int, int] | None:
        """Term and global step of the newest record here; None in an empty store."""
        return None if self.record is None else (self.record.term, self.record.global_step)

    async def load(self) -> None:
        """Loads the store. `follow` also does so.

        Raises:
            DilocoError: as `DiskStore.load` and `layout_from`.
        """
        await self.runner.submit(self._load)
        self.on_change()

    def _load(self) -> WarmStates:
        """Loads the store once. It runs in the store's runner, after any write still in flight."""
        if self._states is None:
            states = WarmStates(self.store.state_at)
            self.record, loaded = self.store.load() or (None, {})
            for fragment, version in enumerate(self._own_versions()):
                states.put(fragment, version, loaded[fragment])
            self.description = self.store.read_run()
            if self.record is not None and self.fragments.num_shards:
                # The shards need it to load the record, before any leader is followed.
                self.layout = layout_from(self.description, self.settings)
            self.highest_term = self.store.highest_term()
            self._states = states
        return self._states

    def hand_over(self) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        """Returns what `DiskStore.load` would, but from memory. Call it in the runner."""
        states = self._load()
        self._states = None
        if self.record is None:
            return None
        return self.record, states.take_all(self._own_versions())

    def _own_versions(self) -> tuple[Version, ...]:
        """Returns the versions whose states this process holds. With shards, there are none."""
        return self.record.versions if self.record and self.store.holds_fragments else ()

    async def follow(self, address: str, highest: Claim | None = None) -> None:
        """Follows the leader at an address until an error ends the stream.

        Args:
            address: ``host:port``.
            highest: the highest valid leadership claim seen so far.

        Raises:
            DilocoError: a retryable reason such as UNAVAILABLE or NOT_LEADING; BAD_CLAIM,
                STALE_TERM, RUN_MISMATCH, PROTOCOL_MISMATCH or CONFIG_CONFLICT; or the error of an
                invalid message or of the store.
        """
        await self.load()
        channel = self.opener(
            address,
            "replication",
            self.security,
            receive_bytes=MAX_LISTING_MESSAGE_BYTES,
        )
        try:
            await self._stream(channel, address, highest)
        except grpc.aio.AioRpcError as error:
            # Even a closed channel keeps connecting while an error refers to its call.
            failed = error_from_rpc(error)
        except DilocoError as error:
            if error.reason in {Reason.DISK_FULL, Reason.STORAGE_FAILED}:
                self.store_failure = error.reason
            raise
        finally:
            if self._stager is not None:
                self._stager.close()
            self.streaming = False
            self.on_notice(None)
            self._stager = None
            self._buffers = None
            self._file.clear()
            self._chronicle.clear()
            await channel.close()
            self.on_change()
        raise await Examiner(parse_address(address), self.security).explain(failed)

    async def _stream(self, channel: grpc.aio.Channel, address: str, highest: Claim | None) -> None:
        call: Call = rpc.ReplicationServiceStub(with_raw_chunks(channel)).Replicate()
        self._stripes = DownloadStripes(STANDBY)
        clock = asyncio.get_running_loop().time
        called_at = clock()
        silence = "the leader does not answer"
        async with time_limit(FIRST_MESSAGE_TIMEOUT_S, silence, Reason.UNAVAILABLE):
            handshake, leader = self._challenged(await self._read(call))
            challenged_at = clock()
            if leader.newest < PROTOCOL_VERSION:
                await refuse_older_server(channel, "the leader")
            await self._write(call, pb.ReplicateRequest(hello=self._hello(handshake, highest)))
            first = await self._read(call)
        # The first exchange includes connecting, and the second a description that may be long.
        round_trip_s = min(challenged_at - called_at, clock() - challenged_at)
        if first.WhichOneof("kind") != "run":
            raise malformed("the leader did not answer the hello with the run")
        await self._begin(first.run, handshake, highest, leader)
        due: asyncio.Queue[_Received] = asyncio.Queue(MAX_RECORDS)
        self._progress = ProgressReporter()

        async def report(num_bytes: int) -> None:
            await self._write(call, pb.ReplicateRequest(received_bytes=num_bytes))

        await first_of(
            self._receive(call, due),
            self._keep(call, due),
            self._keep_curves(),
            self._progress.run(report, self.settings.lease_timeout_s),
            self._open_stripes(address, round_trip_s),
        )

    async def _open_stripes(self, address: str, round_trip_s: float) -> None:
        """Opens stripes once large tensors cross a long link. Records never wait for that."""
        await self._large_tensor.wait()
        extras = ExtraConnections(address, self.security, self.opener)
        async with contextlib.aclosing(extras), contextlib.aclosing(self._stripes):
            # During each round trip of a probe, the main stream would carry 4 MB alone.
            extras.adopt(round_trip_s)
            self._stripes.open(await extras.choose(MIN_STRIPED_BYTES))
            await asyncio.Future()  # The stripes end with the stream.

    async def _receive(self, call: Call, due: asyncio.Queue[_Received]) -> None:
        while True:
            if (transfer := await self._take(call, await self._read_next(call))) is not None:
                if isinstance(transfer, Transfer):
                    self._progress.completed()
                await due.put(transfer)
                del transfer  # it may hold the whole model

    async def _keep(self, call: Call, due: asyncio.Queue[_Received]) -> None:
        assert self.claim is not None, "following"
        # A new leader's files may precede its first record. They must not replace ours before that
        # record has shown whether a snapshot needs them.
        may_replace = self.record is None or self.record.term == self.claim.term
        files: dict[type, _File] = {}
        while True:
            item = await due.get()
            if not isinstance(item, Transfer):
                files[type(item)] = item
            elif not may_replace:
                await self._rescue_rounds(item.record)
                may_replace = True
            while may_replace and files:
                await self._keep_file(files.popitem()[1])
            if isinstance(item, Transfer):
                await self._persist(call, item)
            del item

    async def _rescue_rounds(self, leaders: RoundRecord) -> None:
        """Keeps our newest cut as a snapshot, if the leader's record lacks its published rounds."""
        cut = await self.runner.submit(self.store.cut)
        if discards_published_rounds(cut.record, leaders, self.settings.replication):
            snapshots = self.store.snapshots.for_rescues()
            if await self.runner.submit(functools.partial(snapshots.begin_rescue, cut)):
                await self.fragments.rescue(snapshots, cut.record, self.runner)

    async def _keep_file(self, file: _File) -> None:
        match file:
            case BufferSet():
                await self.runner.submit(functools.partial(self.store.keep_buffers, file))
            case Positions():
                await self.runner.submit(functools.partial(self.store.keep_positions, file))
            case Curves():
                self._curves = file
                self._has_curves.set()

    async def _keep_curves(self) -> None:
        """Writes the newest curves in a separate task, so that no acknowledgement waits."""
        while True:
            await self._has_curves.wait()
            self._has_curves.clear()
            assert self._curves is not None, "set with the event"
            await self._curve_writer.write(self._curves)

    async def _read_next(self, call: Call) -> pb.ReplicateResponse:
        """Reads a message. Between records, it fails if the leader's periodic notice is overdue.

        gRPC's pings would notice a dead leader only after a minute. Their timeout is long because
        they queue behind records.
        """
        is_busy = self._buffers is not None or (self._stager is not None and not self._stager.idle)
        if is_busy or not self.in_sync:
            return await self._read(call)
        limit_s = max(SILENCE_TIMEOUT_S, self.settings.lease_timeout_s)
        silence = f"the leader has sent nothing for {limit_s:g} s"
        async with time_limit(limit_s, silence, Reason.UNAVAILABLE):
            return await self._read(call)

    async def _read(self, call: Call) -> pb.ReplicateResponse:
        response = await call.read()
        if not isinstance(response, pb.ReplicateResponse | RawChunk):  # the end of the stream
            raise DilocoError(Reason.UNAVAILABLE, "the leader ended the stream")
        return await self._stripes.resolve(cast("pb.ReplicateResponse", response))

    async def _write(self, call: Call, request: pb.ReplicateRequest) -> None:
        """Writes a message. If the call has ended, the next read raises its error."""
        async with self._writing:
            with contextlib.suppress(asyncio.InvalidStateError):
                await call.write(request)

    def _challenged(self, first: pb.ReplicateResponse) -> tuple[Handshake, ProtocolRange]:
        """Reads the leader's claim and protocol versions.

        The standby signs a challenge only after it has verified the claim's signature.
        """
        if first.WhichOneof("kind") != "challenge":
            raise malformed("the replication stream does not begin with a challenge")
        claim = claim_from(first.challenge.claim)
        if claim.run_id != self.settings.run_id:
            raise DilocoError(
                Reason.RUN_MISMATCH,
                f"that synchronizer leads run {claim.run_id[:80]!r}, not "
                f"{self.settings.run_id!r}; check the "
                "addresses of the other synchronizers",
            )
        if not claim.term or not self.heard(claim):
            raise DilocoError(
                Reason.BAD_CLAIM,
                "its claim of leadership is not signed with the key of this run; give all "
                "synchronizers the same key file",
            )
        leader = protocol_range(
            first.challenge.protocol_version,
            first.challenge.newest_protocol_version,
        )
        agree(leader, us="the standby", them="the leader")
        handshake = Handshake(
            claim=claim,
            standby_id=self.standby_id,
            leader_nonce=first.challenge.nonce,
            standby_nonce=new_nonce(),
        )
        return handshake, leader

    def _hello(self, handshake: Handshake, highest: Claim | None) -> pb.ReplicateHello:
        """Returns the hello. A stale leader also gets one, so that it learns of the later term."""
        assert self._states is not None, "the store is loaded"
        spoken = ours()
        versions = enumerate(self.record.versions if self.record else ())
        unusable = self._states.unusable
        hello = pb.ReplicateHello(
            run_id=self.settings.run_id,
            standby_id=self.standby_id,
            held=held_to({index: version for index, version in versions if index not in unusable}),
            claim=highest.to_proto() if highest is not None else None,
            nonce=handshake.standby_nonce,
            proof=handshake.signature("standby", self.key),
            protocol_version=spoken.oldest,
            newest_protocol_version=spoken.newest,
            num_shards=self.fragments.num_shards,
            transfer_id=self._stripes.transfer_id,
            address=self.address,
            node=own_node(),
            store_failure=self.store_failure,
        )
        return with_flags(hello)

    async def _begin(
        self,
        run: pb.ReplicateRun,
        handshake: Handshake,
        highest: Claim | None,
        leader: ProtocolRange,
    ) -> None:
        claim = handshake.claim
        if not handshake.proves("leader", run.proof, self.key):
            raise DilocoError(
                Reason.BAD_CLAIM,
                f"it repeats the claim of {claim.leader_id}, but does not prove that it holds the "
                "key of this run; check which process listens at that address",
            )
        known = max(self.highest_term, highest.term if highest is not None else 0)
        if claim.term < known:
            raise DilocoError(
                Reason.STALE_TERM,
                f"it leads in term {claim.term}, but term {known} has begun; look for its leader",
                term=claim.term,
            )
        if highest is not None and (claim.term, claim.run_id) == (highest.term, highest.run_id):
            _check_same_leader(claim, highest)
        protocol = answered(run.protocol_version, us="the standby", them="the leader")
        settings = with_settled_values(description_from(run.description_json), self.settings)
        check_settings(run.settings_json, settings, leader)
        check_num_shards(len(run.shard_addresses), self.fragments.num_shards)
        self.claim = claim
        self.streaming = True
        self.in_sync = False
        logger.info("following %s, term %d, protocol %d", claim.leader_id, claim.term, protocol)
        await self._describe(run)

    async def _describe(self, run: pb.ReplicateRun) -> None:
        """Stores the description of the run, once it is known."""
        assert self.claim is not None, "following"
        if claim_from(run.claim) != self.claim:
            raise DilocoError(Reason.BAD_CLAIM, "the claim of leadership changed in the stream")
        description = description_from(run.description_json)
        if description is not None:
            self.layout = await self.runner.submit(lambda: self._open_run(description))
            assert self._states is not None, "the store is loaded"
            self.fragments.describe(description, self.layout, tuple(run.shard_addresses))
            self._stager = RecordStager(self.layout, self.claim, self._states)
        self.on_change()

    def _open_run(self, description: RunDescription) -> Layout:
        try:
            layout = layout_from(description, self.settings)
        except DilocoError as error:
            raise malformed(f"a description of the run: {error.message}") from error
        if (kept := self.store.open_run(description)) != description:
            raise DilocoError(
                Reason.RUN_MISMATCH,
                "the store of this standby describes another run; give it an empty directory",
            )
        self.description = kept
        return layout

    async def _take(self, call: Call, response: pb.ReplicateResponse) -> _Received | None:
        """Handles a message; returns the record or the file that it completes."""
        stager = self._stager
        match response.WhichOneof("kind"):
            case "state":
                await self._take_notice(call, response.state)
                return None
            case "run":
                if stager is not None and not stager.idle:
                    raise malformed("the run's description arrived in the middle of a record")
                await self._describe(response.run)
                return None
            case None:
                raise malformed("unknown kind of replication message")
        if stager is None:
            raise malformed("a record arrived before the run's description")
        match response.WhichOneof("kind"):
            case "record":
                return stager.record(response.record)
            case "buffers":
                return self._take_buffers(response.buffers)
            case "positions":
                return await self._take_file(response.positions, "data positions", Positions.decode)
            case "curves":
                return await self._take_curves(response.curves)
            case "tensor":
                stager.tensor(response.tensor)
                if response.tensor.encoding.payload_bytes >= MIN_STRIPED_BYTES:
                    self._large_tensor.set()
            case "chunk":
                before = stager.num_bytes
                is_complete = stager.chunk(response.chunk)
                self._progress.received(stager.num_bytes - before)
                if is_complete:
                    return await asyncio.to_thread(stager.decode)  # never behind the store
        return None

    async def _take_notice(self, call: Call, notice: pb.ReplicaState) -> None:
        self.in_sync = notice.in_sync
        self.notice = notice
        self.on_change()
        is_stalled = notice.HasField("num_callers_needed")
        offers_to_lead = self.on_notice(notice.num_callers_needed if is_stalled else None)
        if is_stalled:
            await self._write(call, pb.ReplicateRequest(offers_to_lead=offers_to_lead))

    async def _take_curves(self, part: pb.PositionsPart) -> Curves | None:
        self._chronicle += part.chronicle
        if (curves := await self._take_file(part, "curves", decode_curves)) is None:
            return None
        chronicle = bytes(self._chronicle)
        self._chronicle.clear()
        return dataclasses.replace(curves, chronicle=chronicle)

    async def _take_file[T](
        self, part: pb.PositionsPart, what: str, decode: Callable[[bytes], T]
    ) -> T | None:
        """Returns the content of the file that a part completes."""
        self._file += part.data
        if len(self._file) + len(self._chronicle) > _MAX_FILE_BYTES:
            raise malformed(f"the {what} are too large")
        if not part.is_last:
            return None
        data = bytes(self._file)
        self._file.clear()
        try:
            return await asyncio.to_thread(decode, data)
        except DilocoError as error:
            raise malformed(f"the {what} cannot be read: {error.message}") from error

    def _take_buffers(self, part: buffers_pb2.FetchBuffersResponse) -> BufferSet | None:
        if part.WhichOneof("kind") == "header":
            self._buffers = BufferReceiver(part.header)
            return None
        if self._buffers is None:
            raise malformed("buffers came without a header")
        if (buffers := self._buffers.add(part.chunk)) is not None:
            self._buffers = None
        return buffers

    async def _persist(self, call: Call, transfer: Transfer) -> None:
        record = transfer.record
        await self.fragments.fetch(record, self._progress.fetched)
        reach(FaultPoint.MID_REPLICATE)
        await self.runner.submit(lambda: self._install(transfer))
        reach(FaultPoint.BEFORE_ACKNOWLEDGE)
        await self.fragments.commit(record)
        self.has_caught_up = True
        self.store_failure = ""
        self._progress.acknowledged()
        ack = pb.ReplicateAck(term=record.term, global_step=record.global_step)
        await self._write(call, pb.ReplicateRequest(ack=ack))
        self.on_change()

    def _install(self, transfer: Transfer) -> None:
        """Updates the store and the attributes in one job, so that they agree after a cancel."""
        self.store.install(transfer.record, transfer.fragments, transfer.entries)
        if self._states is not None:
            self._states.unusable -= transfer.fragments.keys() - transfer.entries.keys()
        held = self.persisted
        if held is None or held < (transfer.record.term, transfer.record.global_step):
            self.record = transfer.record
        self.highest_term = max(self.highest_term, transfer.record.term)


def _check_same_leader(claim: Claim, highest: Claim) -> None:
    if highest.leader_id and claim.leader_id != highest.leader_id:
        raise DilocoError(
            Reason.BAD_CLAIM,
            f"{claim.leader_id} and {highest.leader_id} both claim term {claim.term}; this standby "
            "follows neither until one of them leads in a higher term",
            term=claim.term,
        )
