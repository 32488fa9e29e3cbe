"""A learner's background work: joining, reporting, watching, pushing and reconnecting.

All of it runs in one event loop. ``start_thread`` gives that loop its own thread, and ``run`` uses
the current loop, which many learners can share.

After the join, the learner keeps two streams open to the leader. On the *report stream*, it sends
its steps and heartbeats, and receives requests such as pulls. On the *watch stream*, it receives
updates. If either stream fails, both are reopened after a pause, while training goes on. Only a
permanent error reaches the training thread, for example when a newer incarnation has fenced this
one.
"""

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.tasks import cancel, together
from decoupled_diloco.threads import Thread, thread_pool
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from learner_client.core.connection import Event, State
from learner_client.core.retry import REJOIN, Backoff, is_fatal
from learner_client.state.grants import Grant
from learner_client.sync import join_wait
from learner_client.sync.admission import Admission, Identity, fetch_facts
from learner_client.sync.buffer_sync import BufferSync
from learner_client.sync.lease_client import Leaser
from learner_client.sync.lease_messages import add_failures
from learner_client.sync.link import LearnerLink, ProcessState
from learner_client.sync.loader_notes import NoteSender
from learner_client.sync.pusher import Pusher
from learner_client.sync.recovery import Recoverer
from learner_client.sync.state_manager import StateManager
from learner_client.sync.watcher import Watcher

_LOG = logging.getLogger("learner_client")

_LEAVE_S: Final = 3.0
_MAX_NOTICES: Final = 64
_NUM_THREADS: Final = 2
_ENDED: Final = frozenset({State.FENCED, State.REFUSED, State.FINISHED})


@dataclass(eq=False)
class Worker:
    """Keeps one learner connected."""

    _link: LearnerLink
    _identity: Identity
    _states: StateManager
    _buffers: BufferSync
    _process: ProcessState

    def __post_init__(self) -> None:
        link = self._link
        self._exchange = link.exchange
        self._connection = link.exchange.connection
        self._runtime = link.runtime
        self._search = link.search
        self._pusher = Pusher(link, self._fail_connection, self._notify)
        self._leaser = Leaser(link)
        self._backoff = Backoff()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._wake = asyncio.Event()
        self._stop = asyncio.Event()
        self._checkpoint_captured = asyncio.Event()
        self._stop_reason = ""
        self._notices: deque[pb.ReportRequest] = deque(maxlen=_MAX_NOTICES)
        self._seeded_as: Incarnation | None = None
        self._loss_to_end_quarantine: float | None = None
        self._current_stream: object | None = None
        self._connection_failure: asyncio.Future[None] | None = None

    # -- from the training thread ----------------------------------------------------------

    @property
    def num_chunks(self) -> int:
        """A count that rises whenever a part of an update arrives, at any rank."""
        return self._link.routes.num_chunks

    def start_thread(self) -> None:
        """Starts the background thread."""
        factory = loop_factory()
        self._thread = Thread(
            target=lambda: asyncio.run(self._run_in_thread(), loop_factory=factory),
            name="diloco-learner",
            daemon=True,
        )
        self._thread.start()

    def wake(self) -> None:
        """Signals that a report is pending. Does not block."""
        self._call_soon(self._wake.set)

    def on_checkpoint_captured(self) -> None:
        """Signals that a snapshot checkpoint is ready to write. Does not block."""
        self._call_soon(self._checkpoint_captured.set)

    def stop(self, reason: str) -> None:
        """Asks the background work to leave the run and end. Does not block."""
        self._stop_reason = reason
        self._call_soon(self._stop.set)

    def join_thread(self, timeout_s: float) -> bool:
        """Waits for the thread to end; returns whether it did."""
        if self._thread is None:
            return True
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _call_soon(self, callback: Callable[[], None]) -> None:
        if (loop := self._loop) is None:
            # The loop has not started. It checks the events when it does.
            callback()
            return
        # The loop may already be closed.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(callback)

    # -- in the event loop -----------------------------------------------------------------

    async def _run_in_thread(self) -> None:
        """Calls ``run`` with a small thread pool, to leave the cores to training."""
        pool = thread_pool(_NUM_THREADS, "diloco-learner")
        asyncio.get_running_loop().set_default_executor(pool)
        await self.run()

    async def run(self) -> None:
        """Does the background work until it is stopped or nothing is left to do."""
        self._loop = asyncio.get_running_loop()
        link = self._link
        work = self._loop.create_task(self._serve())
        stop = self._loop.create_task(self._stop.wait())
        checkpoints = self._loop.create_task(self._write_checkpoints())
        buffers = self._loop.create_task(self._buffers.run(link))
        joining = self._loop.create_task(join_wait.follow(link))
        try:
            await asyncio.wait((work, stop), return_when=asyncio.FIRST_COMPLETED)
            await self._buffers.flush(link)
        finally:
            await cancel(work, stop, checkpoints, buffers, joining)
            await self._leave()
            await link.routes.aclose()
            await link.transport.aclose()
            self._connection.on_worker_ended()

    async def _write_checkpoints(self) -> None:
        """Writes the checkpoints for snapshots as they are captured, until it is cancelled."""
        while True:
            await self._checkpoint_captured.wait()
            self._checkpoint_captured.clear()
            await self._runtime.offload(self._link.snapshots.write)

    async def _serve(self) -> None:
        """Restores a checkpoint and stays connected. The next step raises any permanent error."""
        try:
            if self._states.has_files:
                await self._restore()
            await self._stay_connected()
        except DilocoError as error:
            self._connection.fail(error)
        except Exception as error:
            _LOG.exception("%s: the background work failed", self._link.name)
            self._connection.fail(
                DilocoError(Reason.INTERNAL, f"{type(error).__name__}: {error}; see the log")
            )

    async def _restore(self) -> None:
        """Restores a checkpoint before the join, and retries until a leader describes the run.

        Only that description shows which checkpoints belong to the run.
        """
        first_attempt_at: float | None = None
        while True:
            try:
                await self._search.settle()  # Chooses the synchronizer to talk to.
                facts = await fetch_facts(self._link.transport)
                now = self._runtime.clock()
                first_attempt_at = now if first_attempt_at is None else first_attempt_at
                restore = partial(self._states.restore, facts, waited_s=now - first_attempt_at)
                return await self._runtime.offload(restore)
            except DilocoError as caught:
                if is_fatal(error := self._search.on_error(caught)):
                    raise error from None
                self._connection.on_disconnected(error)
                await self._search.back_off(self._backoff)

    async def _stay_connected(self) -> None:
        """Reconnects until the learner is fenced, refused or finished.

        A learner that is training keeps its incarnation and only reopens its streams. It rejoins
        only when the synchronizer requires it, so it cannot take its id back from a process that
        fenced it. If the leader has changed, it switches to the new one first.
        """
        link = self._link
        saved = self._states.saved
        watcher = Watcher(link, saved, self._states.saved_copy)
        recoverer = self._states.create_recoverer(link, watcher)
        search = self._search
        admission = Admission(link, self._identity, saved)
        search.relay = admission.relay
        grant = None
        link.data.on_want = lambda: self._call_soon(self._leaser.wanted.set)
        try:
            while self._connection.state not in _ENDED:
                try:
                    await search.settle()  # Chooses the synchronizer to talk to.
                    if grant is None:
                        grant = await admission.join(watcher.versions)
                    await self._run_connection(grant, watcher, recoverer)
                except DilocoError as caught:
                    error = search.on_error(caught)
                    if error.reason is Reason.LEASE_LOST:
                        link.data.lost()
                        self._exchange.on_leases_lost()
                    if is_fatal(error):
                        self._connection.fail(error)
                        return
                    if error.reason in REJOIN or not self._connection.synced.done():
                        grant = None  # Joins again, as after any error before training has begun.
                    if error.reason not in REJOIN:
                        self._connection.on_disconnected(error)
                    await self._search.back_off(self._backoff)
        finally:
            await self._states.donor.aclose()
            await self._pusher.aclose()
            await link.carrier.aclose()

    async def _run_connection(
        self, grant: Grant, watcher: Watcher, recoverer: Recoverer | None
    ) -> None:
        """Runs one connection, from a successful join until it is lost."""
        self._notices.clear()
        self._pusher.keep_only(grant)
        incarnation = incarnation_to(grant.incarnation)
        caller = pb.WatchRequest(watcher_id=self._link.name, incarnation=incarnation)
        await self._link.carrier.connect(self._link.routes, self._search.transport.address, caller)
        if grant.seed and self._seeded_as != grant.incarnation:
            await self._buffers.seed(self._link)
            await self._seed(grant, watcher)
            self._seeded_as = grant.incarnation
        self._connection_failure = asyncio.get_running_loop().create_future()
        streams = (
            self._run_report_stream(grant),
            watcher.run(grant),
            *([] if recoverer is None else [recoverer.run(grant)]),
            asyncio.wait_for(self._connection_failure, None),
            # Raises if updates stall because another synchronizer leads.
            self._search.keep_watch(grant.settings.lease_timeout_s, self._watch_progress),
            self._leaser.run(grant),
        )
        await together(*map(self._ignore_failure_if_finished, streams))

    def _watch_progress(self) -> tuple[bool, int]:
        """Returns whether updates can arrive, and a count that rises with each of their chunks."""
        connection = self._connection
        may_come = connection.online and connection.state is not State.FINISHED
        return may_come, self._link.routes.num_chunks

    def _fail_connection(self, error: DilocoError) -> None:
        """Makes `_run_connection` raise the error of a push, whose task runs outside it."""
        failure = self._connection_failure
        if failure is not None and not failure.done():
            failure.set_exception(error)

    async def _ignore_failure_if_finished(self, stream: Coroutine[Any, Any, None]) -> None:
        """Runs a stream, and ignores its failure once the run is complete."""
        try:
            await stream
        except DilocoError:
            if self._connection.state is not State.FINISHED:
                raise

    async def _seed(self, grant: Grant, watcher: Watcher) -> None:
        """Uploads the initial weights of a new run, for as long as the leader wants them."""
        for fragment in self._exchange.layout.fragments:
            vector = await watcher.read_seed(fragment)
            if not await self._pusher.seed(fragment, vector, grant):
                break
            self._connection.join_progress.reach("seed", fragment.index)
        self._connection.on_event(Event.SEEDED)

    async def _run_report_stream(self, grant: Grant) -> None:
        """Runs the bidirectional report stream."""
        self._current_stream = stream_token = object()
        requests = self._report_requests(grant, stream_token)
        try:
            async with contextlib.aclosing(self._link.transport.report(requests)) as responses:
                try:
                    async for response in responses:
                        self._backoff.succeeded()
                        self._connection.on_connected()
                        self._on_response(response, grant)
                finally:
                    # A transport may ask for one more request after the call has ended.
                    self._current_stream = None
        finally:
            # Closing the generator puts back a report that was taken but not sent. If the transport
            # is still waiting for a request, no report was taken.
            with contextlib.suppress(RuntimeError):
                await requests.aclose()
        raise DilocoError(Reason.UNAVAILABLE, "the synchronizer ended the report stream")

    def _on_response(self, response: pb.ReportResponse, grant: Grant) -> None:
        kind = response.WhichOneof("kind")
        if kind == "pull":
            if response.pull.HasField("schedule"):
                self._on_schedule(response.pull.schedule)
            self._pusher.on_pull(response.pull, grant)
        elif kind == "schedule":
            self._on_schedule(response.schedule)
        elif kind == "drain":
            self._connection.on_event(Event.DRAIN, "drain", response.drain.reason)
        elif kind == "stop":
            self._exchange.on_last_step(response.stop.global_step)
            self._connection.on_event(Event.STOP, "complete", response.stop.reason)
        elif kind == "snapshot":
            self._link.snapshots.on_notice(
                grant.term, response.snapshot.global_step, over=response.snapshot.over
            )
        elif kind == "quarantine":
            notice = response.quarantine
            # The next hello repeats it, so that a new leader keeps the quarantine.
            self._loss_to_end_quarantine = (
                notice.usual_loss if notice.HasField("usual_loss") else None
            )
            self._connection.on_quarantine(notice.reason, notice.seconds)
        elif kind == "traced":  # The leader has received this learner's log for replays.
            self._exchange.trace.acknowledged(response.traced)
        elif kind == "donate":
            self._states.donor.on_donate(self._link, response.donate, grant)
        elif kind == "not_leading":
            self._search.observe(response.not_leading.claim, response.not_leading.addresses)
            raise DilocoError(
                Reason.NOT_LEADING, "the synchronizer is not the leader; searching for the leader"
            )

    def _on_schedule(self, schedule: pb.Schedule) -> None:
        self._exchange.on_schedule(
            schedule.global_step,
            tuple(schedule.due_fragments),
            is_lockstep=schedule.is_lockstep,
            paced_step=schedule.paced_step,
        )
        if schedule.overwrites:
            self._exchange.distrust_work()
        self._pusher.on_committed(schedule.global_step)

    def _notify(self, notice: pb.ReportRequest) -> None:
        self._notices.append(notice)
        self._wake.set()

    async def _report_requests(
        self, grant: Grant, stream_token: object
    ) -> AsyncGenerator[pb.ReportRequest]:
        """Yields a hello, and then notices and step reports, with heartbeats in between.

        It ends once ``stream_token`` belongs to an old stream, so that a dead call cannot consume
        the reports of its successor.
        """
        hello = pb.ReportHello(
            learner_id=self._link.name,
            incarnation=incarnation_to(grant.incarnation),
            clock=self._link.clock(),
            usual_loss=self._loss_to_end_quarantine,
        )
        yield pb.ReportRequest(hello=with_flags(hello))
        if grant.term != self._search.leadership.term:
            # The grant is from an earlier leader and will be rejected. A report would be lost.
            await self._runtime.sleep(grant.settings.heartbeat_interval_s)
        notes = NoteSender()
        # The interval runs from the last report. A learner that waits for the others wakes this
        # loop many times a second, without anything to report.
        interval_s = grant.settings.heartbeat_interval_s
        due_at = self._runtime.clock() + interval_s
        while self._current_stream is stream_token:
            self._wake.clear()
            for notice in self._take_notices(grant):
                yield notice
            if (report := self._exchange.take_report()) is not None:
                step = self._link.encode_report(report)
                notes.add(step, self._exchange.signals.loaders)
                try:
                    yield pb.ReportRequest(inner_step=step)
                except BaseException:  # The stream has closed, and has not sent it.
                    self._exchange.give_back(report)
                    self._wake.set()
                    raise
                due_at = self._runtime.clock() + interval_s
                continue
            try:
                async with self._runtime.limit(max(due_at - self._runtime.clock(), 0)):
                    await self._wake.wait()
            except TimeoutError:
                if self._current_stream is not stream_token:
                    return
                heartbeat = pb.Heartbeat(
                    clock=self._link.clock(),
                    idle_seconds=self._process.idle_seconds(),
                    paused=self._process.is_paused(),
                )
                yield pb.ReportRequest(heartbeat=heartbeat)
                due_at = self._runtime.clock() + interval_s

    def _take_notices(self, grant: Grant) -> Iterator[pb.ReportRequest]:
        """Yields the queued notices, the snapshots that lack this learner, and the warnings."""
        while self._notices:
            yield self._notices.popleft()
        for name, reason in self._link.snapshots.take_missing():
            if name.term == grant.term:
                missing = pb.PartMissing(global_step=name.global_step, reason=reason)
                yield pb.ReportRequest(part_missing=missing)
        # A learner that is about to leave keeps its warnings for the ``Leave`` request.
        if not self._connection.keeps_warnings:
            for warning in self._take_warnings():
                yield pb.ReportRequest(warning=warning)

    def _take_warnings(self) -> Iterator[pb.LearnerWarning]:
        for code, message in self._connection.take_warnings():
            yield pb.LearnerWarning(reason=code, message=message)

    async def _leave(self) -> None:
        """Sends Leave so that no round waits for this learner. Gives up after a short timeout."""
        grant = self._exchange.last_grant
        state = self._connection.state
        if grant is not None and state not in (State.FENCED, State.REFUSED):
            data = self._link.data
            request = pb.LeaveRequest(
                learner_id=self._link.name,
                incarnation=incarnation_to(grant.incarnation),
                reason=self._stop_reason,
                clock=self._link.clock(),
                failed_after_steps=data.num_steps,
                warnings=self._take_warnings(),
            )
            add_failures(request, data.list_failures())
            with contextlib.suppress(DilocoError, TimeoutError):
                async with self._runtime.limit(_LEAVE_S):
                    self._connection.farewell = await self._link.transport.leave(request)
        self._connection.on_event(Event.LEAVE, "left", self._stop_reason)
