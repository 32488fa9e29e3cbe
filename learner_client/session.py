"""A learner's session: it joins a run, ends inner steps, waits for updates and leaves.

It is the ``Learner`` of examples/reference.py with a network in place of the inbox. It installs
nothing in the process.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

import torch

from decoupled_diloco import fault_points
from decoupled_diloco.errors import Reason, conflict, invalid
from decoupled_diloco.recipes import AUTO_RECIPE
from decoupled_diloco.rpc.frozen import FrozenTensor
from decoupled_diloco.values.endings import SCRIPT_ENDED, RunProgress
from learner_client.checkpoint.finder import RunFacts
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.saved_state import saved_state_from
from learner_client.checkpoint.training_state import TrainingState
from learner_client.config.script_digest import script_digest
from learner_client.core.connection import Event, State
from learner_client.core.progress import Reminder
from learner_client.core.reports import Signals
from learner_client.core.token_estimate import TokenEstimate
from learner_client.data.leased_data import LeasedData
from learner_client.model import pretrained
from learner_client.model.module_buffers import buffers_of
from learner_client.model.parameters import KnowsModel, Parameters, module_parameters_in
from learner_client.model.saved_forms import add_tokenizer, export_names_of
from learner_client.monitoring.journal import LearnerJournal
from learner_client.monitoring.metrics import LearnerCollector, serve_metrics
from learner_client.monitoring.overhead import OverheadMeter
from learner_client.monitoring.progress import ProgressLines
from learner_client.monitoring.status import LearnerStatus, not_joined, status_of
from learner_client.options import LearnerOptions
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Grant, View
from learner_client.step.boundary import Boundary, DivergenceGuard
from learner_client.step.rest import Outcome, deliver, rest
from learner_client.sync import join_wait
from learner_client.sync.admission import Identity
from learner_client.sync.buffer_sync import BufferSync, Fetched
from learner_client.sync.carrier import DividedModel, carrier_of
from learner_client.sync.link import LearnerLink, ProcessState
from learner_client.sync.local import LocalExchange, LocalRun
from learner_client.sync.routes import Routes
from learner_client.sync.state_manager import StateManager
from learner_client.sync.worker import Worker
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.runtime import Runtime

_LOG = logging.getLogger("learner_client.learner")
CLOSE_S: Final = 5.0
_LAST_SYNC_SHARE: Final = 0.2
"""Of the time to stop. The rest is for the last checkpoint."""

_PATIENCE_S: Final = 10.0
"""A wait without a timeout ends after a period of this many seconds in which nothing arrived."""
_POLL_S: Final = 0.05


class Session:
    """Connects parameters to a run. A ``Learner`` has one, and an ``Island`` has one on rank 0.

    Args:
        parameters: the weights, of all ranks in an island.
        registry: the state to save, of all ranks in an island. None if the optimizer is unknown.
        meter: the loop's overhead, for metrics.
        process: the process's activity and signals, for heartbeats and the reason for leaving.
        training_state: replaces the state that goes into snapshots.
        tokens_per_step: see `Identity`.

    Attributes:
        states: saves and restores the training state.
        journal: gets the library's errors too, because the launcher reads them there.
        module: the model, or rank 0's part of it; None for other ``Parameters``.
        frozen: the frozen parameters, as they were at the join.

    Raises:
        UsageError: the options are incomplete or in conflict.
    """

    frozen: tuple[FrozenTensor, ...] = ()
    _search: LeaderSearch | None = None
    _worker: Worker | LocalRun | None = None
    _task: asyncio.Task[None] | None = None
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
        tokens_per_step: int,
    ) -> None:
        client = options.client
        address = options.address
        if not options.is_local:
            address = address or client.required("address")
        self._name = name = options.learner_id or client.required("learner_id")
        self._security = security = options.load_security()
        self._options = options
        self._meter = meter
        self._process = process
        self._runtime = options._runtime or Runtime()
        self._clock = self._runtime.step_clock
        self._tokens = TokenEstimate()
        self._progress_lines = ProgressLines()
        # A journal that is given as a path is opened at the join.
        given = options.journal
        self.journal = given if isinstance(given, LearnerJournal) else LearnerJournal(None)
        self._script = script_digest((name, str(address)))
        self._tokens_per_step = tokens_per_step
        self.exchange = exchange = (LocalExchange if options.is_local else Exchange)(
            name,
            on_change=lambda change: self.journal.on_change(change),  # noqa: PLW0108
            is_divided=isinstance(parameters, DividedModel),
        )
        self.data = data = _create_leased_data(exchange)
        self.metrics = LearnerCollector(exchange, meter, security, lambda: data.status.wait_s)

        self.parameters = parameters
        self._carrier = carrier_of(parameters)
        self._model = parameters if isinstance(parameters, KnowsModel) else None
        wrapped = [x for each in module_parameters_in(parameters) for x in each.observers]
        self._observers = wrapped if self._model is None else self._model.observers
        self._divergence = DivergenceGuard(exchange)
        buffers = buffers_of(parameters, options.merged_buffers or ())
        self._buffers = BufferSync(None if options.is_local else buffers, exchange)
        self.module = None if buffers is None else buffers.module
        self.states = StateManager(exchange, registry, options, data, training_state)
        self._boundary = Boundary(self._carrier, exchange, data, self.states)
        if not options.is_local:
            self._search = LeaderSearch(
                address,
                name=name,
                learner_id=name,
                run_id=options.run_id or "",
                security=security,
                connect=options._connect,
                runtime=self._runtime,
                on_move=lambda move: self.journal.on_move(move),  # noqa: PLW0108
                connections=options.connections or 0,
            )

    # -- join --------------------------------------------------------------------------------

    def join(self) -> None:
        """Starts the background thread, and writes the published parameters into the model."""
        connection = self.exchange.connection
        if isinstance(worker := self._open_worker(loop=None), Worker):
            self.exchange.allow_waiting()
            worker.start_thread()
        with self._joining(), contextlib.closing(connection.errands):
            waiting = connection.join_progress, self._options.join_timeout_s, connection.errands
            join_wait.wait_for(connection.synced, *waiting)
            self._begin(join_wait.wait_for(self._buffers.fetch(), *waiting))
        if isinstance(worker, Worker):
            self._progress_lines.start(self._stepped_at)

    async def join_in_loop(self) -> None:
        """Like `join`, but runs the background work in the current event loop."""
        connection = self.exchange.connection
        loop = asyncio.get_running_loop()
        if isinstance(worker := self._open_worker(loop), Worker):
            self._task = loop.create_task(worker.run())
        with self._joining(), contextlib.closing(connection.errands):
            patience = connection.join_progress, self._options.join_timeout_s
            await join_wait.await_for(connection.synced, *patience)
            self._begin(await join_wait.await_for(self._buffers.fetch(), *patience))

    def _open_worker(self, loop: asyncio.AbstractEventLoop | None) -> Worker | LocalRun:
        if self._worker is not None:
            raise conflict("a Learner is entered once; create a new one to join again")
        self.exchange.connection.errands.open(loop)
        self.states.before_join()
        options = self._options
        if isinstance(environ := options._environ, Mapping) and fault_points.VARIABLE in environ:
            fault_points.arm(environ)  # For `diloco chaos run`.
        with contextlib.ExitStack() as opened:
            if isinstance(options.journal, str | Path):
                self.journal = LearnerJournal(Path(options.journal))
                opened.callback(self.journal.close)
            insecure = self._security.insecure or options.client.is_page_open
            opened.enter_context(
                serve_metrics(options.metrics_address, self.metrics, insecure=insecure)
            )
            self._worker = self._new_worker()
            self._monitoring = opened.pop_all()
        return self._worker

    def _new_worker(self) -> Worker | LocalRun:
        self.frozen = frozen = () if self._model is None else self._model.frozen_tensors()
        if (settings := self._options.settings) is not None:
            self.states.restore(RunFacts())
            self.data.begin(settings)
            return LocalRun(self.exchange, self._carrier, settings, self.states.saved, frozen)
        search = self._search
        assert search is not None, "a learner of a fleet"
        export_names = export_names_of(self.parameters)
        self._buffers.copy_initial(add_tokenizer(export_names, self._options.tokenizer))
        arrivals = self.exchange.connection.join_progress
        link = LearnerLink(
            name=self._name,
            options=self._options,
            exchange=self.exchange,
            data=self.data,
            snapshots=self.states.snapshots,
            carrier=self._carrier,
            search=search,
            transport=search.transport,
            routes=Routes(self._name, search.transport, search.dial, arrivals),
            runtime=self._runtime,
        )
        identity = Identity(self._script, self._tokens_per_step, frozen, export_names)
        return Worker(link, identity, self.states, self._buffers, self._process)

    @contextlib.contextmanager
    def _joining(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            error = not_joined(self.exchange, self._options.join_timeout_s)
            self.close("gave up joining")
            raise error from None
        except BaseException as failure:
            self.journal.on_error(failure)
            self.close("gave up joining")
            raise

    def _begin(self, buffers: Fetched) -> None:
        saved = self.states.saved
        self._boundary.begin(saved)
        self._buffers.begin(buffers, is_restored=saved is not None and not self.view.finished)
        self.states.begin(self.journal, is_finished=self.view.finished)
        if saved is not None:
            saved.versions.clear()  # Otherwise these outlive the updates that replace them.
            saved.copies.clear()
            self._wake()
        if self.view.finished:
            _LOG.warning(
                "the run is complete, so this script trains nothing and gets the run's final "
                "model; to train again, start a new run with an empty store"
            )
        # Every learner looks, because the first round may do without any one of them.
        is_open = self.grant.settings.recipe == AUTO_RECIPE and not self.grant.global_step
        if is_open and self._is_pretrained():
            self.exchange.claim_fine_tuning()
        self._stepped_at = self._clock()
        self._is_training = True
        self.journal.on_join(self.exchange)

    def start_observers(self) -> None:
        """Tells the observers of the join. Call it once all ranks have restored their state."""
        # Until the first full sync, all learners may still be loading the run's first weights.
        is_trained = self.view.global_step >= len(self.exchange.core.versions)
        for observer in self._observers:
            observer.on_join(is_trained=is_trained)

    def _is_pretrained(self) -> bool:
        if self.module is not None:
            return pretrained.is_pretrained(self.module)
        vectors = {i: x for i, x in self.exchange.bases.items() if isinstance(x, torch.Tensor)}
        return pretrained.are_pretrained(self.exchange.layout, vectors)

    # -- step --------------------------------------------------------------------------------

    def step(
        self, num_tokens: int, loss: float | None, num_samples: int | None, signals: Signals
    ) -> None:
        """Ends an inner step: counts it, applies updates, copies the due fragments and reports."""
        worker = self._running()
        began = self._clock()
        if num_tokens < 0:
            raise invalid(f"num_tokens is {num_tokens}; at least 0")
        self.exchange.connection.raise_if_failed()
        self.exchange.record_signals(signals)
        self.states.before_step()
        if self._model is not None:
            self._model.check_step(self.exchange.layout)
        for observer in self._observers:
            if observer.on_step():
                self.exchange.void_progress()
        if has_diverged := self._divergence.needs_restore():
            self.exchange.void_progress()
        if isinstance(worker, LocalRun):
            worker.publish_due(num_tokens)

        progress = self.data.trained(num_samples)
        if self._boundary.cross(num_tokens, progress) and isinstance(worker, Worker):
            worker.on_checkpoint_captured()

        if has_diverged:
            self.states.repair()
            self._buffers.repair()
        self._buffers.after_step(num_tokens, is_finished=self.exchange.is_finished)
        self.states.after_step()
        interval = self.grant.settings.sync_interval
        self._tokens.on_step(self.exchange.run_progress, num_tokens, interval)

        now = self._clock()
        report = self.exchange.report(
            num_tokens=num_tokens,
            loss=loss,
            step_s=now - self._stepped_at,
            overhead_s=now - began,
            progress=progress,
        )
        self._stepped_at = now
        self._wake()
        self.journal.on_step(self.exchange, report)
        self._progress_lines.on_step(self.exchange, now)

    # -- wait --------------------------------------------------------------------------------

    def wait_synced(self, timeout_s: float | None, global_step: int) -> bool:
        """Writes updates as they arrive, until the model is current. False after a timeout."""

        def is_synced(is_caught_up: bool) -> bool:
            self.exchange.connection.raise_if_failed()
            if self.view.global_step < global_step:  # The remaining rounds may wait for this rest.
                self.rest_at_budget(_PATIENCE_S if timeout_s is None else timeout_s)
            is_current = not self.exchange.count_not_final() if self.view.finished else is_caught_up
            return is_current and self.view.global_step >= global_step

        return self._catch_up(is_synced, timeout_s)

    def rest(self, *, is_last: bool, offline_s: float | None = None) -> Outcome:
        """Waits at the script's next meeting, or at its last, while its steps are merged."""
        worker = self._running()

        def cross() -> None:
            if self._boundary.cross_at_rest() and isinstance(worker, Worker):
                worker.on_checkpoint_captured()
            self._wake()
            self.states.serve_peer()

        run = self.grant.settings
        # Rounds without new steps would shorten a run whose length is counted in rounds.
        may_deliver = run.data_mode == "leases" and not run.total_global_steps
        if is_last and self.view.draining and may_deliver:
            most_s = _LAST_SYNC_SHARE * self._options.client.stop_timeout_s
            deliver(self.exchange, self.data, cross, most_s)
        offline_s = self._options.join_timeout_s if is_last else offline_s
        outcome = rest(self.exchange, self.data, cross, is_last=is_last, offline_s=offline_s)
        if outcome is Outcome.MET:
            self.journal.write("met", is_last=is_last)  # The launcher reads it.
        return outcome

    def adopt_published(self, timeout_s: float | None) -> None:
        """Writes the published copies and buffers into the model."""
        if isinstance(self._running(), LocalRun):
            return
        count_not_final = self.exchange.count_not_final
        if not self._catch_up(lambda _: not count_not_final(), timeout_s):
            self.warn(
                Reason.NO_PROGRESS,
                "adopt_published() returns without the final update of "
                f"{count_not_final()} of {len(self.exchange.core.versions)} "
                "fragments, so this model is not the run's; `diloco export` writes that one",
            )
        self._boundary.write_published()
        limit_s = _PATIENCE_S if timeout_s is None else timeout_s
        self._buffers.adopt(limit_s if self._task is None else 0.0, is_finished=self.view.finished)

    def rest_at_budget(self, offline_s: float | None = None) -> None:
        """Holds the last sync, if the leader has shown that the run's budget is spent.

        If the learners meet before the run is complete, its last rounds need a further step.
        """
        progress = self.exchange.run_progress
        grant = self.grant
        may_rest = self.exchange.may_wait and grant.has_meetings and grant.settings.rests_at_budget
        if progress.is_spent and may_rest and not progress.is_complete:
            self.rest(is_last=False, offline_s=offline_s)

    def wait_at_budget(self) -> None:
        """Waits while the learner is cut off and the fleet has probably spent its token budget."""
        connection = self.exchange.connection
        may_step = connection.online or connection.is_final or not self.progress.is_spent
        if may_step or self._task is not None:
            return
        _LOG.warning(
            "%s: the run's token budget is probably spent; waiting for the synchronizer",
            self._name,
        )
        while not (connection.online or connection.is_final or connection.failure):
            time.sleep(_POLL_S)

    def _catch_up(self, until: Callable[[bool], bool], timeout_s: float | None) -> bool:
        worker = self._running()
        if not isinstance(worker, Worker) or self._task is not None:
            return self._boundary.catch_up(until, 0.0)  # No other thread could bring an update.
        if timeout_s is not None:
            return self._boundary.catch_up(until, timeout_s)
        reminder = Reminder(time.monotonic)
        while True:  # Without a timeout, it waits while the model is behind and chunks arrive.
            num_chunks = worker.num_chunks
            if self._boundary.catch_up(until, _PATIENCE_S):
                return True
            is_behind = self.exchange.count_not_final() or not self.exchange.is_caught_up
            if worker.num_chunks == num_chunks or not is_behind:
                return False
            if reminder.is_due():
                text = "%s: updates are still arriving; the model is at global step %d"
                _LOG.info(text, self._name, self.exchange.core.global_step)

    # -- leave -------------------------------------------------------------------------------

    def close(self, reason: str, timeout_s: float = CLOSE_S) -> None:
        """Writes the last checkpoint and leaves. Idempotent."""
        if self._worker is None:
            return
        for observer in self._observers:
            observer.on_leave()
        with self._monitoring:
            self._buffers.before_leaving()
            is_stopped = self._process.is_terminated() or self._process.stop_signal()
            has_ended = reason == SCRIPT_ENDED and not is_stopped
            is_end = self._is_training and (
                self.view.finished or (has_ended and self.view.settings.epochs > 0)
            )
            self.states.save_at_stop(self._distrusts_weights, is_end=is_end)
            self.leave(reason, timeout_s)
            self.states.close()

    def _distrusts_weights(self) -> bool:
        return any(x.distrusts_weights(is_finished=self.view.finished) for x in self._observers)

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
            _LOG.warning("%s: the background thread did not end in time", self._name)
        if was_training:
            num_calls = self._meter.num_calls
            self.journal.on_leave(self.view, draining=draining, calls_in_training=num_calls)

    # -- for services ------------------------------------------------------------------------

    def warn(self, reason: Reason, message: str) -> None:
        """Logs a warning and sends it at once. Any thread may call it."""
        self.exchange.connection.warn(reason, message)
        self._wake()

    def drain(self) -> None:
        """Asks the loop to end, because of SIGTERM. Any thread may call it."""
        self.exchange.connection.on_event(Event.DRAIN, "drain", "SIGTERM")

    # -- state -------------------------------------------------------------------------------

    @property
    def grant(self) -> Grant:
        """The leader's response to the newest join. Raises ``CONFIG_CONFLICT`` before the first."""
        return self.exchange.grant

    @property
    def view(self) -> View:
        """The state that a script can ask for."""
        return self.exchange.view._replace(progress=self.progress)

    @property
    def progress(self) -> RunProgress:
        """The run's progress, with an estimate of the tokens since a long missing update."""
        return self._tokens.added_to(self.exchange.run_progress)

    @property
    def status(self) -> LearnerStatus:
        """The state of the connection, and the counters."""
        address = "" if self._search is None else self._search.leadership.current
        return status_of(self.exchange, address, self.states.source)

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """See ``Learner.load_state_dict``."""
        if self._worker is not None:
            raise conflict("load the state before entering: the learner has joined")
        self.states.declare_restored(saved_state_from(state))

    def _wake(self) -> None:
        if isinstance(self._worker, Worker):
            self._worker.wake()

    def _running(self) -> Worker | LocalRun:
        _ = self.grant
        assert self._worker is not None, "joined"
        return self._worker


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
