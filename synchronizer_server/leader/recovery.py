"""Passes on inner state from a donor to a recovering learner, without storing it.

Each recovery buffers at most a few chunks. A slow recipient slows only its donor's stream.

1. The recipient's call opens a `Recovery`, and reads its `messages` from then on.
2. The core's `AskDonor` begins a `Donation`. The donor calls in, and sends a header and chunks.
3. If it fails or falls silent, `DropDonor` ends that donation. The core may ask another donor,
   whose header makes the recipient begin again.
4. The recovery is closed when the recipient has read everything or has gone, at the core's
   `EndRecovery`, or with the term.
"""

import asyncio
import itertools
import logging
import math
import operator
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import INNER_STATE_CODEC, inner_state_limit, malformed
from decoupled_diloco.tasks import interrupted_by, is_set_within
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.roster import Learner
from synchronizer_server.leader.sites.routing import Sites
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.leader.yielding import Yielder

logger = logging.getLogger(__name__)

MAX_WAITING: Final = 4
"""Messages buffered for one recipient. A chunk is at most 1 MiB."""

_Requests = AsyncIterator[pb.RecoverRequest]


@dataclass(eq=False)
class Donation:
    """One donor's attempt, from the request until it completes or is dropped.

    Attributes:
        asked: the core's request, which names the donor and the versions that it must have applied.
        max_lanes: the most lanes in which it may send; 0 for none.
        addresses: the shards or relays that they pass through; none for the leader.
        is_in_site: whether the addresses are the relays of both learners' site.
        is_open: whether its stream has opened. A second stream is refused.
        num_bytes: bytes of inner state received from it, including the bytes in its lanes.
        over: completes with the reason when the donation ends.
    """

    asked: fx.AskDonor
    max_lanes: int = 0
    addresses: Sequence[str] = ()
    is_in_site: bool = False
    is_open: bool = False
    num_bytes: int = 0
    over: asyncio.Future[DilocoError] = field(default_factory=asyncio.Future)

    def end(self, error: DilocoError) -> None:
        """Ends the donation. The first reason is kept."""
        if not self.over.done():
            self.over.set_result(error)


class Recovery:
    """The buffer between the donor and the recipient of one recovery.

    Args:
        hello: the recipient's.

    Attributes:
        donation: the most recently asked donor.
    """

    def __init__(
        self, term: LeaderTerm, sites: Sites, recovery_id: str, hello: pb.RecoverHello
    ) -> None:
        self._term = term
        self._sites = sites
        self._id = recovery_id
        self._hello = hello
        self.donation: Donation | None = None
        self._waiting: deque[pb.RecoverResponse] = deque()
        self._is_whole = False
        self._error: DilocoError | None = None
        self._news = asyncio.Event()
        self._room = asyncio.Event()

    @property
    def _is_full(self) -> bool:
        return len(self._waiting) >= MAX_WAITING

    def _progressed(self) -> None:
        """Reports progress, or a full buffer, to the core."""
        if self.donation is not None:
            donor_id = self.donation.asked.learner_id
            event = ev.DonationProgressed(self._id, donor_id, self._is_full, self._is_whole)
            self._term.handle(event)

    # -- the recipient's side --------------------------------------------------------------------

    async def messages(self) -> AsyncIterator[pb.RecoverResponse]:
        """Yields headers and chunks until the state is complete. A new header restarts it.

        After ``recovery_notice_s`` of silence, it yields ``Waiting``.

        Raises:
            DilocoError: the recovery failed.
        """
        while self._error is None:
            if self._waiting:
                self._room.set()
                yield self._waiting.popleft()
                self._progressed()
            elif self._is_whole:
                return
            else:
                self._news.clear()
                if not await is_set_within(self._news, self._term.settings.recovery_notice_s):
                    yield pb.RecoverResponse(waiting=pb.Waiting())
        raise self._error

    def close(self, error: DilocoError | None) -> None:
        """Logs the outcome, and ends both streams; ``error`` is None if it succeeded."""
        name = self._hello.learner_id
        donation = self.donation
        donor = donation.asked.learner_id if donation else ""
        num_bytes = donation.num_bytes if donation else 0
        if error is None:
            logger.info("%s has the inner state of %s, %d bytes", name, donor, num_bytes)
        else:
            logger.info("%s did not receive inner state: %s", name, error)
        self._term.journal.write(
            "recovered" if error is None else "not_recovered",
            learner_id=name,
            donor=donor,
            num_bytes=num_bytes,
            reason="" if error is None else str(error.reason),
        )
        self._error = error or DilocoError(Reason.RECOVERY_VOID, "the recovery is over")
        if donation is not None:
            donation.end(self._error)
        self._waiting.clear()
        self._news.set()

    # -- the core's side -------------------------------------------------------------------------

    def ask(self, effect: fx.AskDonor) -> None:
        """Switches to another donor, and discards the previous donor's messages."""
        name = self._hello.learner_id
        logger.info("%s recovers from %s", name, effect.learner_id)
        self._term.journal.write("recovery", learner_id=name, donor=effect.learner_id)
        self._waiting.clear()
        self.donation = donation = self._donation_for(effect)
        donate = pb.Donate(
            recovery_id=self._id,
            known_global_steps=effect.known_global_steps,
            max_lanes=donation.max_lanes,
            shard_addresses=donation.addresses,
        )
        message = pb.ReportResponse(donate=with_flags(donate))
        self._term.send_to(effect.learner_id, effect.incarnation, message)

    def _donation_for(self, asked: fx.AskDonor) -> Donation:
        """Offers lanes through the site's relays if both learners share a site, or else the hub.

        Through the hub, a single lane gains nothing, so only an island is offered any.
        """
        hello = self._hello
        route = self._sites.route(hello.learner_id)
        site = self._sites.of(hello.learner_id)
        if route is not None and self._sites.of(asked.learner_id) is site:
            addresses, max_parts = route
            most = max_parts * len(addresses)
            return Donation(asked, min(hello.max_lanes, most), addresses, is_in_site=True)
        if hello.max_lanes < 2:
            return Donation(asked)
        hub = self._term.fragments
        most = hub.max_parts * max(len(hub.addresses), 1)
        return Donation(asked, min(hello.max_lanes, most), hub.addresses)

    def drop(self, effect: fx.DropDonor) -> None:
        """Ends the donation that has failed."""
        logger.log(
            # A donor without any inner state declines, which is no fault.
            logging.INFO if effect.reason is Reason.NO_DONOR else logging.WARNING,
            "%s failed to send its inner state to %s, %s: %s",
            effect.learner_id,
            self._hello.learner_id,
            effect.reason,
            effect.message,
        )
        if self.donation is not None:
            self.donation.end(DilocoError(effect.reason, effect.message))

    # -- the donor's side ------------------------------------------------------------------------

    async def receive(
        self, donation: Donation, hello: pb.RecoverHello, requests: _Requests
    ) -> None:
        """Passes on a donor's inner state, and reports a failed donation to the core."""
        if donation.is_open:
            raise DilocoError(
                Reason.DUPLICATE, "another stream is already donating to this recovery"
            )
        donation.is_open = True
        error = DilocoError(Reason.LEARNER_GONE, "its stream broke")
        try:
            with interrupted_by(donation.over):
                if hello.pending:
                    hello = await self._final_hello(donation.asked, requests)
                await self._pass_on(donation, hello, requests)
            if donation.over.done():
                raise donation.over.result()
            donation.end(DilocoError(Reason.RECOVERY_VOID, "everything was sent"))
            self._is_whole = True
            self._news.set()
            self._progressed()
        except DilocoError as wrong:
            error = wrong
            raise
        finally:
            # A complete donation is already over, so it is not reported as failed.
            if not donation.over.done() and not self._term.closed:
                donor_id = donation.asked.learner_id
                failure = ev.DonationFailed(self._id, donor_id, error.reason, error.message)
                self._term.handle(failure)

    async def _final_hello(self, asked: fx.AskDonor, requests: _Requests) -> pb.RecoverHello:
        """Reports a donor's notices to the core until the hello that describes its copy arrives."""
        while (request := await anext(aiter(requests), None)) is not None:
            if request.HasField("hello") and not request.hello.pending:
                if (tape := self._term.tape) is not None:
                    tape.on_trace(asked.learner_id, asked.incarnation, request.hello.trace)
                return request.hello
            if not request.HasField("copying"):
                raise malformed(
                    "a pending hello is followed by neither a notice nor the final hello"
                )
            self._term.handle(ev.DonationProgressed(self._id, asked.learner_id, is_copying=True))
        raise DilocoError(Reason.TRUNCATED, "the stream ended before the inner state was copied")

    async def _pass_on(
        self, donation: Donation, hello: pb.RecoverHello, requests: _Requests
    ) -> None:
        assert self._term.layout is not None, "there are learners"
        _check(hello, donation.asked.known_global_steps, inner_state_limit(self._term.layout))
        donor_id = donation.asked.learner_id
        header = pb.RecoverHeader(donor_id=donor_id, clock=hello.clock, encoding=hello.encoding)
        if hello.HasField("lanes"):
            if not 0 < hello.lanes.count <= donation.max_lanes:
                raise malformed(f"{hello.lanes.count} lanes, but {donation.max_lanes} were offered")
            header.lanes.CopyFrom(hello.lanes)
            header.lanes.shard_addresses[:] = donation.addresses
        await self._offer(donation, pb.RecoverResponse(header=header))
        expected = hello.encoding.payload_bytes
        num_bytes = 0
        yielder = Yielder(self._term.state, self._term.clock)
        while num_bytes < expected:
            chunk = _chunk(await anext(aiter(requests), None), num_bytes, expected)
            size = len(chunk.data)
            if not (hello.HasField("lanes") and donation.is_in_site):
                released = _bytes_released(hello, num_bytes, size)
                await yielder.wait(released / self._bytes_per_round(), self._progressed)
                self._count(donor_id, round(released))
            await self._offer(donation, pb.RecoverResponse(chunk=chunk))
            num_bytes += size

    async def _offer(self, donation: Donation, message: pb.RecoverResponse) -> None:
        """Buffers a message, once there is room. Raises DilocoError if the donation has ended."""
        if self._is_full:
            self._progressed()
        while self._is_full:
            self._room.clear()
            await self._room.wait()
        # The donor may have been replaced just now, and must not mix with its successor.
        if donation.over.done():
            raise donation.over.result()
        self._waiting.append(message)
        donation.num_bytes += len(message.chunk.data) + message.header.lanes.data_bytes
        self._news.set()
        self._progressed()

    def _count(self, donor_id: str, num_bytes: int) -> None:
        """Adds inner state that passes through the hub to the traffic of both learners' sites."""
        if (site := self._sites.of(donor_id)) is not None:
            site.bytes_up += num_bytes
        if (site := self._sites.of(self._hello.learner_id)) is not None:
            site.bytes_sent += num_bytes

    def _bytes_per_round(self) -> float:
        """Returns the lowest speed of a recovery, in bytes per round: the size of one update."""
        state = self._term.state
        newest = self._term.updates.newest_update(state.fragment_of(state.committed))
        return max(newest.num_bytes, 1) if newest else math.inf


class Recoveries:
    """All recoveries of one synchronizer, by id."""

    def __init__(self, term: LeaderTerm, sites: Sites) -> None:
        self._term = term
        self._sites = sites
        self._open: dict[str, Recovery] = {}
        self._numbers = itertools.count(1)

    async def serve_recipient(
        self, learner: Learner, hello: pb.RecoverHello
    ) -> AsyncGenerator[pb.RecoverResponse]:
        """Starts a recovery and yields the donor's inner state."""
        term = self._term
        if term.closed:
            raise DilocoError(Reason.DRAINING, "the synchronizer is stopping; try again later")
        known = tuple(hello.clock.known_global_steps)
        if not _includes(term.updates.global_steps, known):
            why = "the recovering learner claims versions that were not published; call Watch first"
            raise malformed(why)
        recovery_id = f"{term.state.term}.{next(self._numbers)}"
        recovery = self._open[recovery_id] = Recovery(term, self._sites, recovery_id, hello)
        site = self._sites.of(hello.learner_id)
        near = site.name if site and site.is_relayed and hello.max_lanes else ""
        outcome: DilocoError | None = DilocoError(Reason.LEARNER_GONE, "its stream broke")
        try:
            term.handle(ev.RecoveryAsked(*learner.identity, recovery_id, known, near))
            async for message in recovery.messages():
                yield message
            outcome = None
        finally:
            if self._open.pop(recovery_id, None) is not None:
                recovery.close(outcome)
            if not term.closed:
                term.handle(ev.RecoveryEnded(recovery_id=recovery_id))

    async def serve_donor(
        self, donor: Learner, hello: pb.RecoverHello, requests: _Requests
    ) -> None:
        """Passes on a donor's inner state. Raises DilocoError RECOVERY_VOID unless it is asked."""
        recovery = self._open.get(hello.recovery_id)
        if (
            recovery is None
            or (donation := recovery.donation) is None
            or donation.over.done()
            or (donation.asked.learner_id, donation.asked.incarnation) != donor.identity
        ):
            why = f"recovery {hello.recovery_id[:40]!r} is not waiting for this donor"
            raise DilocoError(Reason.RECOVERY_VOID, why)
        await recovery.receive(donation, hello, requests)

    def close_all(self, error: DilocoError) -> None:
        """Fails all recoveries when the synchronizer stops."""
        while self._open:
            self._open.popitem()[1].close(error)

    def carry_out(self, effect: fx.AskDonor | fx.DropDonor | fx.EndRecovery) -> None:
        """Carries out a recovery effect of the core."""
        if (recovery := self._open.get(effect.recovery_id)) is None:
            return
        match effect:
            case fx.AskDonor():
                recovery.ask(effect)
            case fx.DropDonor():
                recovery.drop(effect)
            case fx.EndRecovery():
                # The detail lets the recipient tell a failed donor from the lack of a trained peer.
                details = {"donor": recovery.donation.asked.learner_id} if recovery.donation else {}
                # The recipient's task may be blocked in a write, so it is not left to do this.
                del self._open[effect.recovery_id]
                recovery.close(DilocoError(effect.reason, effect.message, **details))


def _includes(ahead: Sequence[int], behind: Sequence[int]) -> bool:
    """Whether a version vector has reached another one in every fragment."""
    return len(ahead) == len(behind) and all(map(operator.ge, ahead, behind))


def _check(hello: pb.RecoverHello, wanted: Sequence[int], limit: int) -> None:
    """Refuses a donor without inner state of the wanted versions, or with over ``limit`` bytes."""
    encoding = hello.encoding
    if not encoding.payload_bytes:
        raise DilocoError(Reason.NO_DONOR, "the donor has no inner state")
    if not _includes(hello.clock.known_global_steps, wanted):
        raise malformed("the inner state is older than the requested versions")
    if encoding.codec != INNER_STATE_CODEC:
        why = f"encoded as {encoding.codec[:40]!r}; expected {INNER_STATE_CODEC}"
        raise DilocoError(Reason.CODEC_MISMATCH, why)
    if encoding.payload_bytes > limit:
        why = f"{encoding.payload_bytes} bytes of inner state, at most {limit}"
        raise DilocoError(Reason.OVERSIZED, why)


def _bytes_released(hello: pb.RecoverHello, offset: int, size: int) -> float:
    """Returns how many bytes travel as a result of forwarding a chunk.

    With lanes, a chunk holds the digests of windows, and those windows then travel too.
    """
    lanes = hello.lanes
    if offset < lanes.header_bytes:
        return size
    return size * (1 + lanes.data_bytes / (hello.encoding.payload_bytes - lanes.header_bytes))


def _chunk(request: pb.RecoverRequest | None, offset: int, expected: int) -> types_pb2.Chunk:
    if request is None:
        raise DilocoError(Reason.TRUNCATED, f"inner state ends at byte {offset} of {expected}")
    if request.WhichOneof("kind") != "chunk":
        raise malformed("only chunks may follow the hello that describes the inner state")
    chunk = request.chunk
    size = len(chunk.data)  # every access copies
    if not 0 < size <= CHUNK_BYTES or chunk.offset_bytes != offset:
        raise malformed(f"a chunk of {size} bytes at {chunk.offset_bytes}, not {offset}")
    if offset + size > expected:
        why = f"the inner state exceeds the announced {expected} bytes"
        raise DilocoError(Reason.OVERSIZED, why)
    return chunk
