"""Builds the components of a `Session` from the arguments, and connects them."""

import contextlib
import dataclasses
import os
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from decoupled_diloco import fault_points
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.rpc.frozen import FrozenTensor
from learner_client.checkpoint.finder import RunFacts
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.snapshots import SnapshotExchange
from learner_client.checkpoint.training_state import TrainingState
from learner_client.config.script_digest import script_digest
from learner_client.core.connection import Change
from learner_client.core.leadership import Move
from learner_client.data.leased_data import LeasedData
from learner_client.model.module_buffers import buffers_of
from learner_client.model.observers import WeightObserver
from learner_client.model.parameters import KnowsModel, Parameters, module_parameters_in
from learner_client.model.saved_forms import add_tokenizer, export_names_of
from learner_client.monitoring.journal import LearnerJournal
from learner_client.monitoring.metrics import LearnerCollector, serve_metrics
from learner_client.monitoring.overhead import OverheadMeter
from learner_client.monitoring.progress import ProgressLines
from learner_client.options import LearnerOptions
from learner_client.state.exchange import Exchange
from learner_client.step.boundary import Boundary, DivergenceGuard
from learner_client.sync.buffer_sync import BufferSync
from learner_client.sync.carrier import DividedModel, carrier_of
from learner_client.sync.link import Identity
from learner_client.sync.local import LocalExchange, LocalRun
from learner_client.sync.state_manager import StateManager, StateOptions
from learner_client.sync.worker import Worker
from learner_client.transport.leaders import LeaderSearch


class Monitor:
    """Holds the monitoring arguments of a ``Learner``. See there for their meaning.

    Attributes:
        journal: the journal. One given as a path records nothing until `running` opens it.
        progress: the lines that show a site's progress.
    """

    def __init__(
        self, journal: str | Path | LearnerJournal | None, metrics_address: str | None
    ) -> None:
        self.journal = journal if isinstance(journal, LearnerJournal) else LearnerJournal(None)
        self.progress = ProgressLines()
        self._path = Path(journal) if isinstance(journal, str | Path) else None
        self._metrics_address = metrics_address

    @contextlib.contextmanager
    def running(self, metrics: LearnerCollector, *, insecure: bool) -> Iterator[None]:
        """Keeps the journal open and serves the metrics; raises as ``serve_metrics``."""
        with contextlib.ExitStack() as opened:
            if self._path is not None:
                self.journal = opened.enter_context(contextlib.closing(LearnerJournal(self._path)))
            with serve_metrics(self._metrics_address, metrics, insecure=insecure):
                yield

    def on_change(self, change: Change) -> None:
        """Forwards a state change to the journal that is open now."""
        self.journal.on_change(change)

    def on_move(self, move: Move) -> None:
        """Forwards a switch of synchronizers to the journal that is open now."""
        self.journal.on_move(move)


class ProcessState(NamedTuple):
    """Callbacks that describe this process's activity and signals. Any thread may call them.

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


class Components:
    """The objects that a session drives. See `Session` for the arguments and errors.

    Attributes:
        name: the learner's id.
        exchange: shared with the background thread.
        data: the leased samples.
        boundary: writes updates into the model, and copies fragments out of it.
        divergence: asks for a restore after NaN steps.
        buffers: shares the persistent buffers.
        states: saves and restores the training state.
        monitor: the journal, the metrics endpoint and the progress lines.
        metrics: the Prometheus collector.
        search: finds the leader; None in local mode.
        model: the parameters, if they implement `KnowsModel`; otherwise None.
        observers: the `WeightObserver` objects that watch the model's weights.
        module: see `Session`.
        frozen: see `Session`; empty until `open_worker`.
    """

    search: LeaderSearch | None = None
    observers: Sequence[WeightObserver]
    frozen: tuple[FrozenTensor, ...] = ()

    def __init__(
        self,
        options: LearnerOptions,
        parameters: Parameters | DividedModel,
        registry: Registry | None,
        *,
        meter: OverheadMeter,
        process: ProcessState,
        training_state: Callable[[], TrainingState] | None,
        tokens_per_step: int,
    ) -> None:
        client = options.client
        address = options.address
        if not (options.is_local or options._transport):
            address = address or client.required("address")
        name = options.learner_id or client.required("learner_id")
        security = options.load_security()
        self._options = options
        self.name = name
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
            script=script_digest((name, str(address))),
            tokens_per_step=tokens_per_step,
        )
        self.monitor = Monitor(options.journal, options.metrics_address)
        self.exchange = exchange = (LocalExchange if options.is_local else Exchange)(
            name,
            on_change=self.monitor.on_change,
            is_divided=isinstance(parameters, DividedModel),
            idle_seconds=process.idle_seconds,
            is_paused=process.is_paused,
        )
        self.data = data = _create_leased_data(exchange)
        snapshots = SnapshotExchange()
        self._carrier = carrier_of(parameters)
        self.metrics = LearnerCollector(name, exchange, meter, security, lambda: data.status.wait_s)
        self._is_metrics_public = security.insecure or client.is_page_open

        self._parameters = parameters
        self.model = parameters if isinstance(parameters, KnowsModel) else None
        wrapped = [x for each in module_parameters_in(parameters) for x in each.observers]
        self.observers = wrapped if self.model is None else self.model.observers
        self.boundary = Boundary(name, self._carrier, exchange, data=data, snapshots=snapshots)
        self.divergence = DivergenceGuard(name, exchange)
        buffers = buffers_of(parameters, options.merged_buffers or ())
        shared = None if options.is_local else buffers
        self.buffers = BufferSync(name, shared, exchange)
        self.module = None if buffers is None else buffers.module
        state_options = _state_options(options, registry, training_state)
        self.states = StateManager(
            name,
            exchange,
            registry,
            state_options,
            snapshots=snapshots,
            resume_point=self.boundary.saved_state,
        )

        if not options.is_local:
            self.search = LeaderSearch(
                address,
                name=name,
                learner_id=self._identity.learner_id,
                run_id=self._identity.run_id,
                security=security,
                transport=options._transport,
                connect=options._connect,
                runtime=options._runtime,
                on_move=self.monitor.on_move,
                connections=options.connections or 0,
            )

    def open_worker(self) -> tuple[Worker | LocalRun, contextlib.ExitStack]:
        """Returns the unstarted background work, and a stack that ends the monitoring."""
        environ = self._options._environ
        if isinstance(environ, Mapping) and fault_points.VARIABLE in environ:
            fault_points.arm(environ)  # For `diloco chaos run`.
        with contextlib.ExitStack() as opened:
            opened.enter_context(
                self.monitor.running(self.metrics, insecure=self._is_metrics_public)
            )
            return self._new_worker(), opened.pop_all()

    def _new_worker(self) -> Worker | LocalRun:
        self.frozen = frozen = () if self.model is None else self.model.frozen_tensors()
        if (settings := self._options.settings) is not None:
            self.states.restore(RunFacts())
            self.data.begin(settings)
            return LocalRun(self.exchange, self._carrier, settings, self.states.saved, frozen)
        assert self.search is not None, "a learner of a fleet"
        export_names = export_names_of(self._parameters)
        self.buffers.copy_initial(add_tokenizer(export_names, self._options.tokenizer))
        identity = dataclasses.replace(self._identity, frozen=frozen, export_names=export_names)
        return Worker(
            exchange=self.exchange,
            data=self.data,
            carrier=self._carrier,
            identity=identity,
            search=self.search,
            runtime=self._options._runtime,
            states=self.states,
            buffers=self.buffers,
        )


def _create_leased_data(exchange: Exchange) -> LeasedData:
    connection = exchange.connection
    data = LeasedData(
        is_over=lambda: connection.is_final or exchange.run_progress.is_complete,
        failure=lambda: connection.failure,
        on_wait=connection.on_data_wait,
        warn=connection.warn,
    )
    data.on_hand_out = exchange.trace.handed_out
    data.run_share = lambda: exchange.run_progress.share
    return data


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
