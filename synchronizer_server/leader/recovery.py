"""Passes on inner state from a donor to a recovering learner, without storing it.

Each recovery buffers at most a few chunks. A slow recipient slows only its donor's stream.

1. The recipient's call opens a `RecoveryBuffer`, and reads its `messages` from then on.
2. The core's `AskDonor` begins a `Donation`. The donor calls in, and `offer`s a header and chunks.
3. If it fails or falls silent, `DropDonor` ends that donation. The core may ask another donor,
   whose header makes the recipient begin again.
4. The recovery is closed when the recipient has read everything or has gone, at the core's
   `EndRecovery`, or with the term.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.reachability import is_set_within
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as fx

logger = logging.getLogger(__name__)


MAX_WAITING: Final = 4
"""Messages buffered for one recipient. A chunk is at most 1 MiB."""

SendTo = Callable[[str, Incarnation, pb.ReportResponse], None]


class LaneOffer(NamedTuple):
    """The lanes in which a donor may send.

    Attributes:
        most: their greatest number; 0 for none.
        addresses: the shards or relays that they pass through; none for the leader.
        is_in_site: whether the addresses are the relays of both learners' site.
    """

    most: int = 0
    addresses: Sequence[str] = ()
    is_in_site: bool = False


class Donation:
    """One donor's attempt, from the request until it completes or is dropped.

    Attributes:
        learner_id: the donor.
        incarnation: the donor's incarnation when it was asked.
        known: by fragment, the global step that the donor must have applied.
        is_open: whether its stream has opened. A second stream is refused.
        over: completes with the reason when the donation ends.
    """

    def __init__(self, learner_id: str, incarnation: Incarnation, known: tuple[int, ...]) -> None:
        self.learner_id = learner_id
        self.incarnation = incarnation
        self.known = known
        self.is_open = False
        self.over: asyncio.Future[DilocoError] = asyncio.get_running_loop().create_future()

    def end(self, error: DilocoError) -> None:
        """Ends the donation. The first reason is kept."""
        if not self.over.done():
            self.over.set_result(error)


class RecoveryBuffer:
    """The buffer between the donor and the recipient of one recovery.

    Args:
        learner_id: the recipient.

    Attributes:
        donation: the most recently asked donor.
        num_bytes: bytes of inner state received from that donor, including the bytes in its lanes.
        lanes_for: returns the `lanes` for a donor's id.
        lanes: the lanes that the latest donor may use.
        is_whole: whether the donor has sent everything.
        error: why the recovery failed; set by the core.
    """

    def __init__(self, recovery_id: str, learner_id: str) -> None:
        self.recovery_id = recovery_id
        self.learner_id = learner_id
        self.donation: Donation | None = None
        self.num_bytes = 0
        self.lanes = LaneOffer()
        self.lanes_for: Callable[[str], LaneOffer] = lambda _: LaneOffer()
        self._waiting: deque[pb.RecoverResponse] = deque()
        self.is_whole = False
        self.error: DilocoError | None = None
        self._news = asyncio.Event()
        self._room = asyncio.Event()

    # -- the recipient's side --------------------------------------------------------------------

    async def messages(self, keep_alive_s: float) -> AsyncIterator[pb.RecoverResponse]:
        """Yields headers and chunks until the state is complete. A new header restarts it.

        Args:
            keep_alive_s: seconds of silence after which ``Waiting`` is yielded.

        Raises:
            DilocoError: the recovery failed.
        """
        while True:
            if self.error is not None:
                raise self.error
            if self._waiting:
                message = self._waiting.popleft()
                self._room.set()
                yield message
            elif self.is_whole:
                return
            else:
                self._news.clear()
                if not await is_set_within(self._news, keep_alive_s):
                    yield pb.RecoverResponse(waiting=pb.Waiting())

    # -- the donor's side ------------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        """True while the donor has to wait for the recipient."""
        return len(self._waiting) >= MAX_WAITING

    async def offer(self, donation: Donation, message: pb.RecoverResponse) -> None:
        """Buffers a message, waiting for room if necessary.

        Raises:
            DilocoError: the donation has ended.
        """
        while self.is_full and not donation.over.done():
            self._room.clear()
            await first_of(self._room.wait(), donation.over)
        # The donor may have been replaced during the wait, and must not mix with its successor.
        if donation.over.done():
            raise donation.over.result()
        self._waiting.append(message)
        self.num_bytes += len(message.chunk.data) + message.header.lanes.data_bytes
        self._news.set()

    def mark_whole(self) -> None:
        """Records that the donor has sent everything."""
        self.is_whole = True
        self._news.set()

    # -- the core's side -------------------------------------------------------------------------

    def ask(self, donation: Donation) -> None:
        """Switches to another donor, and discards the previous donor's messages."""
        self._waiting.clear()
        self._room.set()
        self.num_bytes = 0
        self.lanes = self.lanes_for(donation.learner_id)
        self.donation = donation

    def end(self, error: DilocoError) -> None:
        """Fails the recovery. The recipient gets the error once it has read what was sent."""
        if self.error is None:
            self.error = error
        self.close(error)
        self._news.set()

    def close(self, error: DilocoError) -> None:
        """Stops reading from the donor, because the recipient is done or gone."""
        if self.donation is not None:
            self.donation.end(error)
        self._waiting.clear()


class Recoveries:
    """All recoveries of one synchronizer, by id.

    Args:
        send_to: sends a message on a learner's report stream.
    """

    def __init__(self, send_to: SendTo, journal: Journal) -> None:
        self._send_to = send_to
        self._journal = journal
        self._open: dict[str, RecoveryBuffer] = {}
        self._num_opened = 0

    def open(self, learner_id: str, term: int) -> RecoveryBuffer:
        """Starts a recovery."""
        self._num_opened += 1
        recovery = RecoveryBuffer(f"{term}.{self._num_opened}", learner_id)
        self._open[recovery.recovery_id] = recovery
        return recovery

    def find(self, recovery_id: str) -> RecoveryBuffer | None:
        """Returns a recovery that is in progress."""
        return self._open.get(recovery_id)

    def close(self, recovery: RecoveryBuffer, error: DilocoError | None) -> None:
        """Logs and removes a recovery; ``error`` is None if it succeeded."""
        if self._open.pop(recovery.recovery_id, None) is None:
            return
        donor = recovery.donation.learner_id if recovery.donation is not None else ""
        if error is None:
            logger.info(
                "%s has the inner state of %s, %d bytes",
                recovery.learner_id,
                donor,
                recovery.num_bytes,
            )
        else:
            logger.info("%s did not receive inner state: %s", recovery.learner_id, error)
        self._journal.write(
            "recovered" if error is None else "not_recovered",
            learner_id=recovery.learner_id,
            donor=donor,
            num_bytes=recovery.num_bytes,
            reason="" if error is None else str(error.reason),
        )
        recovery.close(error or DilocoError(Reason.RECOVERY_VOID, "the recovery is over"))

    def close_all(self, error: DilocoError) -> None:
        """Fails all recoveries when the synchronizer stops."""
        for recovery in list(self._open.values()):
            self._fail(recovery, error)

    def carry_out(self, effect: fx.AskDonor | fx.DropDonor | fx.EndRecovery) -> None:
        """Carries out a recovery effect of the core."""
        recovery = self._open.get(effect.recovery_id)
        if recovery is None:
            return
        match effect:
            case fx.AskDonor():
                self._ask(recovery, effect)
            case fx.DropDonor():
                self._drop(recovery, effect)
            case fx.EndRecovery():
                # The detail lets the recipient tell a failed donor from the lack of a trained peer.
                details = {"donor": recovery.donation.learner_id} if recovery.donation else {}
                self._fail(recovery, DilocoError(effect.reason, effect.message, **details))

    def _fail(self, recovery: RecoveryBuffer, error: DilocoError) -> None:
        # The recipient's task may be blocked in a write, so it cannot be left to close this.
        recovery.end(error)
        self.close(recovery, error)

    def _ask(self, recovery: RecoveryBuffer, effect: fx.AskDonor) -> None:
        logger.info("%s recovers from %s", effect.recipient_id, effect.learner_id)
        self._journal.write("recovery", learner_id=effect.recipient_id, donor=effect.learner_id)
        recovery.ask(Donation(effect.learner_id, effect.incarnation, effect.known_global_steps))
        donate = pb.Donate(
            recovery_id=effect.recovery_id,
            known_global_steps=effect.known_global_steps,
            max_lanes=recovery.lanes.most,
            shard_addresses=recovery.lanes.addresses,
        )
        self._send_to(
            effect.learner_id, effect.incarnation, pb.ReportResponse(donate=with_flags(donate))
        )

    def _drop(self, recovery: RecoveryBuffer, effect: fx.DropDonor) -> None:
        logger.log(
            # A donor without any inner state declines, which is no fault.
            logging.INFO if effect.reason is Reason.NO_DONOR else logging.WARNING,
            "%s failed to send its inner state to %s, %s: %s",
            effect.learner_id,
            recovery.learner_id,
            effect.reason,
            effect.message,
        )
        if recovery.donation is not None:
            recovery.donation.end(DilocoError(effect.reason, effect.message))


async def first_of[T](work: Awaitable[T], over: asyncio.Future[DilocoError]) -> T | None:
    """Awaits ``work``, or returns None if ``over`` completes first."""
    working: asyncio.Future[T] = asyncio.ensure_future(work)
    waiting: list[asyncio.Future[Any]] = [working, over]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        return None if over.done() else await working
    finally:
        working.cancel()
