"""Donates inner state to a recovering peer. It is copied between steps and sent afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import AsyncGenerator
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

import torch

from decoupled_diloco.codecs import chunk_message
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import synchronizer_pb2
from learner_client.core.learner_core import LearnerCore
from learner_client.core.progress import ProgressMeter, Watchdog
from learner_client.model.inner_state import InnerState
from learner_client.state.grants import Grant
from learner_client.sync.link import LearnerLink
from learner_client.sync.state_transfer import DividedState, Outgoing, OutgoingState

_LOG = logging.getLogger("learner_client")


@dataclass(frozen=True, slots=True, kw_only=True)
class InnerCopy:
    """A copy of the inner state.

    Attributes:
        state: as ``InnerState.capture`` returned it.
        local_step: local step at which it was made.
        applied: global step of the version applied of each fragment then.
    """

    state: dict[str, torch.Tensor]
    local_step: int
    applied: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyRequest:
    """A request for a copy of the inner state.

    Attributes:
        known: by fragment, the global step that must be applied first.
        begun: completes when the training thread starts to copy.
        meter: advances while the copy is made and prepared for sending.
        copy: the result. Cancelling it withdraws a request that has not begun.
    """

    known: tuple[int, ...]
    begun: Future[None] = field(default_factory=Future)
    meter: ProgressMeter = field(default_factory=ProgressMeter)
    copy: Future[InnerCopy] = field(default_factory=Future)


class StateCopier:
    """Lets the background thread request a copy that the training thread makes. Neither blocks.

    Args:
        inner_state: the state to copy, or None if there is none.
    """

    def __init__(self, inner_state: InnerState | None) -> None:
        self._inner_state = inner_state
        self._lock = threading.Lock()
        self._request: CopyRequest | None = None

    @property
    def can_give(self) -> bool:
        """Whether there is an inner state."""
        return self._inner_state is not None

    def outgoing(self, copied: InnerCopy, donate: synchronizer_pb2.Donate) -> Outgoing:
        """Returns the payload of a copy. Not for the event loop."""
        inner: object = self._inner_state
        if isinstance(inner, DividedState):
            return inner.outgoing(copied.state, donate)
        return OutgoingState(copied.state)

    def ask(self, known: tuple[int, ...]) -> CopyRequest:
        """Requests a copy once these versions are applied. It replaces any earlier request."""
        request = CopyRequest(known=known)
        with self._lock:
            before, self._request = self._request, request
        if before is not None:
            before.copy.cancel()
        return request

    def serve(self, core: LearnerCore) -> None:
        """Makes the requested copy once its versions are applied. Runs on the training thread.

        A failed copy fails only the peer's recovery. Training continues.
        """
        request = self._request
        if request is None or self._inner_state is None:
            return
        applied = core.known_global_steps
        if len(applied) != len(request.known) or any(
            a < k for a, k in zip(applied, request.known, strict=True)
        ):
            return
        with self._lock:
            if self._request is request:
                self._request = None
        if not request.copy.set_running_or_notify_cancel():
            return
        if request.begun.set_running_or_notify_cancel():
            request.begun.set_result(None)
        try:
            with request.meter.tracking():
                state = dict(self._inner_state.capture())
        except Exception as error:
            request.copy.set_exception(error)
        else:
            request.copy.set_result(
                InnerCopy(state=state, local_step=core.local_step, applied=applied)
            )


class Donor:
    """Sends inner state on request, to one peer at a time.

    Args:
        link: the learner's connection and shared state.
        copier: makes the copies.
    """

    def __init__(self, link: LearnerLink, copier: StateCopier) -> None:
        self._link = link
        self._copier = copier
        self._task: asyncio.Task[None] | None = None

    def on_donate(self, donate: synchronizer_pb2.Donate, grant: Grant) -> None:
        """Starts a donation and cancels any previous one."""
        self.give_up()
        self._task = asyncio.get_running_loop().create_task(self._give(donate, grant))

    def give_up(self) -> None:
        """Cancels the donation in flight."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def aclose(self) -> None:
        """Cancels the donation in flight and waits for it to end."""
        task = self._task
        self.give_up()
        if task is not None:
            await asyncio.gather(task, return_exceptions=True)

    async def _give(self, donate: synchronizer_pb2.Donate, grant: Grant) -> None:
        learner_id = self._link.identity.learner_id
        donation = _Donation(self._link, self._copier, donate, grant)
        try:
            requests = await donation.open()
            async with contextlib.aclosing(self._link.transport.recover(requests)) as responses:
                async for _ in responses:
                    raise DilocoError(Reason.MALFORMED, "a donor was sent inner state")
        except DilocoError as error:
            _LOG.info("%s: could not send inner state to a peer: %s", learner_id, error)
        except Exception:
            _LOG.exception("%s: could not send inner state to a peer", learner_id)
        else:
            _LOG.info("%s: sent %d bytes of inner state to a peer", learner_id, donation.num_bytes)
        finally:
            donation.close()


class _Donation:
    """The messages of one donation. Creating it requests the copy.

    Attributes:
        num_bytes: bytes of inner state sent so far.
    """

    def __init__(
        self, link: LearnerLink, copier: StateCopier, donate: synchronizer_pb2.Donate, grant: Grant
    ) -> None:
        self._link = link
        self._copier = copier
        self._donate = donate
        self._grant = grant
        self._request = copier.ask(tuple(donate.known_global_steps)) if copier.can_give else None
        self._state: Outgoing | None = None
        self._preparing = asyncio.get_running_loop().create_task(self._prepare())
        self.num_bytes = 0

    async def open(self) -> AsyncGenerator[synchronizer_pb2.RecoverRequest, None]:
        """Returns the messages, once the first one can be sent."""
        if self._request is None or not self._donate.accepts_pending:
            await self._preparing
        return self._messages()

    def close(self) -> None:
        """Withdraws the request, so that training does not pause in vain, and frees the copy."""
        self._preparing.cancel()
        if self._request is not None:
            self._request.copy.cancel()
        if self._state is not None:
            self._state.discard()

    def _hello(self, *, is_pending: bool = False) -> synchronizer_pb2.RecoverHello:
        return synchronizer_pb2.RecoverHello(
            learner_id=self._link.identity.learner_id,
            incarnation=incarnation_to(self._grant.incarnation),
            donor=True,
            recovery_id=self._donate.recovery_id,
            pending=is_pending,
        )

    async def _prepare(self) -> synchronizer_pb2.RecoverHello:
        """Waits for the copy and returns its hello. A hello without an encoding declines."""
        link, hello = self._link, self._hello()
        if self._request is None:
            return hello
        try:
            copied = await asyncio.wrap_future(self._request.copy)
            state = await link.runtime.offload(lambda: self._copier.outgoing(copied, self._donate))
            copied.state.clear()  # The request outlives the tensors that have been sent.
            hello.encoding.CopyFrom(await state.describe(link.runtime, self._request.meter))
        except Exception:
            _LOG.exception("%s: the inner state could not be copied", link.identity.learner_id)
            return hello
        self._state = state
        if state.lanes is not None:
            hello.lanes.CopyFrom(state.lanes)
        clock = link.clock()
        del clock.known_global_steps[:]
        clock.known_global_steps.extend(copied.applied)
        clock.own_step = copied.local_step
        clock.process = link.exchange.trace.process
        clock.fresh_at = link.exchange.fresh_at
        hello.clock.CopyFrom(clock)
        hello.MergeFrom(synchronizer_pb2.RecoverHello(trace=link.exchange.trace.to_send()))
        return hello

    async def _messages(self) -> AsyncGenerator[synchronizer_pb2.RecoverRequest, None]:
        if self._request is not None and not self._preparing.done():
            yield synchronizer_pb2.RecoverRequest(hello=self._hello(is_pending=True))
            async for notice in self._notices(self._request):
                yield notice
        yield synchronizer_pb2.RecoverRequest(hello=await self._preparing)
        if self._state is None:
            return
        async for data in self._state.chunks(self._link.runtime):
            if crosses_half(self.num_bytes, len(data), self._state.num_bytes):
                reach(FaultPoint.MID_RECOVERY)
            yield chunk_message(synchronizer_pb2.RecoverRequest, self.num_bytes, data)
            self.num_bytes += len(data)
        self.num_bytes += self._state.lanes.data_bytes if self._state.lanes else 0

    async def _notices(
        self, request: CopyRequest
    ) -> AsyncGenerator[synchronizer_pb2.RecoverRequest, None]:
        """Yields notices at intervals while the copy is being made.

        The notices stop if the copy stands still for ``push_timeout_s``, so that the leader
        replaces a donor whose training thread hangs.
        """
        settings, runtime = self._grant.settings, self._link.runtime
        either: list[asyncio.Future[Any]] = [asyncio.wrap_future(request.begun), self._preparing]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        watchdog = Watchdog(request.meter, settings.push_timeout_s, runtime.clock)
        while not self._preparing.done():
            if not watchdog.has_expired():
                yield synchronizer_pb2.RecoverRequest(copying=synchronizer_pb2.Copying())
            with contextlib.suppress(TimeoutError):
                async with runtime.limit(settings.recovery_notice_s):
                    await asyncio.wait([self._preparing])
