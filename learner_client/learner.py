"""``Learner``: connects a training loop to a run."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import socket
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, Self

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco import fault_points
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import SCRIPT_ENDED
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.checkpoint.finder import RunFacts
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.saved_state import saved_state_from
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.stateful import Stateful
from learner_client.checkpoint.training_state import SavedLearner, TrainingState
from learner_client.config.environment import read_environment
from learner_client.config.settings import check_connections
from learner_client.core.connection import Change, Event, State
from learner_client.core.leadership import Move
from learner_client.data.leased_data import LeasedData
from learner_client.data.position import notes_of
from learner_client.model.checks import check_not_capturing, check_single_process
from learner_client.model.inner_state import InnerState
from learner_client.model.module_buffers import buffers_of
from learner_client.model.parameters import KnowsModel, ModuleParameters, Parameters, without_ddp
from learner_client.model.saved_forms import export_names_of
from learner_client.model.weight_copies import WeightCopiesAdapter
from learner_client.monitoring.journal import LearnerJournal
from learner_client.monitoring.metrics import LearnerCollector
from learner_client.monitoring.monitor import Monitor
from learner_client.monitoring.overhead import Overhead, OverheadMeter
from learner_client.monitoring.status import LearnerStatus, not_joined, status_of
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Grant
from learner_client.step import termination
from learner_client.step.batching import Batching
from learner_client.step.boundary import Boundary
from learner_client.step.divergence import DivergenceGuard
from learner_client.step.frozen_check import FrozenCheck
from learner_client.step.hooks import GlobalSchedule, StepHooks, optimizer_options
from learner_client.step.watchdog import Watchdog
from learner_client.sync import join_wait
from learner_client.sync.buffer_sync import BufferSync, Fetched
from learner_client.sync.carrier import carrier_of
from learner_client.sync.link import Identity
from learner_client.sync.local import LocalRun, local_settings
from learner_client.sync.state_manager import StateManager, StateOptions
from learner_client.sync.worker import Worker
from learner_client.transport.base import Transport
from learner_client.transport.leaders import LeaderSearch, search_for
from learner_client.transport.runtime import Runtime

_LOG = logging.getLogger(__name__)
_CLOSE_S: Final = 5.0
_ADOPT_S: Final = 10.0


class Learner(Batching):
    """Connects an existing PyTorch training loop to a Decoupled DiLoCo run.

    ::

        with Learner(model, optimizer, tokens_per_step=4096) as learner:
            for batch in learner.batches(loader):
                ...  # your own step: forward, backward, optimizer.step()
            learner.adopt_published()

    Entering joins the run, waits for the published parameters and writes them into the model.
    Exiting leaves the run. SIGTERM ends the loop, unless the script handles that signal. Use
    ``async with`` to run many learners in one event loop; it installs no signal handler.

    ``address``, ``learner_id``, ``run_id``, ``recover``, ``frozen_weights``, ``security``,
    ``connections``, ``metrics_address``, ``journal``, ``checkpoints``, ``checkpoint_every_s``,
    ``snapshots`` and ``resume_from`` default to the ``DILOCO_*`` variables.

    Args:
        model: an ``nn.Module`` that is already on its device, or a ``Parameters`` implementation.
        optimizer: one or several optimizers. The learner hooks ``step`` of the last one, so the
            loop must not call ``learner.step``. Their state is the default ``inner_state``.
        tokens_per_step: tokens (or samples) per optimizer step, over all accumulated batches, or a
            function that returns them after each step. Required with ``optimizer``.
        scheduler: one or several learning-rate schedulers, stepped once per global step.
        mode: ``fleet``, or ``local`` to train alone without a synchronizer or outer optimizer.
        settings: run settings for ``mode="local"``, such as ``total_global_steps``.
        address: ``host:port`` of the synchronizer. With standbys, list all synchronizers as a
            sequence or separated by commas.
        learner_id: stable id. A process that joins later under the same id fences this one.
        run_id: the run to join. If empty, the learner joins whichever run is served.
        embedding_names: see ``ModuleParameters``.
        frozen_weights: how to treat parameters without ``requires_grad``. ``shared`` merges them
            like the others, so they may be unfrozen later. ``fixed`` never sends them and rejects a
            learner whose values differ. ``local`` lets them differ. ``auto`` compares them, and
            shares them unless they are numerous. The default is ``auto``, or ``fixed`` if
            ``learner_id`` is passed.
        merged_buffers: names or patterns, such as ``*.codebook``, of the persistent buffers that
            are learned without gradients. They are averaged over the learners once per full sync.
        weight_copies: a mapping or function from a parameter to its copies, master weights first.
            Needed if the optimizer or loop keeps copies that the library cannot find.
        check_updates: whether to raise an error if the loop keeps undoing the fleet's updates,
            and to restore the published copy if it loads weights that the model had earlier.
            ``strict`` restores it whenever the weights are replaced between two steps.
        inner_state: the inner optimizer's state, which is sent to recovering peers.
        recover: the source of the inner state at the start. ``peer`` asks another learner, unless
            the own checkpoint is as good. ``checkpoint`` asks only if there is none. ``params``
            uses neither, and is the default without ``checkpoints``.
        checkpoints: directory or URL for this learner's own checkpoint, which is written in the
            background and at a clean stop. Learners may share it. "" turns it off.
        checkpoint_every_s: seconds between these checkpoints.
        resume_from: a snapshot, or a learner checkpoint in one, if it is not in ``snapshots``.
        stateful: further objects to save and restore, by name, such as a ``GradScaler``. Each has
            ``state_dict`` and ``load_state_dict``.
        labels: key-value metadata for operators. The process id and host are added.
        join_timeout_s: seconds that joining may go without progress. It does not expire while
            the parameters or a peer's state are being transferred. None waits forever.
        exit_on_sigterm: whether to raise ``SystemExit`` at the end of the ``with`` block after
            SIGTERM, so that the code after it does not take the training as complete.
        security: TLS and authentication settings.
        connections: TCP connections that carry a push or update of 4 MiB or more, at most 8. The
            default, 0, uses several only if the round trip takes 20 ms or longer.
        metrics_address: ``host:port`` on which to serve Prometheus metrics while entered.
        journal: a file to which one JSON line is appended per inner step, for reports.
        environ: variables to read the defaults from, instead of ``os.environ``.
        on_change: called on every state change, from either the training or background thread.
        on_move: called from the background thread when the learner switches synchronizers.
        transport: factory for a custom transport, used instead of ``address``.
        connect: factory that opens a custom transport to a given address, instead of gRPC.
        runtime: clock, random generator and threading; replaced in deterministic tests.
        snapshots: directory or URL for this learner's checkpoints in fleet snapshots.
        training_state: returns the state for a snapshot (see `TrainingState.capture`), instead of
            the one that the learner collects. It is called inside ``step``.

    Attributes:
        metrics: the Prometheus collector, for a registry or for ``serve_metrics``.
        trace: records this learner's timing for the run's tape (its event log).

    Raises:
        UsageError: the model or the arguments are invalid.
    """

    _states: StateManager
    _search: LeaderSearch | None = None
    _worker: Worker | LocalRun | None = None
    _task: asyncio.Task[None] | None = None
    _stepped_at = 0.0
    _loss: float | torch.Tensor | None = None
    _is_training = False

    def __init__(
        self,
        model: nn.Module | Parameters,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        *,
        learner_id: str | None = None,
        tokens_per_step: int | Callable[[], int] | None = None,
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        mode: Literal["fleet", "local"] = "fleet",
        settings: RunSettings | None = None,
        address: str | Sequence[str] = "",
        run_id: str | None = None,
        embedding_names: Collection[str] | None = None,
        frozen_weights: Literal["auto", "shared", "fixed", "local"] | None = None,
        merged_buffers: str | Collection[str] | None = None,
        weight_copies: WeightCopiesAdapter | None = None,
        check_updates: bool | Literal["strict"] = True,
        inner_state: InnerState | Registry | None = None,
        recover: str | None = None,
        checkpoints: str | Path | Url | None = None,
        checkpoint_every_s: float | None = None,
        resume_from: str | Path | Url | None = None,
        stateful: Mapping[str, Stateful] | None = None,
        labels: Mapping[str, str] | None = None,
        join_timeout_s: float | None = 300.0,
        exit_on_sigterm: bool = True,
        security: Security | None = None,
        connections: int | None = None,
        metrics_address: str | None = None,
        journal: str | Path | LearnerJournal | None = None,
        environ: Mapping[str, str] | None = None,
        on_change: Callable[[Change], None] | None = None,
        on_move: Callable[[Move], None] | None = None,
        transport: Callable[[], Transport] | None = None,
        connect: Callable[[str], Transport] | None = None,
        runtime: Runtime | None = None,
        snapshots: SnapshotDirectory | str | Path | Url | None = None,
        training_state: Callable[[SavedLearner], TrainingState] | None = None,
    ) -> None:
        super().__init__()
        self._local_settings = local_settings(mode, settings)
        self._read_defaults(environ, checkpoints, checkpoint_every_s, resume_from)
        if self._uses_grpc and transport is None:
            address = address or self._defaults.required("address")
        self._identity = self._identify(learner_id, run_id, labels)
        security = security or self._defaults.security()
        self._set_up_connections(connections)
        metrics_at = metrics_address or self._defaults.metrics_address
        self._monitor = Monitor(journal or self._defaults.journal, metrics_at, on_change, on_move)
        self._set_up_exchange(security)
        self._termination.exits = exit_on_sigterm
        self._join_timeout_s, self._runtime = join_timeout_s, runtime
        self._hooks = StepHooks(model, optimizer, tokens_per_step, weight_copies)
        self._schedule = GlobalSchedule(scheduler)
        options = optimizer_options(inner_state, self._hooks, weight_copies)
        options |= {"embedding_names": embedding_names, "check_updates": check_updates}
        self._set_up_model(model, frozen_weights or self._defaults.frozen_mode(learner_id), options)
        self._set_up_buffers(merged_buffers)
        states = self._registry_of(inner_state, stateful, options["weight_copies"])
        _check_has_state(
            states, checkpoints=checkpoints, resume_from=resume_from, stateful=stateful
        )
        self._set_up_states(states, recover, snapshots, training_state)
        self._set_up_search(address, security, transport, connect)

    # -- training loop ---------------------------------------------------------------------

    def step(
        self, *, num_tokens: int, loss: float | None = None, num_samples: int | None = None
    ) -> None:
        """Ends an inner step. Call it after ``optimizer.step()``. It never waits for the network.

        It counts the step, writes pending updates into the model, copies the fragments that are due
        next and queues a report. It also copies the inner state if a peer has requested it, and the
        training state if a snapshot or checkpoint is due.

        Args:
            num_tokens: tokens trained in this step.
            loss: training loss of this step, in nats per token.
            num_samples: leased samples trained in this step. The default is all samples handed out
                and not yet counted. Pass it if a DataLoader prefetches.

        Raises:
            DilocoError: ``FENCED`` if another process has joined under this learner id,
                ``NON_FINITE`` if the parameters keep becoming NaN, or any other permanent rejection
                by the synchronizer.
            UsageError: the optimizer is hooked, the model has new trainable parameters, or the
                loop undoes the updates.
            SystemExit: this is the second step after SIGTERM, and the loop ignores ``draining``.
        """
        try:
            self._hooks.check_unhooked()
            self._step(num_tokens, loss, num_samples)
        except DilocoError as error:  # An island or a trainer's callback never calls __exit__.
            self._monitor.journal.on_error(error)
            raise

    def record_loss(self, loss: float | torch.Tensor) -> None:
        """Sets the loss that the next inner step reports, for status, metrics and plots.

        If the optimizer is hooked, call this before ``optimizer.step()``. Reading a GPU tensor
        synchronizes with the GPU, as ``loss.item()`` does.
        """
        self._loss = loss.detach() if isinstance(loss, torch.Tensor) else loss

    def _step(self, num_tokens: int, loss: float | None, num_samples: int | None) -> None:
        worker = self._running()
        check_not_capturing()
        if (pause_s := self._defaults.pause_after(time.perf_counter() - self._stepped_at)) > 0:
            time.sleep(pause_s)
        began = time.perf_counter()
        recorded, self._loss = self._loss if loss is None else loss, None
        loss = None if recorded is None else float(recorded)
        # A float, such as the sum of a mask, would fail in the report and look like an outage.
        num_tokens = int(num_tokens)
        if num_tokens < 0:
            raise UsageError(Reason.CONFIG_INVALID, f"num_tokens is {num_tokens}; at least 0")
        if self._exchange.failure is not None:
            raise self._exchange.failure
        self._watchdog.on_step()
        if self._probe.position is self._position:  # An island records its ranks' loaders.
            for message in self._position.on_step(self.local_step + 1):
                self._exchange.warn(Reason.DATA_NOT_RESUMED, message)
            self._probe.loaders = notes_of(self.local_step + 1, [self._position.note])
        self._exchange.signals = self._probe.after_step()
        self._states.before_step()
        self._check_model()
        if has_diverged := self._divergence.needs_restore():
            self._exchange.void_progress()
        if isinstance(worker, LocalRun):
            worker.publish_due()
        progress = self._exchange.data.trained(num_samples)
        is_captured = self._boundary.cross(num_tokens, progress, self._states.capture_for_snapshot)
        if is_captured and isinstance(worker, Worker):
            worker.on_checkpoint_captured()
        if has_diverged:
            self._states.repair()
            self._buffers.repair()
        self._buffers.after_step(num_tokens, is_finished=self.finished)
        self._schedule.follow(self.global_step)
        self._states.after_step()
        now = time.perf_counter()
        loop_s, self._stepped_at = now - self._stepped_at, now
        self._exchange.report(
            num_tokens=num_tokens,
            loss=loss,
            step_s=loop_s,
            overhead_s=now - began,
            progress=progress,
        )
        self._wake()
        self._monitor.journal.on_step(
            self._exchange, num_tokens=num_tokens, loss=loss, step_s=loop_s, overhead_s=now - began
        )
        self._meter.add(inside_s=time.perf_counter() - began, loop_s=loop_s)
        if termination.is_requested():
            self._termination.end_loop()
        self._probe.fingerprints.look_ahead()

    def _check_model(self) -> None:
        if self._model is None or self._exchange.layout is None:
            return
        self._model.check_step(self._exchange.layout)
        self._frozen_check.on_step(self._exchange.layout)
        if self._model.replacement.were_replaced():
            self._exchange.void_progress()
        for message in self._model.replacement.take_warnings():
            self._exchange.warn(Reason.WEIGHTS_REPLACED, message)

    def paused(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the step timeout does not run, such as for a long upload."""
        return self._watchdog.paused()

    def wait_synced(self, timeout_s: float = _ADOPT_S, *, global_step: int = 0) -> bool:
        """Waits until the learner is online and up to date, and writes updates into the model.

        Call it between steps, for example before an evaluation. Unlike ``adopt_published``, it
        keeps the local progress of fragments that have no update. The learner contributes nothing
        while it waits.

        Args:
            timeout_s: seconds to wait. The call never waits under ``async with`` or in local mode.
            global_step: also wait until this global step is reached.

        Returns:
            False if the wait timed out.

        Raises:
            DilocoError: as ``step``.
        """

        def is_synced(is_caught_up: bool) -> bool:
            if self._exchange.failure is not None:
                raise self._exchange.failure
            if self.finished:
                return self.global_step >= max(global_step, self.settings.total_global_steps)
            return is_caught_up and self.global_step >= global_step

        return self._catch_up(is_synced, timeout_s)

    def _catch_up(self, until: Callable[[bool], bool], timeout_s: float) -> bool:
        has_thread = isinstance(self._running(), Worker) and self._task is None
        with self.paused():
            is_done = self._boundary.catch_up(until, timeout_s if has_thread else 0.0)
        self._schedule.follow(self.global_step)
        return is_done

    # -- state -------------------------------------------------------------------------------

    @property
    def finished(self) -> bool:
        """True once the run is complete."""
        if self._exchange.connection.state is State.FINISHED:
            return True
        total = self.settings.total_global_steps
        return total > 0 and self.global_step >= total

    @property
    def _is_draining(self) -> bool:
        return self._exchange.connection.state is State.DRAINING

    @property
    def global_step(self) -> int:
        """Global step of the newest applied update. Learning-rate schedules follow it."""
        self._granted()
        return self._exchange.core.global_step

    @property
    def global_version(self) -> Version:
        """Term, global step and digest of the newest applied update.

        A global step can repeat, for example after a snapshot is restored, but a version cannot.
        ``status.versions`` has the version of each fragment.
        """
        self._granted()
        versions = self._exchange.core.versions.values()
        return max(versions, key=lambda v: (v.term, v.global_step, v.digest))

    @property
    def local_step(self) -> int:
        """Inner steps of this learner id, across restarts. Use it to resume the data."""
        self._granted()
        return self._exchange.core.local_step

    @property
    def shard(self) -> int:
        """This learner's data shard. With fixed shards it is below ``settings.num_learners``."""
        return self._granted().shard

    @property
    def data(self) -> LeasedData:
        """The samples to train on, in a run with ``data_mode = leases``."""
        self._granted()
        return self._exchange.data

    @property
    def settings(self) -> RunSettings:
        """The run's settings, as received from the synchronizer."""
        return self._granted().settings

    @property
    def incarnation(self) -> Incarnation:
        """The incarnation that the synchronizer granted to this process when it joined."""
        return self._granted().incarnation

    @property
    def overhead(self) -> Overhead:
        """Time spent inside ``step``."""
        return self._meter.read()

    @property
    def status(self) -> LearnerStatus:
        """The learner's current state and counters."""
        address = "" if self._search is None else self._search.leadership.current
        return status_of(self._exchange, address)

    def _granted(self) -> Grant:
        if self._exchange.grant is None:
            raise UsageError(Reason.CONFIG_CONFLICT, "the learner has not joined; enter it first")
        return self._exchange.grant

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Returns counters, versions and published copies, to save with the model and optimizer.

        Call it between steps. The result is a flat dict of CPU tensors, suitable for safetensors.
        """
        self._granted()
        return self._boundary.saved_state().to_dict()

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Resumes from a ``state_dict``. Call it before entering.

        Restore the model from the same checkpoint. Fragments that have had no update since then
        keep their local progress. The others are overwritten.

        Raises:
            UsageError: ``CONFIG_INVALID`` if ``state`` is not a learner's state,
                ``CONFIG_CONFLICT`` if the learner has already joined.
        """
        if self._worker is not None:
            raise UsageError(
                Reason.CONFIG_CONFLICT, "load the state before entering: the learner has joined"
            )
        self._states.declare_restored(saved_state_from(state))
        self._restores_itself = True

    def assume_restored(self) -> None:
        """Declares that the script restores the optimizer by itself. Call it before entering.

        The learner then reads no checkpoint, asks no peer, skips no batches and does not warn of
        fresh state. ``load_state_dict`` implies it.
        """
        self._states.declare_restored()
        self._restores_itself = True

    def adopt_published(self, timeout_s: float = _ADOPT_S) -> int:
        """Overwrites the model with the published parameters, which all learners share.

        Call it after the loop, before saving the model, or between steps. It discards local
        progress since the last updates. It also takes the merged buffers, and sets the optimizer's
        evaluation weights. If the run is complete, it waits for the final updates and buffers.

        Args:
            timeout_s: seconds to wait for updates in flight. After a timeout, and under ``async
                with``, the newest parameters received so far are used.

        Returns:
            The global step of the newest update in the model.
        """
        if isinstance(worker := self._running(), LocalRun):
            worker.publish_all()
        total = self.settings.total_global_steps
        self._catch_up(lambda _: not self.finished or self.global_step >= total, timeout_s)
        self._boundary.write_published()
        if isinstance(self._parameters, ModuleParameters):
            self._parameters.align_copies(is_final=self.finished)
        self._has_adopted = True
        self._buffers.adopt(timeout_s if self._task is None else 0.0, is_finished=self.finished)
        return self.global_step

    # -- entering and leaving --------------------------------------------------------------

    def __enter__(self) -> Self:
        """Joins, waits for the published parameters and writes them into the model."""
        if isinstance(worker := self._make_worker(), Worker):
            worker.start_thread()
            self._resources.enter_context(self._termination.handling())
        try:
            patience = self._exchange.join_progress, self._join_timeout_s
            join_wait.wait_for(self._exchange.synced, *patience)
            self._begin(join_wait.wait_for(self._buffers.fetch(), *patience))
        except TimeoutError:
            error = not_joined(self._exchange, self._join_timeout_s)
            self.close("gave up joining")
            raise error from None
        except BaseException as failure:
            self._monitor.journal.on_error(failure)
            self.close("gave up joining")
            raise
        if isinstance(worker, Worker):
            self._termination.timeout_s = self._defaults.stop_timeout_s
            self._resources.enter_context(self._watchdog.watching())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leaves the run. Exceptions propagate, and see ``exit_on_sigterm``."""
        is_cut_short = self._looks_complete(kind)
        self.close(self._on_exit(None if is_cut_short else kind, error))
        if is_cut_short:
            self._termination.exit_unless_noticed()

    def close(self, reason: str = "done", timeout_s: float = _CLOSE_S) -> None:
        """Leaves the run and stops the background thread within ``timeout_s``. Idempotent.

        With ``checkpoints``, it also writes a last one, however long that takes.
        """
        if self._worker is None:
            return
        with self._resources, self.paused():
            self._hooks.remove()
            self._probe.fingerprints.stop()
            self._buffers.before_leaving()
            self._states.save_at_stop(
                lambda: self._model is not None and self._model.replacement.have_changed()
            )
            self._leave(reason, timeout_s)
            self._states.close()

    def _on_exit(self, kind: type[BaseException] | None, error: BaseException | None) -> str:
        """Returns the reason for leaving. After an error, the last periodic checkpoint stays."""
        self._monitor.journal.on_error(error)
        if kind is not None and issubclass(kind, Exception):
            self._states.skip_last_checkpoint()
        return termination.reason_for_leaving(kind, error)

    def _leave(self, reason: str, timeout_s: float) -> None:
        assert self._worker is not None, "entered"
        was_training, self._is_training = self._is_training, False
        draining = self._is_draining  # Leaving changes the state.
        if termination.is_requested():
            # Launchers restart a terminated learner, but not one that an operator drained.
            reason, draining = "SIGTERM", False
        elif reason == SCRIPT_ENDED:
            reason = termination.stop_signal() or reason
        self._worker.stop(reason)
        if isinstance(self._worker, Worker) and not self._worker.join_thread(timeout_s):
            _LOG.warning("%s: the background thread did not end in time", self._identity.learner_id)
        if was_training:
            self._monitor.journal.on_leave(
                local_step=self.local_step,
                finished=self.finished,
                draining=draining,
                calls_in_training=self._meter.num_calls,
            )

    async def __aenter__(self) -> Self:
        """Joins like ``__enter__``, but runs the background work in the current event loop."""
        if isinstance(worker := self._make_worker(), Worker):
            self._task = asyncio.get_running_loop().create_task(worker.run())
        try:
            patience = self._exchange.join_progress, self._join_timeout_s
            await join_wait.await_for(self._exchange.synced, *patience)
            self._begin(await join_wait.await_for(self._buffers.fetch(), *patience))
        except TimeoutError:
            error = not_joined(self._exchange, self._join_timeout_s)
            await self.aclose("gave up joining")
            raise error from None
        except BaseException as failure:
            self._monitor.journal.on_error(failure)
            await self.aclose("gave up joining")
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leaves the run. Exceptions propagate."""
        await self.aclose(self._on_exit(kind, error))

    async def aclose(self, reason: str = "done") -> None:
        """Leaves the run and waits for the background task to end."""
        self.close(reason)
        if self._task is not None:
            await self._task

    def _make_worker(self) -> Worker | LocalRun:
        if self._worker is not None:
            raise UsageError(
                Reason.CONFIG_CONFLICT, "a Learner is entered once; create a new one to join again"
            )
        self._stepped_at = time.perf_counter()
        if fault_points.VARIABLE in self._environ:  # Set by `diloco chaos run`.
            fault_points.arm(self._environ)
        with contextlib.ExitStack() as opened:
            opened.enter_context(
                self._monitor.running(self.metrics, insecure=self._is_metrics_public)
            )
            self._worker = self._new_worker()
            self._resources = opened.pop_all()
        return self._worker

    def _new_worker(self) -> Worker | LocalRun:
        frozen = () if self._model is None else self._model.frozen_tensors()
        if (settings := self._local_settings) is not None:
            self._states.restore(RunFacts())
            return LocalRun(self._exchange, self._parameters, settings, self._states.saved, frozen)
        assert self._search is not None, "a learner of a fleet"
        self._buffers.copy_initial()
        self._frozen_check.watch(tensor.name for tensor in frozen)
        names = export_names_of(self._parameters)
        return Worker(
            exchange=self._exchange,
            parameters=self._parameters,
            identity=dataclasses.replace(self._identity, frozen=frozen, export_names=names),
            search=self._search,
            runtime=self._runtime,
            states=self._states,
            buffers=self._buffers,
        )

    def _begin(self, buffers: Fetched) -> None:
        saved = self._states.saved
        self._boundary.begin(saved, self.settings)
        self._buffers.begin(buffers, is_restored=saved is not None and not self.finished)
        self._states.begin(self._monitor.journal, is_finished=self.finished)
        self._load_notes(self._granted().loaders, rank=0)
        if saved is not None:
            saved.published.clear()  # else they outlive the updates that replace them
            self._wake()
        if self.finished:
            _LOG.warning("the run is complete; to train again, start a new run with an empty store")
        self._schedule.follow(self.global_step)
        if self._model is not None and self._uses_grpc:
            self._resources.enter_context(self._model.replacement.watching())
        # The leader hands out leased data, and rightly hands out a lost lease again.
        if self._uses_grpc and self._defaults.check_batches and self.settings.data_mode == "shards":
            self._probe.watch_batches(self.local_step)
        self._hooks.attach(lambda num_tokens: self._step(num_tokens, None, None))
        self._stepped_at = self._meter.joined(entered_at=self._stepped_at)
        self._is_training = True
        self._monitor.journal.on_join(self._exchange)

    def _wake(self) -> None:
        if isinstance(self._worker, Worker):
            self._worker.wake()

    def _running(self) -> Worker | LocalRun:
        if self._worker is None or self._exchange.grant is None:
            raise UsageError(Reason.CONFIG_CONFLICT, "call this only inside 'with learner:'")
        return self._worker

    # -- construction ----------------------------------------------------------------------

    def _read_defaults(
        self,
        environ: Mapping[str, str] | None,
        checkpoints: str | Path | Url | None,
        every_s: float | None,
        resume_from: str | Path | Url | None,
    ) -> None:
        self._uses_grpc = self._local_settings is None
        self._environ = os.environ if environ is None else environ
        places = {"checkpoints": checkpoints, "resume_from": resume_from, "snapshots": None}
        if not self._uses_grpc:  # The variables describe a fleet's storage.
            places = {name: place or "" for name, place in places.items()}
        self._defaults = read_environment(self._environ, checkpoint_every_s=every_s, **places)

    def _identify(
        self, learner_id: str | None, run_id: str | None, labels: Mapping[str, str] | None
    ) -> Identity:
        if learner_id is None:
            learner_id = self._defaults.required("learner_id") if self._uses_grpc else "local"
        if not learner_id:
            raise UsageError(Reason.CONFIG_INVALID, "learner_id is empty; give a stable name")
        return Identity(
            learner_id=learner_id,
            run_id=self._defaults.run_id if run_id is None else run_id,
            labels={"pid": str(os.getpid()), "host": socket.gethostname(), **(labels or {})},
        )

    def _set_up_connections(self, connections: int | None) -> None:
        self._connections = self._defaults.connections if connections is None else connections
        check_connections(self._connections)

    def _set_up_exchange(self, security: Security) -> None:
        name = self._identity.learner_id
        self._exchange = Exchange(name, on_change=self._monitor.on_change)
        self._meter = OverheadMeter()
        self._is_metrics_public = security.insecure or self._defaults.is_page_open
        self.metrics = LearnerCollector(name, self._exchange, self._meter, security)
        self.trace = self._exchange.trace
        self._set_up_supervision()

    def _set_up_supervision(self) -> None:
        def report_stall(message: str) -> None:
            self._exchange.warn(Reason.STALLED, message)
            self._wake()

        self._watchdog = Watchdog(
            self._identity.learner_id,
            self._defaults.step_timeout_s,
            may_idle=lambda: self.finished or self._exchange.is_waiting_for_data,
            on_timeout=report_stall,
        )
        self._exchange.idle_seconds = lambda: self._watchdog.idle_s
        self._termination = termination.Termination(
            drain=lambda: self._exchange.on_event(Event.DRAIN, "drain", "SIGTERM"),
            leave=lambda: self._leave("SIGTERM", _CLOSE_S),
        )

    def _registry_of(
        self,
        inner_state: InnerState | Registry | None,
        stateful: Mapping[str, Stateful] | None,
        weight_copies: WeightCopiesAdapter | None,
    ) -> Registry | None:
        """Returns None if the optimizer is unknown. An island passes the registry of its ranks."""
        inner_state = inner_state or self._hooks.inner_state
        if inner_state is None or isinstance(inner_state, Registry):
            return inner_state
        module = self._parameters.module if isinstance(self._parameters, ModuleParameters) else None
        return Registry(module, inner_state, stateful, self._position, weight_copies)

    def _set_up_states(
        self,
        registry: Registry | None,
        recover: str | None,
        snapshots: SnapshotDirectory | str | Path | Url | None,
        training_state: Callable[[SavedLearner], TrainingState] | None,
    ) -> None:
        defaults = self._defaults
        if snapshots is None and (training_state or (registry and registry.can_save)):
            snapshots = defaults.snapshots
        options = StateOptions(
            recover=recover if recover is not None else defaults.recover if registry else "params",
            checkpoints=defaults.checkpoints,
            checkpoint_every_s=defaults.checkpoint_every_s,
            resume_from=defaults.resume_from,
            snapshots=snapshots,
            training_state=None if training_state is None else lambda: training_state(self),
            join_timeout_s=self._join_timeout_s,
        )
        self._states = StateManager(
            self._identity.learner_id, self._exchange, registry, options, self._boundary.saved_state
        )
        self._has_checkpoints = self._states.has_files

    def _set_up_model(
        self, model: nn.Module | Parameters, frozen_weights: str | None, options: Mapping[str, Any]
    ) -> None:
        self._probe.attach(model, options.get("optimizers", ()))
        if isinstance(model, nn.Module):
            check_single_process(model)
            model = ModuleParameters(without_ddp(model), frozen_weights=frozen_weights, **options)
        name, exchange = self._identity.learner_id, self._exchange
        self._parameters: Parameters = model
        exchange.is_divided = carrier_of(model).is_divided
        self._model = model if isinstance(model, KnowsModel) else None
        self._boundary = Boundary(name, model, exchange)
        self._divergence = DivergenceGuard(name, exchange)

    def _set_up_buffers(self, merged: str | Collection[str] | None) -> None:
        merged = self._defaults.merged_buffers if merged is None else merged
        buffers = buffers_of(self._parameters, merged)
        shared = buffers if self._uses_grpc else None
        self._buffers = BufferSync(self._identity.learner_id, shared, self._exchange)
        self._frozen_check = FrozenCheck(None if shared is None else shared.module, self._exchange)

    def _set_up_search(
        self,
        address: str | Sequence[str],
        security: Security,
        transport: Callable[[], Transport] | None,
        connect: Callable[[str], Transport] | None,
    ) -> None:
        if not self._uses_grpc:
            return
        self._search = search_for(
            address,
            name=self._identity.learner_id,
            run_id=self._identity.run_id,
            security=security,
            transport=transport,
            connect=connect,
            runtime=self._runtime,
            on_move=self._monitor.on_move,
            connections=self._connections,
        )


def _check_has_state(registry: Registry | None, **arguments: object) -> None:
    if not (registry and registry.can_save) and (given := [k for k, x in arguments.items() if x]):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{given[0]} needs an nn.Module and its optimizer; pass the optimizer, or "
            "inner_state=OptimizerState(model, optimizer)",
        )
