"""Donates this learner's optimizer state to a peer that is starting.

The leader sends a ``Donate`` request. The training thread copies the state between two steps, and
the event loop sends that copy while training goes on. The stream begins with a *hello*, which
describes the state, and continues with its chunks. While the copy is still being made, a pending
hello and regular notices keep the leader from giving up on the donor.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future
from typing import Any

from decoupled_diloco.codecs import chunk_message
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.transfer import OutgoingTensors
from learner_client.core.learner_core import LearnerCore
from learner_client.core.progress import ProgressMeter, Watchdog
from learner_client.state.grants import Grant
from learner_client.sync import striped_recovery
from learner_client.sync.lane import OutgoingInLane
from learner_client.sync.link import LearnerLink

_LOG = logging.getLogger("learner_client")


class Donor:
    """Sends inner state on request, to one peer at a time. Neither of its threads blocks the other.

    Args:
        registry: has the state. Without it, every request is declined.
    """

    def __init__(self, registry: Registry | None) -> None:
        self._registry = registry
        self._task: asyncio.Task[None] | None = None
        self._donation: _Donation | None = None

    # -- on the training thread ------------------------------------------------------------

    @property
    def holds_copy(self) -> bool:
        """Whether a copy of the state is being sent."""
        return (donation := self._donation) is not None and donation.state is not None

    def serve(self, core: LearnerCore, fresh_at: int, make_room: Callable[[], None]) -> None:
        """Copies the state if a peer waits for it. An error fails the donation, but not training.

        The state must not be older than the peer's weights, so the copy is put off until this
        learner has applied every update that the request lists.

        Args:
            core: has the local step and the applied versions.
            fresh_at: the global step at which the optimizer that built this state was new.
            make_room: frees a checkpoint's copy, because host memory holds only one.
        """
        donation = self._donation
        registry = self._registry
        if donation is None or registry is None or donation.copied.done():
            return
        required = donation.donate.known_global_steps
        applied = core.known_global_steps
        if len(applied) != len(required):
            return
        if any(step < least for step, least in zip(applied, required, strict=True)):
            return
        if not donation.copied.set_running_or_notify_cancel():
            return  # The event loop has canceled the donation.
        donation.begin()
        try:
            make_room()
            with donation.meter.tracking():
                donation.set_state(registry.outgoing(donation.donate))
        except Exception as error:
            donation.copied.set_exception(error)
        else:
            at = {"own_step": core.local_step, "fresh_at": fresh_at, "known_global_steps": applied}
            donation.copied.set_result(at)

    def postpone(self, progress: int) -> None:
        """Keeps the peer waiting while other work, such as a snapshot, delays the copy.

        ``progress`` counts that work's progress. The keep-alive notices stop if it stops rising.
        """
        if (donation := self._donation) is not None and not donation.copied.done():
            donation.begin()
            donation.meter.count = progress

    def drop_copy(self) -> None:
        """Frees the copy that is being sent. The peer then asks another learner."""
        if (donation := self._donation) is not None and donation.state is not None:
            donation.state.discard()

    # -- in the event loop -----------------------------------------------------------------

    def on_donate(self, link: LearnerLink, donate: pb.Donate, grant: Grant) -> None:
        """Starts a donation and cancels any previous one."""
        if self._task is not None:
            self._task.cancel()
        self._task = asyncio.create_task(self._donate(link, donate, grant))

    async def aclose(self) -> None:
        """Cancels the donation in flight and waits for it to end."""
        if self._task is not None:
            await cancel(self._task)

    async def _donate(self, link: LearnerLink, donate: pb.Donate, grant: Grant) -> None:
        self._donation = donation = _Donation(link, donate, grant)
        if self._registry is None:
            donation.copied.set_result(None)  # Declines the request.
        try:
            call = striped_recovery.donate(link, grant, donation.generate_messages())
            async with contextlib.aclosing(call) as responses:
                # A donor gets no responses, so this only waits for the call to end.
                async for _ in responses:
                    raise DilocoError(Reason.MALFORMED, "a donor was sent inner state")
        except DilocoError as error:
            _LOG.info("%s: could not send inner state to a peer: %s", link.name, error)
        except Exception:
            _LOG.exception("%s: could not send inner state to a peer", link.name)
        else:
            _LOG.info("%s: sent %d bytes of inner state to a peer", link.name, donation.num_bytes)
        finally:
            donation.close()
            if self._donation is donation:  # A newer request may have replaced it.
                self._donation = None


class _Donation:
    """The messages of one donation.

    Attributes:
        state: the copy, once the training thread has made it.
        copied: gets the moment of the copy, as fields of a ``Clock``. None declines the request.
        meter: advances while the copy is made and prepared for sending.
        num_bytes: bytes of inner state sent so far.
    """

    def __init__(self, link: LearnerLink, donate: pb.Donate, grant: Grant) -> None:
        self._link = link
        self.donate = donate
        self._grant = grant
        self.state: OutgoingTensors | None = None
        self.copied: Future[dict[str, Any] | None] = Future()
        self.meter = ProgressMeter()
        self.num_bytes = 0
        self._begun: Future[None] = Future()
        self._preparing = asyncio.get_running_loop().create_task(self._prepare())

    def begin(self) -> None:
        """Starts the notices that keep the peer waiting."""
        if not self._begun.done():
            self._begun.set_result(None)

    def set_state(self, state: OutgoingTensors) -> None:
        """Keeps the copy for sending, and chooses its route.

        An island brings its own lanes. Any other learner in a site uses a lane if the leader offers
        one, because a lane can pass through the site's relay instead of the distant leader.
        """
        link = self._link
        if state.lanes is None and self.donate.max_lanes and link.options.client.site:
            state = OutgoingInLane(state, link, self._grant, self.donate)
        self.state = state

    def close(self) -> None:
        """Withdraws the request, so that training does not pause in vain, and frees the copy."""
        self._preparing.cancel()
        self.copied.cancel()
        if self.state is not None:
            self.state.discard()

    def _build_hello(self, *, is_pending: bool = False) -> pb.RecoverHello:
        return pb.RecoverHello(
            learner_id=self._link.name,
            incarnation=incarnation_to(self._grant.incarnation),
            donor=True,
            recovery_id=self.donate.recovery_id,
            pending=is_pending,
        )

    async def _prepare(self) -> pb.RecoverHello:
        """Waits for the copy and returns its hello. A hello without an encoding declines."""
        link = self._link
        hello = self._build_hello()
        try:
            if (copied := await asyncio.wrap_future(self.copied)) is None:
                return hello
            state = self.state
            assert state is not None, "copied"
            hello.encoding.CopyFrom(await state.describe(link.runtime, self.meter))
        except Exception:
            _LOG.exception("%s: the inner state could not be copied", link.name)
            return hello
        if state.lanes is not None:
            hello.lanes.CopyFrom(state.lanes)
        # Training has gone on, so the clock is set back to the moment of the copy.
        hello.clock.CopyFrom(link.clock(**copied, process=link.exchange.trace.process))
        # The trace is this learner's log for a replay. Unlike ``CopyFrom``, this accepts None.
        hello.MergeFrom(pb.RecoverHello(trace=link.exchange.trace.to_send()))
        return hello

    async def generate_messages(self) -> AsyncGenerator[pb.RecoverRequest]:
        """Yields a pending hello and notices until the copy is made, then its hello and chunks."""
        if not self.copied.done() or self.state is not None:
            yield pb.RecoverRequest(hello=self._build_hello(is_pending=True))
            async for notice in self._generate_notices():
                yield notice
        hello = await self._preparing
        yield pb.RecoverRequest(hello=hello)
        if self.state is None or not hello.HasField("encoding"):
            return
        async for data in self.state.chunks(self._link.runtime):
            if crosses_half(self.num_bytes, len(data), self.state.num_bytes):
                reach(FaultPoint.MID_RECOVERY)  # Tests may inject a fault here.
            yield chunk_message(pb.RecoverRequest, self.num_bytes, data)
            self.num_bytes += len(data)
        # The bytes that went through lanes were not among the chunks.
        self.num_bytes += self.state.lanes.data_bytes if self.state.lanes else 0

    async def _generate_notices(self) -> AsyncGenerator[pb.RecoverRequest]:
        """Yields notices at intervals while the copy is being made.

        The notices stop if the copy stands still for ``push_timeout_s``, so that the leader
        replaces a donor whose training thread hangs.
        """
        settings = self._grant.settings
        runtime = self._link.runtime
        either: list[asyncio.Future[Any]] = [asyncio.wrap_future(self._begun), self._preparing]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        watchdog = Watchdog(self.meter, settings.push_timeout_s, runtime.clock)
        while not self._preparing.done():
            if not watchdog.has_expired():
                yield pb.RecoverRequest(copying=pb.Copying())
            with contextlib.suppress(TimeoutError):
                async with runtime.limit(settings.recovery_notice_s):
                    await asyncio.wait([self._preparing])
