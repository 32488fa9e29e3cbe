"""Keeps the newest published copy of a run in a background thread, and records figures of it."""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import layout_in
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import tensors_from
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.tasks import cancel
from decoupled_diloco.threads import Thread, thread_pool
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.endings import TRAINED_VARIABLE
from learner_client.core.leadership import Move
from learner_client.core.progress import Reminder
from learner_client.core.retry import Backoff, is_fatal
from learner_client.errors import some_of
from learner_client.published.loading import RecordedWeight
from learner_client.published.model import PublishedModel
from learner_client.published.served import served_model
from learner_client.sync.observer import Observer, Published
from learner_client.transport.buffers import download_buffers
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.run_info import describe_run

_LOG = logging.getLogger(__name__)

_NAME: Final = "evaluator"
_POLL_S: Final = 0.2
_ASK_S: Final = 5.0
_AFTER_STOP_S: Final = 5.0
"""For how long a process that was asked to stop still waits for the synchronizer."""
_AFTER_END_S: Final = 60.0
"""For how long a complete run's synchronizer is awaited, and so are its learners' last buffers."""


class Follower:
    """Applies every update while the caller evaluates, so that the whole model travels once.

    It waits for the synchronizer until the run is complete or ``stop`` is set. Its methods block,
    and raise `DilocoError` for a permanent failure. The caller must close it.

    The arguments are those of ``Evaluator``.
    """

    def __init__(
        self,
        address: str | Sequence[str],
        security: Security,
        stop: threading.Event,
        scratch: Path | None,
        on_move: Callable[[Move], None] | None,
    ) -> None:
        self._stream = LeaderSearch(address, name=_NAME, security=security, on_move=on_move)
        # A search closes the connection that it leaves, so single calls have their own.
        self._calls = LeaderSearch(address, name=f"{_NAME}'s calls", security=security)
        self._stop = stop
        self._scratch = scratch
        self._has_stopped = False
        self._ask_at = 0.0
        self._dropped_names: set[str] = set()
        self._away_since: float | None = None
        self._buffers: BufferSet | None = None
        self._newest: Published | None = None
        self._run = admin_pb2.GetRunResponse()
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(thread_pool(None, _NAME))
        self._closing = asyncio.Event()
        self._thread = Thread(target=self._run_loop, name=_NAME, daemon=True)
        self._thread.start()
        self._arrived = threading.Event()
        self._following = asyncio.run_coroutine_threadsafe(self._follow(), self._loop)
        self._following.add_done_callback(lambda _: self._arrived.set())

    def close(self) -> None:
        """Ends the connections and the thread."""
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    def wait(self, is_due: Callable[[Published], bool]) -> Published | None:
        """Returns the newest copy once it is due. After a stop, only one more may be returned."""
        while not self._has_stopped:
            self._arrived.clear()
            self._has_stopped = self._stop.is_set()
            is_final = False
            if self._has_stopped:
                is_final = self._catch_up() and self._has_ended_without_length()
            elif self._following.done():
                self._following.result()
            elif self._have_passes_ended():
                is_final = self._catch_up()
            if (newest := self._newest) is not None and is_final:
                newest = replace(newest, is_final=True)
            if newest is not None and is_due(newest):
                return newest
            self._arrived.wait(0.0 if self._has_stopped else _POLL_S)
        return None

    def model_of(self, copy: Published, *, with_buffers: bool) -> PublishedModel:
        """Returns a copy with the run's newest buffers. Those of a final copy are final too."""
        if with_buffers and copy.is_final:
            self._try(self._wait_for_last_buffers(), "the buffers may not be the final ones")
        if with_buffers:
            self._try(self._retried(self._fetch_buffers), "the buffers may be out of date")
        return served_model(self._run, self._layout, copy, self._buffers)

    def list_frozen(self) -> list[RecordedWeight]:
        """Returns the frozen weights that the run only compares. Call it after the first copy."""
        names = self._run.unshared_parameters
        weights = (x for x in self._run.unshared_digests if x.index < len(names))
        return [RecordedWeight(names[x.index], x.digest.hex(), x.dtype) for x in weights]

    def record(self, term: int, step: int, num_tokens: int, values: Mapping[str, float]) -> bool:
        """Sends the figures of a copy to the leader. Returns False if the run has abandoned it."""
        try:
            return self._record_at_once(term, step, num_tokens, values)
        except DilocoError as error:
            if error.reason is not Reason.OVERSIZED or len(values) == 1:
                raise
        # The leader limits the figures in one call, so its refusal decides. Short names go first,
        # because the leader prefers them when it has no room for all.
        names = sorted(values, key=lambda name: (len(name), name))
        middle = len(names) // 2
        halves = ({name: values[name] for name in x} for x in (names[:middle], names[middle:]))
        return all(self.record(term, step, num_tokens, half) for half in halves)

    def _record_at_once(
        self, term: int, step: int, num_tokens: int, values: Mapping[str, float]
    ) -> bool:
        request = admin_pb2.RecordEvaluationRequest(
            term=term, global_step=step, num_tokens=num_tokens, values=values
        )

        async def send(leader: GrpcTransport) -> bool:
            response = await leader.record_evaluation(request)
            if dropped := sorted(set(response.dropped_names) - self._dropped_names):
                self._dropped_names.update(dropped)
                _LOG.warning("the run's curves have no room for the names %s", some_of(dropped))
            return not response.is_abandoned

        try:
            return asyncio.run_coroutine_threadsafe(self._retried(send), self._loop).result()
        except DilocoError as error:
            if is_fatal(error):
                raise
            _LOG.warning("the curves lack %s at global step %d: %s", dict(values), step, error)
            return True

    def _try[T](self, work: Coroutine[object, object, T], otherwise: str) -> T | None:
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop).result()
        except DilocoError as error:
            _LOG.warning("%s: %s", otherwise, error)
            return None

    def _has_ended_without_length(self) -> bool:
        """Whether ``diloco run`` has announced the end of a run whose leader knows of none."""
        path = os.environ.get(TRAINED_VARIABLE, "")
        return os.path.isfile(path) and not settings_from_proto(self._run.settings).has_end

    def _have_passes_ended(self) -> bool:
        """Whether a run of ``epochs`` is complete. No update says so, so this asks now and then."""
        if self._newest is None or time.monotonic() < self._ask_at:
            return False
        self._ask_at = time.monotonic() + _ASK_S
        if not settings_from_proto(self._run.settings).epochs:
            return False
        status = self._try(self._retried(GrpcTransport.get_status), "the run's state is unknown")
        return status is not None and status.state == "complete"

    def _catch_up(self) -> bool:
        """Waits for updates as long as they keep arriving. Returns whether it has them all."""
        if self._newest is None:
            return False
        status = self._try(self._retried(GrpcTransport.get_status), "the last copy may be old")
        while status is not None and (step := self._newest.global_step) < status.global_step:
            if not self._arrived.wait(_AFTER_STOP_S):
                _LOG.warning("stopping at global step %d of %d", step, status.global_step)
                return False
            self._arrived.clear()
        return status is not None

    def _run_loop(self) -> None:
        asyncio.run(self._serve(), loop_factory=lambda: self._loop)

    async def _serve(self) -> None:
        async with aclosing(self._stream.transport), aclosing(self._calls.transport):
            await self._closing.wait()
            await cancel(*(x for x in asyncio.all_tasks() if x is not asyncio.current_task()))

    async def _follow(self) -> None:
        run = await self._retried(describe_run)
        while not run.seeded:
            await asyncio.sleep(_POLL_S)
            run = await self._retried(describe_run)
        settings = settings_from_proto(run.settings)
        self._run = run
        self._layout = layout_in(settings, tensors_from(run.tensors))
        observer = Observer(self._stream, self._layout, settings, name=_NAME, scratch=self._scratch)
        async with aclosing(observer.follow()) as copies:
            async for copy in copies:
                self._newest = copy
                self._arrived.set()

    async def _fetch_buffers(self, leader: GrpcTransport) -> None:
        self._buffers = await download_buffers(leader, self._run.settings.run_id)

    async def _wait_for_last_buffers(self) -> None:
        give_up = time.monotonic() + _AFTER_END_S
        while True:
            status = await self._retried(GrpcTransport.get_status)
            training = [x.learner_id for x in status.learners if x.state in {"joined", "live"}]
            if not training:
                return
            if time.monotonic() >= give_up or self._stop.is_set():
                text = "%s has not left the complete run, so the buffers may not be the final ones"
                _LOG.warning(text, training[0])
                return
            await asyncio.sleep(_POLL_S)

    async def _retried[T](self, call: Callable[[GrpcTransport], Awaitable[T]]) -> T:
        """Repeats a call until the leader has answered it, or is unlikely to return."""
        backoff = Backoff()
        reminder = Reminder(time.monotonic)
        while True:
            try:
                self._calls.learn_from(self._stream)
                await self._calls.settle()
                leader = self._calls.transport.current()
                assert isinstance(leader, GrpcTransport), "the search has no custom transport"
                result = await call(leader)
            except DilocoError as caught:
                error = self._calls.on_error(caught)
            else:
                self._away_since = None
                return result
            if is_fatal(error):
                raise error
            self._away_since = self._away_since or time.monotonic()
            away_s = time.monotonic() - self._away_since
            is_over = self._newest is not None and self._newest.is_final
            has_stopped = self._stop.is_set()
            if (has_stopped and away_s > _AFTER_STOP_S) or (is_over and away_s > _AFTER_END_S):
                raise error
            if reminder.is_due():
                _LOG.warning("%s: waiting for the synchronizer: %s", _NAME, error)
            await self._calls.back_off(backoff)
