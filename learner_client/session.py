"""One learner's session with a run: the join, the work between two steps, and the leave."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

import torch

from decoupled_diloco import fault_points
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.rpc.frozen import FrozenTensor
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import SCRIPT_ENDED, RunProgress
from decoupled_diloco.values.versions import Incarnation
from learner_client.checkpoint.finder import RunFacts
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.saved_state import saved_state_from
from learner_client.checkpoint.training_state import TrainingState
from learner_client.core.connection import Event, State
from learner_client.core.progress import Reminder
from learner_client.core.reports import Signals
from learner_client.model.module_buffers import buffers_of
from learner_client.model.parameters import KnowsModel, Parameters
from learner_client.model.saved_forms import export_names_of
from learner_client.monitoring.metrics import LearnerCollector
from learner_client.monitoring.monitor import Monitor
from learner_client.monitoring.overhead import OverheadMeter
from learner_client.monitoring.status import LearnerStatus, not_joined, status_of
from learner_client.options import LearnerOptions
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Grant
from learner_client.step.boundary import Boundary
from learner_client.step.divergence import DivergenceGuard
from learner_client.sync import join_wait
from learner_client.sync.buffer_sync import BufferSync, Fetched
from learner_client.sync.carrier import DividedModel, carrier_of
from learner_client.sync.link import Identity
from learner_client.sync.local import LocalRun
from learner_client.sync.state_manager import StateManager, StateOptions
from learner_client.sync.worker import Worker
from learner_client.transport.leaders import LeaderSearch

_LOG = logging.getLogger("learner_client.learner")
CLOSE_S: Final = 5.0
_PATIENCE_S: Final = 10.0
"""A wait without a timeout ends after a period of this many seconds in which nothing arrived."""


class View(NamedTuple):
    """The state of a learner that has joined. ``Learner`` has a property for each field."""

    finished: bool
    draining: bool
    global_step: int
    progress: RunProgress
    local_step: int
    shard: int
    incarnation: Incarnation
    settings: RunSettings


class ProcessState(NamedTuple):
    """What the services know of this process. Any thread may call these functions.

    Attributes:
        idle_seconds: the time since the training thread last progressed; None if it is unknown.
        is_paused: whether that thread has a reason not to step.
        is_terminated: whether the process ends because of SIGTERM.
        stop_signal: the name of a signal that came during training, or an empty string.
    """

    idle_seconds: Callable[[], float | None]
    is_paused: Callable[[], bool]
    is_terminated: Callable[[], bool]
    stop_signal: Callable[[], str]


class Session:
    """Connects parameters to a run. A ``Learner`` has one, and an ``Island`` has one on rank 0.

    Args:
        options: the resolved arguments.
        parameters: the weights, of all ranks in an island.
        registry: the state to save, of all ranks in an island. None if the optimizer is unknown.
        meter: the loop's overhead, for metrics.
        process: for heartbeats, and for the reason for leaving.
        training_state: replaces the state that goes into snapshots.

    Attributes:
        exchange: shared with the background thread.
        states: saves and restores.
        metrics: the Prometheus collector.
        module: the model, or rank 0's part of it; None for other ``Parameters``.
        frozen: the frozen parameters, as they were at the join.

    Raises:
        UsageError: the options are incomplete or in conflict.
    """

    _search: LeaderSearch | None = None
    _worker: Worker | LocalRun | None = None
    _task: asyncio.Task[None] | None = None
    frozen: tuple[FrozenTensor, ...] = ()
    _stepped_at = 0.0
    _is_training = False

    def __init__(
        self,
        options: LearnerOptions,
        parameters: Parameters | DividedModel,
        registry: Registry | None,
        *,
        meter: OverheadMeter,
        process: ProcessState,
        training_state: Callable[[], TrainingState] | None,
    ) -> None:
        client = options.client
        address = options.address
        if not (options.is_local or options.transport):
            address = address or client.required("address")
        name = options.learner_id or client.required("learner_id")
        security = options.load_security()
        self._options = options
        self._meter = meter
        self._process = process
        self._identity = Identity(
            learner_id=name,
            run_id=options.run_id or "",
            site=options.client.site,
            labels={
                "pid": str(os.getpid()),
                "host": socket.gethostname(),
                **(options.labels or {}),
            },
            fingerprints=dict(options.fingerprints or {}),
        )
        self._monitor = Monitor(
            options.journal, options.metrics_address, options.on_change, options.on_move
        )
        self.exchange = exchange = Exchange(
            name,
            on_change=self._monitor.on_change,
            is_divided=isinstance(parameters, DividedModel),
            idle_seconds=process.idle_seconds,
            is_paused=process.is_paused,
        )
        self._carrier = carrier_of(parameters)
        self.metrics = LearnerCollector(name, exchange, meter, security)
        self._is_metrics_public = security.insecure or client.is_page_open

        self.parameters = parameters
        self._model = parameters if isinstance(parameters, KnowsModel) else None
        replacement = None if self._model is None else self._model.replacement
        self._boundary = Boundary(name, self._carrier, exchange, replacement)
        self._divergence = DivergenceGuard(name, exchange)
        buffers = buffers_of(parameters, options.merged_buffers or ())
        shared = None if options.is_local else buffers
        self._buffers = BufferSync(name, shared, exchange)
        self.module = None if buffers is None else buffers.module
        state_options = _state_options(options, registry, training_state)
        self.states = StateManager(
            name, exchange, registry, state_options, self._boundary.saved_state
        )

        if not options.is_local:
            self._search = LeaderSearch(
                address,
                name=name,
                run_id=self._identity.run_id,
                security=security,
                transport=options.transport,
                connect=options.connect,
                runtime=options.runtime,
                on_move=self._monitor.on_move,
                connections=options.connections or 0,
            )

    # -- state -------------------------------------------------------------------------------

    @property
    def grant(self) -> Grant:
        """The leader's response to the newest join. Raises ``CONFIG_CONFLICT`` before the first."""
        if self.exchange.grant is None:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "the learner has not joined; enter it first, and call this inside 'with learner:'",
            )
        return self.exchange.grant

    @property
    def view(self) -> View:
        """The state that a script can ask for."""
        grant = self.grant
        core = self.exchange.core
        state = self.exchange.connection.state
        progress = self.exchange.run_progress
        return View(
            finished=state is State.FINISHED or progress.is_complete,
            draining=state is State.DRAINING,
            global_step=progress.global_step,
            progress=progress,
            local_step=core.local_step,
            shard=grant.shard,
            incarnation=grant.incarnation,
            settings=grant.settings,
        )

    @property
    def status(self) -> LearnerStatus:
        """The state of the connection, and the counters."""
        address = "" if self._search is None else self._search.leadership.current
        return status_of(self.exchange, address, self.states.source)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """See ``Learner.state_dict``."""
        _ = self.grant
        return self.states.resume_point().to_dict()

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """See ``Learner.load_state_dict``."""
        if self._worker is not None:
            raise UsageError(
                Reason.CONFIG_CONFLICT, "load the state before entering: the learner has joined"
            )
        self.states.declare_restored(saved_state_from(state))

    # -- training loop ---------------------------------------------------------------------

    def step(
        self, num_tokens: int, loss: float | None, num_samples: int | None, signals: Signals
    ) -> None:
        """Ends an inner step. See ``Learner.step``."""
        worker = self._running()
        began = time.perf_counter()
        if num_tokens < 0:
            raise UsageError(Reason.CONFIG_INVALID, f"num_tokens is {num_tokens}; at least 0")
        if self.exchange.failure is not None:
            raise self.exchange.failure
        self.exchange.record_signals(signals)
        self.states.before_step()
        self._check_model()
        if has_diverged := self._divergence.needs_restore():
            self.exchange.void_progress()
        if isinstance(worker, LocalRun):
            worker.publish_due(num_tokens)
        progress = self.exchange.data.trained(num_samples)
        is_captured = self._boundary.cross(num_tokens, progress, self.states.capture_for_snapshot)
        if is_captured and isinstance(worker, Worker):
            worker.on_checkpoint_captured()
        if has_diverged:
            self.states.repair()
            self._buffers.repair()
        self._buffers.after_step(num_tokens, is_finished=self.view.finished)
        self.states.after_step()
        now = time.perf_counter()
        loop_s = now - self._stepped_at
        self._stepped_at = now
        self.exchange.report(
            num_tokens=num_tokens,
            loss=loss,
            step_s=loop_s,
            overhead_s=now - began,
            progress=progress,
        )
        self._wake()
        self._monitor.journal.on_step(
            self.exchange, num_tokens=num_tokens, loss=loss, step_s=loop_s, overhead_s=now - began
        )

    def _check_model(self) -> None:
        if self._model is None or self.exchange.layout is None:
            return
        self._model.check_step(self.exchange.layout)
        if self._model.replacement.were_replaced():
            self.exchange.void_progress()
        for message in self._model.replacement.take_warnings():
            self.exchange.warn(Reason.WEIGHTS_REPLACED, message)

    def wait_synced(self, timeout_s: float | None, global_step: int) -> bool:
        """See ``Learner.wait_synced``."""

        def is_synced(is_caught_up: bool) -> bool:
            if self.exchange.failure is not None:
                raise self.exchange.failure
            is_current = not self._num_not_final() if self.view.finished else is_caught_up
            return is_current and self.view.global_step >= global_step

        return self._catch_up(is_synced, timeout_s)

    def adopt_published(self, timeout_s: float | None) -> None:
        """Writes the published copies and buffers into the model."""
        if isinstance(worker := self._running(), LocalRun):
            worker.publish_all()
        if not self._catch_up(lambda _: not self._num_not_final(), timeout_s):
            self.warn(
                Reason.NO_PROGRESS,
                f"adopt_published() returns without the final update of {self._num_not_final()} of "
                f"{len(self.exchange.core.versions)} fragments, so this model is not the run's; "
                "`diloco export` writes that one",
            )
        self._boundary.write_published()
        limit_s = _PATIENCE_S if timeout_s is None else timeout_s
        self._buffers.adopt(limit_s if self._task is None else 0.0, is_finished=self.view.finished)

    def _num_not_final(self) -> int:
        """Counts the fragments that lack their last update; 0 while the run goes on."""
        if not self.view.finished:
            return 0
        # Updates may overtake each other, so the last round's alone proves nothing.
        steps = [version.global_step for version in self.exchange.core.versions.values()]
        last = self.view.progress.last_step
        num_final = sum(step > max(last - len(steps), 0) for step in steps)
        return max(min(last, len(steps)) - num_final, 0)

    def _catch_up(self, until: Callable[[bool], bool], timeout_s: float | None) -> bool:
        """Waits as `Boundary.catch_up`, and without a timeout while missed updates arrive."""
        worker = self._running()
        if not isinstance(worker, Worker) or self._task is not None:
            return self._boundary.catch_up(until, 0.0)
        if timeout_s is not None:
            return self._boundary.catch_up(until, timeout_s)
        reminder = Reminder(time.monotonic)
        while True:
            num_chunks = worker.num_chunks
            if self._boundary.catch_up(until, _PATIENCE_S):
                return True
            is_behind = self._num_not_final() or not self.exchange.is_caught_up
            if worker.num_chunks == num_chunks or not is_behind:
                return False
            if reminder.is_due():
                text = "%s: updates are still arriving; the model is at global step %d"
                _LOG.info(text, self._identity.learner_id, self.view.global_step)

    def warn(self, reason: Reason, message: str) -> None:
        """Logs a warning and sends it at once. Any thread may call it."""
        self.exchange.warn(reason, message)
        self._wake()

    def drain(self) -> None:
        """Asks the loop to end, because of SIGTERM. Any thread may call it."""
        self.exchange.on_event(Event.DRAIN, "drain", "SIGTERM")

    # -- joining and leaving ---------------------------------------------------------------

    def join(self) -> None:
        """Starts the background thread, and writes the published parameters into the model."""
        if isinstance(worker := self._make_worker(), Worker):
            worker.start_thread()
        with self._joining():
            patience = self.exchange.join_progress, self._options.join_timeout_s
            join_wait.wait_for(self.exchange.synced, *patience)
            self._begin(join_wait.wait_for(self._buffers.fetch(), *patience))

    async def join_in_loop(self) -> None:
        """Like `join`, but runs the background work in the current event loop."""
        if isinstance(worker := self._make_worker(), Worker):
            self._task = asyncio.get_running_loop().create_task(worker.run())
        with self._joining():
            patience = self.exchange.join_progress, self._options.join_timeout_s
            await join_wait.await_for(self.exchange.synced, *patience)
            self._begin(await join_wait.await_for(self._buffers.fetch(), *patience))

    @contextlib.contextmanager
    def _joining(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            error = not_joined(self.exchange, self._options.join_timeout_s)
            self.close("gave up joining")
            raise error from None
        except BaseException as failure:
            self.record_error(failure)
            self.close("gave up joining")
            raise

    def record_error(self, error: BaseException | None) -> None:
        """Writes an error of the library to the journal, where the launcher reads it."""
        self._monitor.journal.on_error(error)

    def close(self, reason: str, timeout_s: float = CLOSE_S) -> None:
        """Writes the last checkpoint and leaves. Idempotent."""
        if self._worker is None:
            return
        with self._resources:
            self._buffers.before_leaving()
            self.states.save_at_stop(
                lambda: self._model is not None and self._model.replacement.have_changed()
            )
            self.leave(reason, timeout_s)
            self.states.close()

    async def wait_closed(self) -> None:
        """Waits until the background work of `join_in_loop` has ended."""
        if self._task is not None:
            await self._task

    def leave(self, reason: str, timeout_s: float = CLOSE_S) -> None:
        """Leaves the run without saving anything. Any thread may call it."""
        if self._worker is None:
            return
        was_training = self._is_training
        self._is_training = False
        draining = self.exchange.connection.state is State.DRAINING  # Leaving changes the state.
        if self._process.is_terminated():
            # Launchers restart a terminated learner, but not one that an operator drained.
            reason = "SIGTERM"
            draining = False
        elif reason == SCRIPT_ENDED:
            reason = self._process.stop_signal() or reason
        self._worker.stop(reason)
        if isinstance(self._worker, Worker) and not self._worker.join_thread(timeout_s):
            _LOG.warning("%s: the background thread did not end in time", self._identity.learner_id)
        if was_training:
            self._monitor.journal.on_leave(
                local_step=self.view.local_step,
                finished=self.view.finished,
                draining=draining,
                calls_in_training=self._meter.num_calls,
            )

    def _make_worker(self) -> Worker | LocalRun:
        if self._worker is not None:
            raise UsageError(
                Reason.CONFIG_CONFLICT, "a Learner is entered once; create a new one to join again"
            )
        environ = self._options.environ
        if isinstance(environ, Mapping) and fault_points.VARIABLE in environ:
            fault_points.arm(environ)  # For `diloco chaos run`.
        with contextlib.ExitStack() as opened:
            opened.enter_context(
                self._monitor.running(self.metrics, insecure=self._is_metrics_public)
            )
            self._worker = self._new_worker()
            self._resources = opened.pop_all()
        return self._worker

    def _new_worker(self) -> Worker | LocalRun:
        self.frozen = frozen = () if self._model is None else self._model.frozen_tensors()
        if (settings := self._options.settings) is not None:
            self.states.restore(RunFacts())
            return LocalRun(self.exchange, self._carrier, settings, self.states.saved, frozen)
        assert self._search is not None, "a learner of a fleet"
        self._buffers.copy_initial()
        names = export_names_of(self.parameters)
        return Worker(
            exchange=self.exchange,
            carrier=self._carrier,
            identity=dataclasses.replace(self._identity, frozen=frozen, export_names=names),
            search=self._search,
            runtime=self._options.runtime,
            states=self.states,
            buffers=self._buffers,
        )

    def _begin(self, buffers: Fetched) -> None:
        saved = self.states.saved
        self._boundary.begin(saved, self.grant.settings)
        self._buffers.begin(buffers, is_restored=saved is not None and not self.view.finished)
        self.states.begin(self._monitor.journal, is_finished=self.view.finished)
        if saved is not None:
            saved.published.clear()  # else they outlive the updates that replace them
            self._wake()
        if self.view.finished:
            _LOG.warning("the run is complete; to train again, start a new run with an empty store")
        if self._model is not None and not self._options.is_local:
            # Until the first full sync, all learners may still be loading the run's first weights.
            is_trained = self.view.global_step >= len(self.exchange.core.versions)
            self._resources.enter_context(self._model.replacement.watching(is_trained=is_trained))
        self._stepped_at = time.perf_counter()
        self._is_training = True
        self._monitor.journal.on_join(self.exchange)

    def _wake(self) -> None:
        if isinstance(self._worker, Worker):
            self._worker.wake()

    def _running(self) -> Worker | LocalRun:
        _ = self.grant
        assert self._worker is not None, "joined"
        return self._worker


def _state_options(
    options: LearnerOptions,
    registry: Registry | None,
    training_state: Callable[[], TrainingState] | None,
) -> StateOptions:
    client = options.client
    snapshots = options.snapshots
    recover = options.recover
    can_save = registry is not None and registry.can_save
    for name in () if can_save else ("checkpoints", "resume_from", "stateful"):
        if getattr(options, name):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{name} needs an nn.Module and its optimizer; pass the optimizer, or "
                "inner_state=OptimizerState(model, optimizer)",
            )
    return StateOptions(
        recover=recover if recover is not None else client.recover if registry else "params",
        checkpoints=client.checkpoints,
        checkpoint_every_s=client.checkpoint_every_s,
        resume_from=client.resume_from,
        snapshots=client.snapshots
        if snapshots is None and (training_state or can_save)
        else snapshots,
        training_state=training_state,
        join_timeout_s=options.join_timeout_s,
        stop_timeout_s=0.0 if options.is_local else client.stop_timeout_s,
    )
