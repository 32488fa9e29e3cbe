"""The leader's side of replication: sends every record to every standby, in order."""

import asyncio
import contextlib
import dataclasses
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from decoupled_diloco.compat.wire import negotiate
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.protocol import FIRST_WITH_DEPARTED, PROTOCOL_VERSION
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.rpc.wire import held_from, malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.curve_files import encode_curves
from decoupled_diloco.storage.fragment_files import LogEntry, read_entry
from decoupled_diloco.storage.range_files import Position, RangeFile
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.v1.synchronizer_pb2 import WatchRequest
from decoupled_diloco.values.curves import Curves
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.election.authentication import Handshake, new_nonce
from synchronizer_server.replication.messages import (
    MAX_ENTRIES,
    TENSOR_NAMES,
    EncodedTensor,
    challenge_message,
    check_num_shards,
    encode_entry,
    encode_tensor,
    record_message,
    run_message,
)
from synchronizer_server.replication.outbox import Outbox, Shipment
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.rpc.stripes import StripedWatches
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.cut import Persisted
from synchronizer_server.store.positions import Positions
from synchronizer_server.store.range_log import Held, state_bytes

logger = logging.getLogger(__name__)

_PART_BYTES: Final = 1 << 16

MAX_STANDBYS: Final = 8


Messages = AsyncGenerator[pb.ReplicateResponse]
RunFile = BufferSet | Positions | Curves
"""A file that is replicated beside the records."""

# Chooses what a standby needs for a record, and turns it into messages.
#
# A standby that has the record before gets the round's log entry from memory. One that catches up
# gets each fragment in its shortest form: the entries that it lacks, or else the whole state.


class _Plan(NamedTuple):
    """How a fragment is sent: as log entries, or as the named vectors of its state.

    ``held`` keeps the files of the entries in the store until the last one is sent.
    """

    entries: Sequence[LogEntry | RangeFile] = ()
    names: tuple[str, ...] = ()
    held: Held | None = None


@dataclasses.dataclass(slots=True)
class Shipper:
    """Sends records to one standby. Reading and hashing run off the event loop.

    Attributes:
        claim: the leader's claim.
        runner: encodes tensors.
        newest: returns the newest record with the states of all fragments.
        damaged: the fragments whose files could not be read in this term, shared by all streams.
            They are sent from memory.
        protocol: the stream's protocol version.
    """

    claim: Claim
    runner: Runner
    newest: Callable[[], Persisted]
    damaged: set[int]
    protocol: int = PROTOCOL_VERSION
    _sent_departed: str = ""

    def messages(self, shipment: Shipment) -> Messages:
        """Yields a record and its tensors. Call it right after `Outbox.take`, without awaiting.

        Raises:
            DilocoError: UNAVAILABLE if a file cannot be read. The next stream sends that fragment
                from memory.
        """
        if shipment.held is None:
            return self._messages(shipment)
        newest = self.newest().fragments
        states = {p: newest[p] for p in self.damaged.intersection(shipment.fragments)}
        return self._messages(dataclasses.replace(shipment, states=states))

    async def _messages(self, shipment: Shipment) -> Messages:
        """Sends the shortest form of each fragment, and holds only one of them at a time."""
        plans = [await self._plan(shipment, fragment) for fragment in shipment.fragments]
        count = sum(len(plan.entries) + len(plan.names) for plan in plans)
        if shipment.held is not None:
            logger.debug(
                "a standby catches up to round %d with %d log entries and %d whole fragments",
                shipment.cut.record.global_step,
                sum(len(plan.entries) for plan in plans),
                sum(bool(plan.names) for plan in plans),
            )
        yield self._announce(shipment.cut.record, count)
        reach(FaultPoint.MID_REPLICATE)
        for fragment, plan in zip(shipment.fragments, plans, strict=True):
            for job in await self._jobs(shipment, fragment, plan):
                for message in (await self._read(fragment, job)).messages():
                    yield message

    def _announce(self, record: RoundRecord, num_tensors: int) -> pb.ReplicateResponse:
        """Leaves out the departed learners, if the standby has them and can put them back."""
        departed = ""
        if record.parts is not None and self.protocol >= FIRST_WITH_DEPARTED:
            record, table = record.parts
            departed = table.text
        news = None if departed == self._sent_departed else departed
        self._sent_departed = departed
        return record_message(self.claim, record, num_tensors, news)

    async def _read[T](self, fragment: int, job: Callable[[], T]) -> T:
        """Runs a job that may read the files of a fragment."""
        try:
            return await self.runner.submit(job)
        except DilocoError as error:
            self.damaged.add(fragment)
            logger.error("fragment %d is sent to standbys from memory: %s", fragment, error)
            # The store's own error would tell the standby to repair a store that is intact.
            raise DilocoError(
                Reason.UNAVAILABLE,
                f"the leader cannot read the files of fragment {fragment}; it is sent again",
            ) from error

    async def _plan(self, shipment: Shipment, fragment: int) -> _Plan:
        if fragment in shipment.entries:
            return _Plan(entries=(shipment.entries[fragment],))
        held = (shipment.held or {}).get(fragment)
        if held is not None and fragment not in self.damaged:
            cut = shipment.cut
            most = state_bytes(self.newest().fragments[fragment])
            find = partial(cut.log.entries_since, cut.target(fragment), Position.of(held), most)
            entries = await self._read(fragment, find)
            if entries is not None and len(entries.files) <= MAX_ENTRIES:
                return _Plan(entries=entries.files, held=entries)
        state = self._in_memory(shipment, fragment)
        return _Plan(names=TENSOR_NAMES[:1] if state and state.is_fresh else TENSOR_NAMES)

    def _in_memory(self, shipment: Shipment, fragment: int) -> FragmentState | None:
        newest = self.newest()
        if newest.record.versions[fragment] == shipment.cut.record.versions[fragment]:
            return newest.fragments[fragment]
        return shipment.states.get(fragment)

    async def _jobs(
        self, shipment: Shipment, fragment: int, plan: _Plan
    ) -> list[Callable[[], EncodedTensor]]:
        def encode(entry: LogEntry | RangeFile) -> EncodedTensor:
            if isinstance(entry, LogEntry):
                return encode_entry(fragment, entry)
            with shipment.cut.log.reading(entry) as content:
                return encode_entry(fragment, read_entry(content))

        if plan.entries:
            return [partial(encode, entry) for entry in plan.entries]
        state = self._in_memory(shipment, fragment)
        if state is None:  # it has been merged again since the shipment began
            state = await self._read(fragment, partial(shipment.cut.state, fragment))
        vectors = state.all_named()
        is_fresh = plan.names != TENSOR_NAMES
        names = [*plan.names[:-1], *state.extra, plan.names[-1]]
        return [
            partial(encode_tensor, fragment, name, vectors[name], is_fresh=is_fresh)
            for name in names
        ]


class StreamEvents(Protocol):
    """Receives the events of the standbys' streams, and never blocks."""

    def connected(self, standby_id: str) -> None:
        """A stream has opened."""

    def acked(self, standby_id: str, term: int, global_step: int) -> None:
        """A standby has persisted up to a round."""

    def progressed(self, standby_id: str, received_bytes: int) -> None:
        """A standby is still receiving or persisting a record."""

    def answered(self, standby_id: str, *, offers_to_lead: bool) -> None:
        """A standby has answered a notice of our stall."""

    def lost(self, standby_id: str) -> None:
        """A stream has ended."""


@dataclasses.dataclass(eq=False, repr=False)
class ReplicationLeader:
    """Serves the standbys of one term.

    Attributes:
        claim: our claim of leadership, signed.
        heard: records a claim that a standby relays; returns whether it is valid for this run.
        key: both sides of a stream prove that they hold it.
        runner: encodes tensors. It is separate from the store's, so that commits do not wait.
        shard_addresses: the leader's shards, if it has any.
        num_unproven: number of hellos that failed authentication.
        num_callers_needed: `Stall.num_callers_needed` while the leader is stalled, and else None.
        protocols: the protocol version of each connected standby.
        hellos: the newest hello of each standby, by its address.
        news: returns the fields of a notice that only a standby's status shows.
        stripes: the streams that stripes may join. The engine's watchers share this registry.
    """

    claim: Claim
    settings: RunSettings
    events: StreamEvents
    heard: Callable[[Claim], bool]
    key: bytes
    runner: Runner
    refusals: Refusals
    shard_addresses: Sequence[str] = ()

    def __post_init__(self) -> None:
        self._description: RunDescription | None = None
        self._newest: Persisted | None = None
        self._damaged: set[int] = set()
        self._files: dict[type, RunFile] = {}
        self._outboxes: dict[str, Outbox] = {}
        self._error: DilocoError | None = None
        self._limits = StreamLimits(self.refusals)
        self._changes = ChangeLogger(logger)
        self.num_unproven = 0
        self.num_callers_needed: int | None = None
        self.protocols: dict[str, int] = {}
        self.hellos: dict[str, pb.ReplicateHello] = {}
        self.news: Callable[[], pb.ReplicaState] = pb.ReplicaState
        self.stripes = StripedWatches()

    # -- messages to the standbys -----------------------------------------------------------------

    def describe(self, description: RunDescription) -> None:
        """Sets the run's description. Call it before the first `send`."""
        self._description = description
        self._wake()

    def send(self, persisted: Persisted) -> None:
        """Queues a record for every standby; never waits. The first record has all fragments."""
        assert self._description is not None, "describe comes before the first record"
        known = self._newest.fragments if self._newest is not None else {}
        newest = Persisted(cut=persisted.cut, fragments={**known, **persisted.fragments})
        assert len(newest.fragments) == len(newest.cut.held), "all fragments are known"
        self._newest = newest
        for outbox in self._outboxes.values():
            outbox.offer(persisted)

    def log_limit(self, global_step: int) -> int:
        """Returns how much log to keep for standbys that lack a round, as a multiple of the state.

        A log that is larger than the state is not worth sending, so 1 is enough for an absent
        standby. A standby that is catching up copies one fragment after another, so the logs of the
        later fragments need room to grow meanwhile.
        """
        if min((x.acked_step for x in self._outboxes.values()), default=-1) >= global_step:
            return 0
        return 2 if self._outboxes else 1

    def send_file(self, file: RunFile) -> None:
        """Queues the newest buffers, data positions or curves for every standby; never waits."""
        self._files[type(file)] = file
        self._wake()

    def _wake(self) -> None:
        for outbox in self._outboxes.values():
            outbox.wake()

    def notify_state(self, standby_id: str, in_sync: bool) -> None:
        """Notifies a standby whether it is in sync."""
        if standby_id in self._outboxes:
            self._outboxes[standby_id].tell(in_sync=in_sync)

    def close(self, error: DilocoError) -> None:
        """Ends every stream with this error and refuses new ones, without any `lost` event."""
        self._error = error
        for outbox in self._outboxes.values():
            outbox.close(error)
        self._outboxes.clear()

    # -- one stream -------------------------------------------------------------------------------

    async def replicate(
        self, requests: AsyncIterator[pb.ReplicateRequest]
    ) -> AsyncIterator[pb.ReplicateResponse]:
        """Serves one standby until either side ends.

        Raises:
            DilocoError: MALFORMED, RUN_MISMATCH, BAD_CLAIM, PROTOCOL_MISMATCH, NOT_LEADING,
                NO_PROGRESS, TOO_MANY_STREAMS; FENCED where a later stream of the same standby took
                its place; or the error passed to `close`.
        """
        nonce = new_nonce()
        yield challenge_message(self.claim, nonce)
        hello = (await self._limits.opening("replicate", requests, "a replication stream")).hello
        handshake = self._authenticate(hello, nonce)
        protocol = negotiate(hello, us="the leader", them=f"standby {hello.standby_id}")
        outbox = self._open(hello, protocol)
        reader = asyncio.ensure_future(self._read(outbox, requests))
        try:
            messages = self._messages(outbox, handshake, protocol)
            named = WatchRequest(transfer_id=hello.transfer_id)
            messages = self.stripes.spread(None, named, pb.ReplicateResponse, messages)
            async with contextlib.aclosing(messages):
                async for message in messages:
                    yield message
        finally:
            reader.cancel()
            outbox.close()
            if self._outboxes.get(outbox.standby_id) is outbox:
                del self._outboxes[outbox.standby_id], self.protocols[outbox.standby_id]
                self.events.lost(outbox.standby_id)

    def _authenticate(self, hello: pb.ReplicateHello, nonce: bytes) -> Handshake:
        """Verifies that the standby holds the run's key, before any state is kept for it."""
        standby_id = check_id(hello.standby_id, "standby_id")
        if hello.run_id != self.settings.run_id:
            raise DilocoError(
                Reason.RUN_MISMATCH,
                f"this synchronizer leads run {self.settings.run_id!r}, not "
                f"{hello.run_id[:80]!r}; check the address",
            )
        handshake = Handshake(
            claim=self.claim,
            standby_id=standby_id,
            leader_nonce=nonce,
            standby_nonce=hello.nonce,
        )
        if not handshake.proves("standby", hello.proof, self.key):
            self.num_unproven += 1
            self._changes.log(
                "hello", "BAD_CLAIM",
                f"standby {standby_id} does not prove that it holds the key of this run; it is "
                "refused, as is any other standby without the key",
                level=logging.WARNING,
            )  # fmt: skip
            raise DilocoError(
                Reason.BAD_CLAIM,
                "the hello is not signed for this stream with the key of the run; give all "
                "synchronizers the same key file",
            )
        return handshake

    def _open(self, hello: pb.ReplicateHello, protocol: int) -> Outbox:
        standby_id = hello.standby_id
        self._changes.log(standby_id, "protocol", f"{standby_id}: protocol {protocol}")
        self._check_claim(claim_from(hello.claim))
        if self._error is not None:
            raise self._error
        check_num_shards(len(self.shard_addresses), hello.num_shards)
        if (before := self._outboxes.pop(standby_id, None)) is not None:
            why = f"a later stream of standby {standby_id} is open"
            before.close(DilocoError(Reason.FENCED, why))
            self.events.lost(standby_id)
        elif len(self._outboxes) >= MAX_STANDBYS:
            raise DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{MAX_STANDBYS} standbys are connected, which is the limit; stop one of them",
            )
        num_fragments = len(self._newest.record.versions) if self._newest is not None else 0
        held = held_from(hello.held, num_fragments)
        outbox = Outbox(standby_id, held, behind=self._newest is not None)
        self._outboxes[standby_id] = outbox
        self.protocols[standby_id] = protocol
        self.hellos[hello.address] = hello
        self.events.connected(standby_id)
        return outbox

    def _check_claim(self, claim: Claim) -> None:
        if claim.term and not self.heard(claim):
            raise DilocoError(
                Reason.BAD_CLAIM,
                "the claim of leadership in the hello is not signed with the key of this run; "
                "give all synchronizers the same key file",
            )
        if claim.term > self.claim.term:
            raise DilocoError(
                Reason.NOT_LEADING,
                f"{claim.text}, this synchronizer led in term {self.claim.term}; ask the others",
            )

    async def _read(self, outbox: Outbox, requests: AsyncIterator[pb.ReplicateRequest]) -> None:
        try:
            async for request in requests:
                if outbox.closed:
                    return
                self._on_request(outbox, request)
        except Exception as error:
            outbox.close(error)
        else:
            outbox.close()

    def _on_request(self, outbox: Outbox, request: pb.ReplicateRequest) -> None:
        match request.WhichOneof("kind"):
            case "ack":
                outbox.acked(request.ack)
                self.events.acked(outbox.standby_id, request.ack.term, request.ack.global_step)
            case "received_bytes":
                self.events.progressed(outbox.standby_id, request.received_bytes)
            case "offers_to_lead":
                self.events.answered(outbox.standby_id, offers_to_lead=request.offers_to_lead)
            case _:
                raise malformed("expected an acknowledgement")

    async def _messages(
        self, outbox: Outbox, handshake: Handshake, protocol: int
    ) -> AsyncGenerator[pb.ReplicateResponse]:
        described = self._description
        describe_run = partial(
            run_message,
            self.claim,
            settings=self.settings,
            proof=handshake.signature("leader", self.key),
            protocol=protocol,
            shard_addresses=self.shard_addresses,
        )
        yield describe_run(description=described)
        shipper = Shipper(self.claim, self.runner, self._known, self._damaged, protocol)
        sent_files: dict[type, RunFile] = {}
        while not outbox.closed:
            if described is not self._description:
                described = self._description
                yield describe_run(description=described)
            if (in_sync := outbox.take_state()) is not None:
                yield self._notice(in_sync=in_sync)
            # Files go first, so that a standby with the seed also has the initial buffers.
            async for message in self._with_notices(outbox, self._new_files(sent_files)):
                yield message
            shipment = outbox.take(None if self._newest is None else self._newest.cut)
            if shipment is None:
                await outbox.changed()
                continue
            sent = self._with_notices(outbox, shipper.messages(shipment))
            async with contextlib.aclosing(sent):
                async for message in sent:
                    yield message

    async def _new_files(self, sent: dict[type, RunFile]) -> Messages:
        """Yields the buffers, data positions and curves, unless ``sent`` has them."""
        for kind in (BufferSet, Positions, Curves):
            if (file := self._files.get(kind)) is None or file is sent.get(kind):
                continue
            sent[kind] = file
            match file:
                case BufferSet():
                    for message in file.messages():
                        yield pb.ReplicateResponse(buffers=message)
                case Positions():
                    for part in await _parts_of(file.encode):
                        yield pb.ReplicateResponse(positions=part)
                case Curves():
                    for at in range(0, len(file.chronicle), _PART_BYTES):
                        part = pb.PositionsPart(chronicle=file.chronicle[at : at + _PART_BYTES])
                        yield pb.ReplicateResponse(curves=part)
                    for part in await _parts_of(partial(encode_curves, file)):
                        yield pb.ReplicateResponse(curves=part)

    async def _with_notices(self, outbox: Outbox, messages: Messages) -> Messages:
        """Yields a record's messages while the stream is open, and notices in between."""
        async with contextlib.aclosing(messages):
            async for message in messages:
                if outbox.closed:
                    return
                yield message
                if (in_sync := outbox.take_state()) is not None:
                    yield self._notice(in_sync=in_sync)

    def _notice(self, *, in_sync: bool) -> pb.ReplicateResponse:
        state = pb.ReplicaState(in_sync=in_sync, num_callers_needed=self.num_callers_needed)
        state.MergeFrom(self.news())
        return pb.ReplicateResponse(state=state)

    def _known(self) -> Persisted:
        assert self._newest is not None, "a record was sent"
        return self._newest


async def _parts_of(encode: Callable[[], bytes]) -> list[pb.PositionsPart]:
    data = await asyncio.to_thread(encode)
    return [
        pb.PositionsPart(data=data[at : at + _PART_BYTES], is_last=at + _PART_BYTES >= len(data))
        for at in range(0, len(data), _PART_BYTES)
    ]
