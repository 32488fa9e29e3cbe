"""``Learner``: the public API, round an existing training loop."""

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
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.checkpoint.saved_state import SavedState, saved_state_from
from learner_client.checkpoint.snapshots import PartExchange, SnapshotDirectory
from learner_client.checkpoint.training_state import SavedLearner, TrainingState
from learner_client.config.environment import read_environment
from learner_client.core.connection import Change, State
from learner_client.core.leadership import Move
from learner_client.data.leased_data import LeasedData
from learner_client.model.checks import check_single_process
from learner_client.model.inner_state import InnerState
from learner_client.model.module_buffers import buffers_of
from learner_client.model.parameters import KnowsModel, ModuleParameters, Parameters, without_ddp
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
from learner_client.step.hooks import GlobalSchedule, StepHooks, optimizer_options
from learner_client.sync.buffer_sync import BufferSync
from learner_client.sync.inner_work import InnerWork
from learner_client.sync.link import Identity
from learner_client.sync.local import LocalRun, local_settings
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
    Exiting leaves the fleet, and so does SIGTERM unless the script handles it. ``async with``
    runs many learners in one event loop, and leaves signals to the application.

    ``address``, ``learner_id``, ``run_id``, ``recover``, ``frozen_weights``, ``security``,
    ``metrics_address`` and ``journal`` default to the ``DILOCO_*`` variables.

    Args:
        model: the model, on its device already; or an implementation of ``Parameters``.
        optimizer: its ``step`` is hooked while the learner is entered, instead of calls of
            ``learner.step``; of several, that of the last. Their state is the default inner state.
        tokens_per_step: with ``optimizer``: tokens (or samples) of one optimizer step, over all
            accumulated batches; or a function that tells them after each.
        scheduler: one or several, which the learner steps once per global step.
        mode: ``local`` trains alone, without synchronizer or outer optimizer; nothing is dialled.
        settings: of a local run, such as its ``total_global_steps``.
        address: ``host:port`` of the synchronizer; of all that may lead the run where there are
            several, as a sequence or separated by commas.
        learner_id: stable id; another process that joins under it fences this one.
        run_id: run to join; empty takes whichever is served.
        embedding_names: see ``ModuleParameters``.
        frozen_weights: what happens to parameters without ``requires_grad``. ``shared`` merges
            them like the others, so they may be unfrozen later. ``fixed`` never sends them, and
            refuses a learner whose values differ. ``local`` lets them differ. ``auto`` compares
            them, and shares them unless they are many.
        weight_copies: for an optimizer or loop that keeps copies of the weights where the library
            does not find them: a mapping or function from a parameter to its copy, or to several
            with the master weights first.
        check_updates: raises where the next step undoes the updates that were written.
        inner_state: what the inner optimizer remembers; given to peers that recover.
        recover: what a learner without a saved state begins with beside the parameters:
            ``params`` nothing, ``peer`` the inner state of a peer; ``checkpoint`` is ``peer`` where
            no state was loaded.
        labels: key-value metadata for operators; process id and host are added.
        join_timeout_s: longest wait for the published parameters; None waits without end.
        security: how connections are protected.
        metrics_address: ``host:port`` at which Prometheus scrapes the learner while it is entered.
        journal: file that gets one JSON line per inner step, for reports.
        environ: the variables to take defaults from, instead of ``os.environ``.
        on_change: called with every change of state, in whichever thread it happens.
        on_move: called with every move to another synchronizer, in the background.
        transport: opens another transport than gRPC; replaces ``address``.
        connect: opens another transport than gRPC to one of the addresses.
        runtime: clock, random generator and threading; replaced in deterministic tests.
        snapshots: where its parts of the fleet's snapshots go; without it, it is left out of them.
        training_state: copies everything that the loop depends on (`TrainingState.capture`);
            called within ``step`` where a snapshot is due.

    Attributes:
        metrics: the Prometheus collector, for a registry or for ``serve_metrics``.
        trace: records this learner's timing for the run's tape.

    Raises:
        UsageError: where model or arguments cannot be right.
    """

    _search: LeaderSearch | None = None
    _saved: SavedState | None = None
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
        weight_copies: WeightCopiesAdapter | None = None,
        check_updates: bool = True,
        inner_state: InnerState | None = None,
        recover: str | None = None,
        labels: Mapping[str, str] | None = None,
        join_timeout_s: float | None = 300.0,
        security: Security | None = None,
        metrics_address: str | None = None,
        journal: str | Path | LearnerJournal | None = None,
        environ: Mapping[str, str] | None = None,
        on_change: Callable[[Change], None] | None = None,
        on_move: Callable[[Move], None] | None = None,
        transport: Callable[[], Transport] | None = None,
        connect: Callable[[str], Transport] | None = None,
        runtime: Runtime | None = None,
        snapshots: SnapshotDirectory | None = None,
        training_state: Callable[[SavedLearner], TrainingState] | None = None,
    ) -> None:
        self._local_settings = local_settings(mode, settings)
        self._uses_grpc = self._local_settings is None
        self._environ = os.environ if environ is None else environ
        self._defaults = defaults = read_environment(self._environ)
        if self._uses_grpc and transport is None:
            address = address or defaults.required("address")
        self._identity = self._identify(learner_id, run_id, labels)
        security = security or defaults.security()
        self._is_metrics_public = security.insecure or defaults.is_page_open
        self._monitor = Monitor(
            journal or defaults.journal,
            metrics_address or defaults.metrics_address,
            on_change,
            on_move,
        )
        self._set_up_exchange(security)
        self._join_timeout_s, self._runtime = join_timeout_s, runtime
        self._hooks = StepHooks(model, optimizer, tokens_per_step, weight_copies)
        self._schedule = GlobalSchedule(scheduler)
        self._set_up_state(inner_state, recover, snapshots, training_state)
        options = optimizer_options(inner_state, self._hooks, weight_copies)
        options |= {"embedding_names": embedding_names, "check_updates": check_updates}
        self._set_up_model(model, frozen_weights or defaults.frozen_weights, options)
        if self._uses_grpc:
            self._set_up_search(address, security, transport, connect)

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

    def _set_up_exchange(self, security: Security) -> None:
        name = self._identity.learner_id
        self._exchange = Exchange(name, on_change=self._monitor.on_change)
        self._meter = OverheadMeter()
        self.metrics = LearnerCollector(name, self._exchange, self._meter, security)
        self.trace = self._exchange.trace

    def _set_up_state(
        self,
        inner_state: InnerState | None,
        recover: str | None,
        snapshots: SnapshotDirectory | None,
        training_state: Callable[[SavedLearner], TrainingState] | None,
    ) -> None:
        inner_state = inner_state or self._hooks.inner_state
        if recover is None:
            recover = "params" if inner_state is None else self._defaults.recover
        self._inner = InnerWork(inner_state, recover)
        if (snapshots is None) != (training_state is None):
            raise UsageError(Reason.CONFIG_CONFLICT, "give snapshots and training_state together")
        self._exchange.snapshots = PartExchange(snapshots)
        self._capture = None if training_state is None else (lambda: training_state(self))

    def _set_up_model(
        self, model: nn.Module | Parameters, frozen_weights: str, options: Mapping[str, Any]
    ) -> None:
        if isinstance(model, nn.Module):
            check_single_process(model)
            model = ModuleParameters(without_ddp(model), frozen_weights=frozen_weights, **options)
        name, exchange = self._identity.learner_id, self._exchange
        self._parameters: Parameters = model
        self._model = model if isinstance(model, KnowsModel) else None
        self._buffers = BufferSync(name, buffers_of(model) if self._uses_grpc else None, exchange)
        self._boundary = Boundary(name, model, exchange)
        self._divergence = DivergenceGuard(name, exchange)

    def _set_up_search(
        self,
        address: str | Sequence[str],
        security: Security,
        transport: Callable[[], Transport] | None,
        connect: Callable[[str], Transport] | None,
    ) -> None:
        self._search = search_for(
            address,
            name=self._identity.learner_id,
            run_id=self._identity.run_id,
            security=security,
            transport=transport,
            connect=connect,
            runtime=self._runtime,
            on_move=self._monitor.on_move,
        )

    # -- the loop --------------------------------------------------------------------------

    def step(
        self, *, num_tokens: int, loss: float | None = None, num_samples: int | None = None
    ) -> None:
        """The boundary after one inner step; never waits for the network.

        In this order: counts the step, writes pending updates into the model, copies the fragments
        that are due next (and, where a peer asks for it, the inner state), hands over a report. A
        part of a snapshot that is due is recorded before the first update above its cut.

        Args:
            num_tokens: tokens trained in this step.
            loss: training loss of the step, nats per token.
            num_samples: samples of ``data`` trained in this step; all that were handed out and
                not trained, by default. Needed where a DataLoader fetches ahead.

        Raises:
            DilocoError: ``FENCED`` where another process took over this learner id; ``NON_FINITE``
                where the parameters keep becoming NaN; or a refusal that no waiting heals.
            UsageError: the optimizer is hooked, the model has new trainable parameters, or the
                loop undoes the updates.
        """
        self._hooks.check_unhooked()
        self._step(num_tokens, loss, num_samples)

    def record_loss(self, loss: float | torch.Tensor) -> None:
        """Sets the loss that the next inner step reports, for status, metrics and plots.

        Call it before ``optimizer.step()`` where the optimizer is hooked. Reading a tensor on a
        GPU waits for that GPU, as ``loss.item()`` does.
        """
        self._loss = loss.detach() if isinstance(loss, torch.Tensor) else loss

    def _step(self, num_tokens: int, loss: float | None, num_samples: int | None) -> None:
        worker = self._running()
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
        if self._model is not None and self._exchange.layout is not None:
            self._model.check_step(self._exchange.layout)
        if has_diverged := self._divergence.needs_restore():
            self._exchange.void_progress()
        if isinstance(worker, LocalRun):
            worker.publish_due()
        progress = self._exchange.data.trained(num_samples)
        if self._boundary.cross(num_tokens, progress, self._capture) and isinstance(worker, Worker):
            worker.part_captured()
        if has_diverged:
            self._inner.repair()
            self._buffers.repair()
        self._inner.serve(self._exchange.core)
        self._buffers.after_step(is_finished=self.finished)
        self._schedule.follow(self.global_step)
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

    def wait_synced(self, timeout_s: float = _ADOPT_S, *, global_step: int = 0) -> bool:
        """Waits until the learner is online and has caught up; writes what came into the model.

        Between two steps, as before an evaluation. Fragments without an update keep their local
        progress, unlike with ``adopt_published``. A learner that waits contributes nothing.

        Args:
            timeout_s: longest wait; there is none within ``async with``, or in a local run.
            global_step: waits for this global step, too.

        Returns:
            False where the time ran out.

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
        is_done = self._boundary.catch_up(until, timeout_s if has_thread else 0.0)
        self._schedule.follow(self.global_step)
        return is_done

    # -- where the learner stands ------------------------------------------------------------

    @property
    def finished(self) -> bool:
        """True once the run is complete."""
        if self._exchange.connection.state is State.FINISHED:
            return True
        total = self.settings.total_global_steps
        return total > 0 and self.global_step >= total

    @property
    def draining(self) -> bool:
        """True once this learner was asked to finish its step and leave."""
        return self._exchange.connection.state is State.DRAINING

    @property
    def global_step(self) -> int:
        """Global step of the newest update applied; learning-rate schedules follow it."""
        self._granted()
        return self._exchange.core.global_step

    @property
    def global_version(self) -> Version:
        """Term, global step and digest of the newest update applied.

        A global step may come twice, as after going back to a snapshot; a version never does.
        ``status.versions`` has that of every fragment.
        """
        self._granted()
        versions = self._exchange.core.versions.values()
        return max(versions, key=lambda v: (v.term, v.global_step, v.digest))

    @property
    def local_step(self) -> int:
        """Inner steps over all lives of this learner id: where its data goes on."""
        self._granted()
        return self._exchange.core.local_step

    @property
    def shard(self) -> int:
        """Data shard of this learner id; below ``settings.num_learners`` where shards are fixed."""
        return self._granted().shard

    @property
    def data(self) -> LeasedData:
        """Which samples to train on, where the run leases its data."""
        self._granted()
        return self._exchange.data

    @property
    def settings(self) -> RunSettings:
        """Settings of the run, as served."""
        return self._granted().settings

    @property
    def incarnation(self) -> Incarnation:
        """This life of the learner."""
        return self._granted().incarnation

    @property
    def overhead(self) -> Overhead:
        """Time inside ``step``."""
        return self._meter.read()

    @property
    def status(self) -> LearnerStatus:
        """How the learner stands."""
        address = "" if self._search is None else self._search.leadership.current
        return status_of(self._exchange, address)

    def _granted(self) -> Grant:
        if self._exchange.grant is None:
            raise UsageError(Reason.CONFIG_CONFLICT, "the learner has not joined; enter it first")
        return self._exchange.grant

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Counters, versions and published copies, to be saved with model and optimizer.

        Between two steps only. A flat dict of tensors on the CPU, fit for safetensors.
        """
        self._granted()
        return self._boundary.saved_state().to_dict()

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Goes on from a saved state; before entering, with the model restored to the same moment.

        Fragments whose published copy is still the newest keep their local progress; the others
        are overwritten, as by any update.

        Raises:
            UsageError: ``CONFIG_INVALID`` where it is no saved state, ``CONFIG_CONFLICT`` where
                the learner has joined already.
        """
        if self._worker is not None:
            raise UsageError(
                Reason.CONFIG_CONFLICT, "load the state before entering: the learner has joined"
            )
        self._saved = saved_state_from(state)
        self._inner.is_restored = True

    def adopt_published(self, timeout_s: float = _ADOPT_S) -> int:
        """Overwrites the model with the published copy: what all learners share, and what to save.

        Between two steps or, usually, after the loop; local progress since the last updates is
        given up. Where the run is complete, its last updates are waited for, and the model also
        takes the run's final buffers.

        Args:
            timeout_s: longest wait for updates that are on their way; without it (or within a
                running event loop) the copy is the newest that is here.

        Returns:
            Global step of the newest update in the model.
        """
        if isinstance(worker := self._running(), LocalRun):
            worker.publish_all()
        total = self.settings.total_global_steps
        self._catch_up(lambda _: not self.finished or self.global_step >= total, timeout_s)
        self._boundary.write_published()
        if self.finished:
            self._buffers.adopt_final(timeout_s if self._task is None else 0.0)
        return self.global_step

    # -- entering and leaving --------------------------------------------------------------

    def __enter__(self) -> Self:
        """Joins, waits for the published parameters and writes them into the model."""
        if isinstance(worker := self._make_worker(), Worker):
            worker.start_thread()
            termination.register(self._leave_on_sigterm)
            self._resources.callback(termination.unregister, self._leave_on_sigterm)
        try:
            self._exchange.synced.result(self._join_timeout_s)
            self._begin(self._buffers.fetch().result(self._join_timeout_s))
        except TimeoutError:
            error = not_joined(self._exchange, self._join_timeout_s)
            self.close("gave up joining")
            raise error from None
        except BaseException:
            self.close("gave up joining")
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Says goodbye; exceptions propagate."""
        self.close("done" if kind is None else f"the training loop raised {kind.__name__}")

    def close(self, reason: str = "done", timeout_s: float = _CLOSE_S) -> None:
        """Leaves the fleet and ends the background thread, within ``timeout_s``. Idempotent."""
        if self._worker is None:
            return
        with self._resources:
            self._hooks.remove()
            self._buffers.before_leaving()
            self._leave(reason, timeout_s)

    def _leave_on_sigterm(self) -> None:
        self._leave("SIGTERM", _CLOSE_S)

    def _leave(self, reason: str, timeout_s: float) -> None:
        assert self._worker is not None, "entered"
        was_training, self._is_training = self._is_training, False
        draining = self.draining  # Leaving changes the state.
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
        """As ``with``, within the running event loop."""
        if isinstance(worker := self._make_worker(), Worker):
            self._task = asyncio.get_running_loop().create_task(worker.run())
        try:
            async with asyncio.timeout(self._join_timeout_s):
                await asyncio.wrap_future(self._exchange.synced)
                buffers = await asyncio.wrap_future(self._buffers.fetch())
            self._begin(buffers)
        except TimeoutError:
            error = not_joined(self._exchange, self._join_timeout_s)
            await self.aclose("gave up joining")
            raise error from None
        except BaseException:
            await self.aclose("gave up joining")
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Says goodbye; exceptions propagate."""
        await self.aclose("done" if kind is None else f"the training loop raised {kind.__name__}")

    async def aclose(self, reason: str = "done") -> None:
        """Says goodbye and ends the background work."""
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
            return LocalRun(self._exchange, self._parameters, settings, self._saved, frozen)
        assert self._search is not None, "a learner of a fleet"
        self._buffers.copy_initial()
        return Worker(
            exchange=self._exchange,
            parameters=self._parameters,
            identity=dataclasses.replace(self._identity, frozen=frozen),
            search=self._search,
            runtime=self._runtime,
            saved=self._saved,
            inner=self._inner,
            buffers=self._buffers,
        )

    def _begin(self, buffers: dict[str, torch.Tensor]) -> None:
        self._boundary.begin(self._saved, self.settings)
        # A restored learner's own buffers match its local progress, which it keeps.
        self._buffers.begin(buffers if self._saved is None or self.finished else {})
        if self._saved is not None:
            self._wake()
        if self.finished:
            _LOG.warning("the run is complete: nothing is trained; a new one needs an empty store")
        self._schedule.follow(self.global_step)
        self._hooks.attach(lambda num_tokens: self._step(num_tokens, None, None))
        self._stepped_at = self._meter.joined(entered_at=self._stepped_at)
        self._is_training = True
        self._monitor.journal.on_join(self._exchange)

    def _wake(self) -> None:
        if isinstance(self._worker, Worker):
            self._worker.wake()

    def _running(self) -> Worker | LocalRun:
        if self._worker is None or self._exchange.grant is None:
            raise UsageError(Reason.CONFIG_CONFLICT, "step is called inside 'with learner:' only")
        return self._worker
