"""Shares a model's persistent buffers with the run: offers this learner's, and takes the run's.

The training thread copies and writes buffers between steps. A background task encodes, sends and
fetches them, so a step never waits for the network. For a model without persistent buffers every
method returns at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.storage.buffer_sets import MAX_PAYLOAD_BYTES, newly_non_finite
from decoupled_diloco.v1 import buffers_pb2
from learner_client.core.connection import State
from learner_client.core.retry import REJOIN, Backoff, is_fatal
from learner_client.errors import some_of
from learner_client.model.buffer_payloads import decode_buffers, encode_buffers, float_arrays
from learner_client.model.module_buffers import ModuleBuffers
from learner_client.state.exchange import Exchange
from learner_client.sync.link import LearnerLink
from learner_client.transport.buffers import download_buffers, upload_buffers
from learner_client.transport.compatibility import if_implemented

_LOG = logging.getLogger("learner_client")

_FLUSH_S: Final = 1.5
"""How long a leaving learner waits for its last offer to be delivered."""

Tensors = dict[str, torch.Tensor]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Offer:
    """Buffers to offer. Without tensors, it confirms the run's current set for the global step."""

    tensors: Tensors | None
    global_step: int
    is_last: bool


class BufferSync:
    """Keeps one learner's persistent buffers and the run's in step.

    Args:
        learner_id: for log lines.
        buffers: the model's buffers, or None if there are none to share.
        exchange: shared with the background thread.
    """

    def __init__(self, learner_id: str, buffers: ModuleBuffers | None, exchange: Exchange) -> None:
        self._learner_id = learner_id
        self._buffers = buffers or None
        self._exchange = exchange
        self._sound: Tensors = {}
        self._omitted: list[str] = []
        self._has_trained = False
        self._full_sync = 0
        self._final: Future[Tensors] | None = None
        self._warned: set[str] = set()
        self._pending: _Offer | None = None
        self._fetches: deque[Future[Tensors]] = deque()
        self._lock = threading.Lock()
        self._is_closed = False
        self._wake: Callable[[], object] = lambda: None
        self._progress = asyncio.Event()

    # -- training thread -------------------------------------------------------------------

    def copy_initial(self) -> None:
        """Before joining: copies the buffers with which this learner would seed the run."""
        if self._buffers is not None:
            self._sound = self._read(self._buffers)

    def fetch(self) -> Future[Tensors]:
        """Requests the run's buffers, after any pending offer. Empty if the run has none."""
        future: Future[Tensors] = Future()
        future.set_running_or_notify_cancel()  # A waiter that times out must not cancel it.
        with self._lock:
            if self._buffers is None or self._is_closed:
                future.set_result({})
            else:
                self._fetches.append(future)
        self._notify()
        return future

    def begin(self, fetched: Tensors) -> None:
        """Before the first step: writes the run's buffers. Offers begin with the next full sync."""
        if self._buffers is not None:
            self._write(fetched)
            self._full_sync = self._current_full_sync()

    def after_step(self, *, is_finished: bool) -> None:
        """Offers the buffers once per full sync, and when the run is complete."""
        if self._buffers is None:
            return
        self._has_trained = True
        if is_finished:
            self._finish()
        elif (full_sync := self._current_full_sync()) != self._full_sync:
            self._full_sync = full_sync
            self._offer(self._exchange.core.global_step, is_last=False)

    def repair(self) -> None:
        """Resets buffers that have become NaN or infinite to their last sound values."""
        if self._buffers is not None:
            names = self._spoiled(self._read(self._buffers))
            self._buffers.write({name: self._sound[name] for name in names if name in self._sound})

    def adopt_final(self, timeout_s: float) -> None:
        """In a complete run: writes the final buffers, which are the same for all learners."""
        if self._buffers is None:
            return
        try:
            self._write(self._finish().result(timeout_s))
        except (TimeoutError, DilocoError) as error:
            _LOG.log(
                logging.WARNING if timeout_s else logging.INFO,
                "%s: keeping its own buffers, because the run's final ones did not arrive (%s); "
                "`diloco export` has them",
                self._learner_id,
                str(error) or f"waited {timeout_s:g} s",
            )

    def before_leaving(self) -> None:
        """Offers the buffers if they changed since the last offer, as endless runs need."""
        if self._has_trained and self._final is None:
            # A failed device, or ranks that are gone, must not hide the loop's own exception.
            with contextlib.suppress(RuntimeError, DilocoError):
                self._offer(self._exchange.core.global_step, is_last=True)

    def _write(self, tensors: Tensors) -> None:
        if self._buffers is not None and tensors:
            self._buffers.write(tensors)
            self._sound = self._sound | tensors
            self._has_trained = False

    def _finish(self) -> Future[Tensors]:
        """Makes the final offer, once. After its answer the run's set no longer changes."""
        if self._final is None:
            assert self._exchange.grant is not None, "joined"
            total = self._exchange.grant.settings.total_global_steps
            self._offer(max(total, self._exchange.core.global_step), is_last=True)
            self._final = self.fetch()
        return self._final

    def _offer(self, global_step: int, *, is_last: bool) -> None:
        tensors = self._copy_if_sound() if self._has_trained else None
        self._has_trained = False
        if tensors is not None or is_last:
            with self._lock:
                self._pending = _Offer(tensors=tensors, global_step=global_step, is_last=is_last)
            self._notify()

    def _spoiled(self, tensors: Tensors) -> list[str]:
        return newly_non_finite(float_arrays(tensors), float_arrays(self._sound))

    def _copy_if_sound(self) -> Tensors | None:
        assert self._buffers is not None, "only a model with buffers makes offers"
        tensors = self._read(self._buffers)
        if names := self._spoiled(tensors):
            self._warn_once(
                "non-finite",
                f"the buffers {some_of(names)} hold NaN or infinity; restoring earlier values",
            )
            self.repair()
            return None
        self._sound = tensors
        return tensors

    def _read(self, buffers: ModuleBuffers) -> Tensors:
        tensors, self._omitted = buffers.read()
        if self._omitted:
            self._warn_once(
                "omitted",
                f"the buffers {some_of(self._omitted)} do not reach other learners or exports: "
                f"only dense, unsharded buffers of {MAX_PAYLOAD_BYTES >> 20} MiB in total do; "
                "register constants with persistent=False",
            )
        return tensors

    def _current_full_sync(self) -> int:
        assert self._exchange.layout is not None, "joined"
        return self._exchange.core.global_step // self._exchange.layout.num_fragments

    def _notify(self) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop has ended
            self._wake()

    def _warn_once(self, subject: str, message: str) -> None:
        if subject not in self._warned:
            self._warned.add(subject)
            _LOG.warning("%s: %s", self._learner_id, message)

    # -- event loop ------------------------------------------------------------------------

    async def seed(self, link: LearnerLink) -> None:
        """Sends the initial buffers ahead of the fragments, so that every joiner finds them.

        Raises:
            DilocoError: the session is lost; the next one seeds again.
        """
        if self._buffers is not None:
            await self._send(link, _Offer(tensors=self._sound, global_step=0, is_last=False))

    async def run(self, link: LearnerLink) -> None:
        """Sends offers and serves fetches, across connections, until it is cancelled."""
        if self._buffers is None:
            return
        loop, work, backoff = asyncio.get_running_loop(), asyncio.Event(), Backoff()
        self._wake = lambda: loop.call_soon_threadsafe(work.set)
        try:
            while True:
                work.clear()
                with self._lock:
                    offer, has_fetch = self._pending, bool(self._fetches)
                if offer is None and not has_fetch:
                    await work.wait()
                elif await self._attempt(link, offer):
                    with self._lock:
                        self._pending = None if self._pending is offer else self._pending
                    backoff.succeeded()
                    self._progress.set()
                else:
                    await link.runtime.sleep(backoff.failed(link.runtime.rng.random()))
        except Exception:
            _LOG.exception("%s: buffers are no longer shared", self._learner_id)
        finally:
            with self._lock:
                self._is_closed = True
            while self._fetches:
                stopped = DilocoError(Reason.UNAVAILABLE, "the learner has stopped")
                self._fetches.popleft().set_exception(self._exchange.failure or stopped)

    async def flush(self, link: LearnerLink) -> None:
        """Before leaving: gives a pending offer a moment to arrive."""
        # Without timeouts, this would wait forever on a broken connection.
        if link.runtime.has_time and self._exchange.connection.online:
            with contextlib.suppress(TimeoutError):
                async with link.runtime.limit(_FLUSH_S):
                    while self._pending is not None and not self._is_closed:
                        self._progress.clear()
                        await self._progress.wait()

    async def _attempt(self, link: LearnerLink, offer: _Offer | None) -> bool:
        """Sends the offer, or without one serves the oldest fetch; False if it is to be retried."""
        try:
            if offer is not None:
                await self._send(link, offer)
            else:
                tensors = await self._receive(link)
                self._fetches.popleft().set_result(tensors)
        except DilocoError as error:
            # A learner does not join a complete run again.
            is_over = error.reason in REJOIN and self._exchange.connection.state is State.FINISHED
            if not is_fatal(error) and not is_over:
                return False
            if offer is None:
                self._fetches.popleft().set_exception(error)
            elif error.reason is not Reason.FENCED:
                self._warn_once(error.reason, f"its buffers were refused: {error}")
        return True

    async def _send(self, link: LearnerLink, offer: _Offer) -> None:
        header, payload = buffers_pb2.BufferHeader(global_step=offer.global_step), b""
        if (tensors := offer.tensors) is not None:
            encoded = await link.runtime.offload(
                lambda: encode_buffers(tensors, offer.global_step, self._omitted)
            )
            header, payload = encoded.header(), encoded.payload
        assert self._exchange.grant is not None, "joined"
        message = buffers_pb2.BufferOffer(
            learner_id=self._learner_id,
            incarnation=incarnation_to(self._exchange.grant.incarnation),
            buffers=header,
            is_last=offer.is_last,
        )
        with if_implemented(self._warn_unimplemented):
            await upload_buffers(link.transport, message, payload)

    async def _receive(self, link: LearnerLink) -> Tensors:
        assert self._exchange.grant is not None, "joined"
        run_id, found = self._exchange.grant.settings.run_id, None
        with if_implemented(self._warn_unimplemented):
            found = await download_buffers(link.transport, run_id, self._learner_id)
        return (
            {} if found is None else (await link.runtime.offload(lambda: decode_buffers(found)))[0]
        )

    def _warn_unimplemented(self) -> None:
        self._warn_once(
            "unimplemented",
            "the synchronizer does not keep buffers, such as BatchNorm statistics: they stay "
            "this learner's own and are missing from exports; upgrade the synchronizer",
        )
