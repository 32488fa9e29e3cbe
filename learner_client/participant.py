"""``Participant``: the training loop's interface to a run, shared by ``Learner`` and ``Island``."""

import contextlib
import copy
import hashlib
import logging
import math
import multiprocessing
import os
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Final, Self

import torch
from torch.optim import LBFGS

from decoupled_diloco import kernels
from decoupled_diloco.errors import DilocoError, Reason, conflict, invalid
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import SCRIPT_ENDED, RunProgress
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.training_state import TrainingState
from learner_client.config.automatic import describe
from learner_client.core.retry import is_own_failure
from learner_client.data.cursor import Cursor
from learner_client.data.dividing import Fleet
from learner_client.data.loaded import JoinResult
from learner_client.data.position import DataPosition
from learner_client.data.record import EncodedPosition, combine_ranks
from learner_client.model.checks import check_not_capturing
from learner_client.model.derived import replacing_weights
from learner_client.model.parameters import ModuleParameters, Parameters, module_parameters_in
from learner_client.model.transfers import Transfers
from learner_client.model.weight_copies import CloseState
from learner_client.monitoring.overhead import Overhead, OverheadMeter
from learner_client.monitoring.status import LearnerStatus
from learner_client.options import LearnerOptions
from learner_client.services import termination
from learner_client.services.batches import Batches, ScriptBatches
from learner_client.services.ending import Ending
from learner_client.services.fingerprints import SameBatches
from learner_client.services.frozen_changes import FrozenChanges
from learner_client.services.hooks import StepHooks
from learner_client.services.own_schedule import OwnSchedule
from learner_client.services.passes import Call, OneProcess, Passes
from learner_client.services.replaced_weights import ReplacedWeights
from learner_client.services.schedule import GlobalSchedule
from learner_client.services.script import LoopProbe, Script
from learner_client.services.trainer_record import TrainerRecord
from learner_client.services.undone_updates import UndoneUpdates
from learner_client.services.watchdog import Watchdog
from learner_client.session import CLOSE_S, Session
from learner_client.state.grants import View
from learner_client.step.readings import StepReadings
from learner_client.step.rest import Outcome
from learner_client.sync.carrier import DividedModel
from learner_client.sync.link import ProcessState

_LOG: Final = logging.getLogger("learner_client")
_ALONE_LINE: Final = "diloco: training alone, without a fleet; `diloco run -- COMMAND` starts one"
_NOTHING_LEFT_LINE: Final = (
    "diloco: this script has trained nothing, because the run has already made the passes over its "
    "data; to train more, raise its epochs or start a new run"
)
_COMPLETE_LINE: Final = (
    "batches() gives nothing in a complete run. With a budget, its first loop goes on to the run's "
    "end, so leave the budget out for a loop of epochs. To evaluate, read the loader itself"
)


Step = tuple[int, float | None, int | None]
"""The tokens, the loss and the leased samples of an inner step."""


class Participant(ABC):
    """The members that ``Learner`` and ``Island`` share. In an island, every rank has one.

    It combines the session and the services. Only rank 0 has a `Session`, and a
    subclass defines how calls reach it. Every process has its own services.
    """

    _session: Session | None = None
    _own: ModuleParameters | None = None
    """This rank's weights, unless the script hides them in ``Parameters`` of its own."""
    _data_parallel = (0, 1)
    """This rank's index among the different batches of a step, and their number."""
    _weights: ReplacedWeights | None = None
    _loss: float | torch.Tensor | None = None
    _num_samples: int | None = None
    _entering_thread = 0
    _stepped_at = 0.0
    _has_checkpoints = _restores_itself = _has_adopted = False
    _has_batches = _has_read_progress = False
    _have_all_ranks_batches = True
    """False in an island where some ranks do not call ``batches``, and so never see it end."""
    _stepping_thread: int | None = None
    """The thread of the last step; None before it, and once the model is the final one."""

    def __init__(
        self,
        options: LearnerOptions,
        hooks: StepHooks,
        schedule: GlobalSchedule,
        *,
        model: object,
        rank: int = 0,
    ) -> None:
        kernels.load()  # before the join, so that no step or round waits for the compiler
        self._options = options
        self._hooks = hooks
        self._schedule = schedule
        if isinstance(options.stateful, Mapping):
            schedule.watch(options.stateful.values())
        self._rank = rank
        self._position = DataPosition(lambda reason, text: self._script.warn(reason, text))  # noqa: PLW0108
        self._probe = LoopProbe(self._position, hooks.optimizers)
        self._meter = OverheadMeter()
        self._readings = StepReadings()
        self._transfers = Transfers()  # `_attach_to` replaces this with a module's transfers.
        self._own_module = model.module if isinstance(model, ModuleParameters) else model
        # A hanging rank blocks rank 0, so only rank 0 has a timeout. The others only log stacks.
        self._watchdog = Watchdog(
            f"rank {rank}" if rank else str(options.learner_id),
            0.0 if rank else options.client.step_timeout_s,
            may_idle=lambda: (
                self.finished or (not rank and self._root.exchange.connection.is_waiting_for_data)
            ),
            warn=lambda reason, message: self._script.warn(reason, message),  # noqa: PLW0108
        )
        self._termination = termination.Termination()
        self._termination.exits = options.exit_on_sigterm is None or options.exit_on_sigterm
        self._supervision = contextlib.ExitStack()
        self._script = Script(
            options=options,
            rank=rank,
            model=model,
            position=self._position,
            probe=self._probe,
            watchdog=self._watchdog,
        )
        self._same_batches = SameBatches(self._script)
        self._frozen_changes = FrozenChanges(self._script)
        self._own_schedule = OwnSchedule(
            self._script, hooks.optimizers, lambda: self._step_and_progress[1], lambda: self._passes
        )
        self._ending = Ending(options)
        self._passes = self._create_passes(OneProcess(lambda: self._root.data))
        self.trainer_record = TrainerRecord(
            self._script, lambda: self._view, self._call, self._ending
        )

    def _create_passes(self, fleet: Fleet) -> Passes:
        def follow_run() -> None:
            self._call("batches", lambda _: None)
            self._check_schedule()
            self._follow_run()

        def meet() -> Outcome | None:
            outcome = self._meet()
            self._own_schedule.num_calls += outcome is not Outcome.LEASED
            return outcome

        return Passes(self._script, fleet, meet=meet, adopt=self._adopt_met, follow_run=follow_run)

    def _check_schedule(self) -> None:
        """Raises ``CONFIG_CONFLICT`` if the rate follows a progress that this call spoils."""
        is_computed = self._has_read_progress and self._own_schedule.is_rate_computed
        if not (self._schedule.num_steps or is_computed):
            return
        if self._own_schedule.num_calls:
            cause = "has ended with the first call of batches(); call it once, with epochs=N"
        elif not self._view.progress.has_end:
            cause = "has no end, because the loader has no length; give the run --total-tokens"
        else:
            return
        raise conflict(
            f"the learning rate follows the run's progress, which {cause}, or let the loop step a "
            "scheduler that the learner is not given"
        )

    def _attach_to(
        self, own: Parameters, checked: ModuleParameters | None, registry: Registry | None
    ) -> None:
        """Connects the services to this rank's weights, and the update checks to ``checked``."""
        if isinstance(own, ModuleParameters):
            self._own = own
            self._transfers = own.transfers
        if "weight_copies" in self._options.behaviors:
            # This lets updates and checkpoints reach state under unknown keys.
            for parameters in module_parameters_in(own):
                parameters.copies.finder = CloseState(parameters.copies.layers, self._script.warn)
                if registry is not None:
                    registry.copies.finder = CloseState(registry.copies.layers)
        # In an island, rank 0 checks how its own part moves.
        if checked is None or self._rank or self._options.is_local:
            return
        # An L-BFGS step is a whole minimization, which may well return to the previous point.
        has_lbfgs = any(isinstance(each, LBFGS) for each in checked.optimizers)
        behaviors = () if has_lbfgs else self._options.behaviors
        self._weights = ReplacedWeights(
            checked, self._script.warn, protects="stale_weights" in behaviors
        )
        checked.observers.append(self._weights)
        if "undone_updates" in behaviors:
            checked.observers.append(UndoneUpdates(checked))

    def _open_session(
        self,
        parameters: Parameters | DividedModel,
        registry: Registry | None,
        training_state: Callable[[], TrainingState] | None = None,
    ) -> bool:
        """Creates the session of rank 0. Returns whether it has checkpoints."""
        _, num_batches = self._data_parallel
        process = ProcessState(
            idle_seconds=lambda: self._watchdog.idle_s,
            is_paused=lambda: self._watchdog.is_excused,
            is_terminated=termination.is_requested,
            stop_signal=termination.stop_signal,
        )
        self._session = self._script.session = session = Session(
            self._options,
            parameters,
            registry,
            meter=self._meter,
            process=process,
            training_state=training_state,
            tokens_per_step=self._hooks.declared_tokens * num_batches,
        )
        self._termination.drain = session.drain
        self._termination.leave = lambda: session.leave("SIGTERM")
        return session.states.has_files

    @property
    def _root(self) -> Session:
        assert self._session is not None, "on rank 0"
        return self._session

    @property
    @abstractmethod
    def _view(self) -> View:
        """The session's state. Raises ``CONFIG_CONFLICT`` before the join."""

    @property
    def _step_and_progress(self) -> tuple[int, RunProgress]:
        """The local step and the run's progress: the part of `_view` that every step reads."""
        view = self._view
        return view.local_step, view.progress

    @abstractmethod
    def _call[T](self, name: str, work: Callable[[Session], T]) -> T:
        """Runs ``work`` on the session, and returns its result, a JSON value, on every rank."""

    @abstractmethod
    def _send_step(self, step: Step) -> bool:
        """Passes every rank's step to `_step_session`. Returns whether the job got SIGTERM."""

    # -- training loop ---------------------------------------------------------------------

    def step(
        self,
        *,
        num_tokens: int | torch.Tensor,
        loss: float | torch.Tensor | None = None,
        num_samples: int | None = None,
    ) -> None:
        """Ends an inner step. Call it after ``optimizer.step()``. It does not wait for rounds.

        It counts the step, writes pending updates into the model, copies the fragments that are due
        next and queues a report. It also copies the inner state if a peer has requested it, and the
        training state if a snapshot or checkpoint is due. Only the step that finds the run's budget
        spent waits, until the learner's work is in every fragment.

        On a GPU, it waits for the end of the previous step, but not of this one. If the loss and
        the tokens are on the GPU, pass them as tensors: the next step then reads and reports them.

        Args:
            num_tokens: tokens trained in this step. In an island, the tokens of this rank's batch.
                If several ranks share a batch, the highest of their numbers counts.
            loss: training loss of this step, in nats per token. An island reports the mean of its
                batches, weighted by their tokens.
            num_samples: leased samples trained in this step. The default is the count of
                ``record_samples``, or else all that the loop has received since the last step.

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
        except DilocoError as error:  # A trainer's callback may never call __exit__.
            if self._session is not None:
                self._session.journal.on_error(error)
            raise

    def record_loss(self, loss: float | torch.Tensor) -> None:
        """Sets the loss that the next inner step reports, for status, metrics and plots.

        If the optimizer is hooked, call this before ``optimizer.step()``. A tensor on a GPU is read
        and reported one step later, so that the GPU does not idle.
        """
        # The script may overwrite the tensor before the step, as the replay of a CUDA graph does.
        self._loss = loss.detach().clone() if isinstance(loss, torch.Tensor) else copy.copy(loss)
        self._watchdog.on_iteration()

    def record_held_out_loss(self, loss: float | torch.Tensor) -> None:
        """Adds a held-out loss of the script's own model to its journal, for `diloco compare`.

        This gives a held-out curve to a script that trains alone, or under `diloco run`. The hub
        does not get it; an `Evaluator` measures the shared model there. Only the value of rank 0
        counts. Call it inside the ``with`` block.
        """
        if (session := self._session) is not None:
            session.journal.write("evaluation", global_step=self.global_step, loss=float(loss))

    def record_learning_rate(self, rate: float) -> None:
        """Sets the learning rate that inner steps report from now on, for warnings and plots.

        Without it, they report the rate of the optimizer, if the learner knows one.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the rate is negative or not finite.
        """
        self._probe.recorded_rate = _check_amount("the learning rate", float(rate))

    def record_samples(self, num_samples: int) -> None:
        """Adds to the leased samples that the next inner step counts as trained.

        Only a loop that reads ahead of its ``DataLoader`` needs it, as with a prefetching thread or
        Accelerate's loader. Call it for each batch, before the step, on all ranks or on none.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the number is negative.
        """
        if num_samples < 0:
            raise invalid(f"num_samples is {num_samples}; at least 0")
        self._num_samples = (self._num_samples or 0) + int(num_samples)

    def record_epochs(self, epochs: float) -> None:
        """Sets the number of epochs trained on the data shard, such as 0.5, for ``SHARDS_UNEVEN``.

        Without it, inner steps report the epochs of the loader in ``batches``, if there is one.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the number is negative or not finite.
        """
        self._probe.recorded_epochs = _check_amount("epochs", float(epochs))

    def _step(
        self,
        num_tokens: int | torch.Tensor,
        loss: float | torch.Tensor | None,
        num_samples: int | None,
    ) -> None:
        check_not_capturing()
        local_step, _ = self._step_and_progress  # It raises before the join.
        if self._passes.is_step_void:
            self._passes.has_untrained_stand_in = False
            self._loss = self._num_samples = None
            self._adopt_met()
            return
        self._transfers.begin_boundary()  # The device is training, so this wait is no overhead.
        pause_s = self._options.client.pause_after(time.perf_counter() - self._stepped_at)
        if pause_s > 0:
            time.sleep(pause_s)
        began = time.perf_counter()
        recorded = self._loss if loss is None else loss
        self._loss = None
        step = (
            *self._readings.read(num_tokens, recorded),
            self._num_samples if num_samples is None else int(num_samples),
        )
        self._num_samples = None
        self._watchdog.on_step()
        self._ending.on_changed()
        self._stepping_thread = threading.get_ident()
        self._frozen_changes.before_step()
        self._passes.before_step()
        self._same_batches.before_step(self._passes.has_leased_data)
        self._own_schedule.on_step()
        self._position.on_step(local_step + 1)
        is_terminated = self._send_step(step)
        rest_s = self._rest_at_budget()
        self._follow_run()
        if self._weights is not None and self.finished:
            self._weights.follow_all()
        self._transfers.end_boundary()
        now = time.perf_counter()
        self._meter.add(inside_s=now - began - rest_s, loop_s=now - self._stepped_at)
        self._stepped_at = now
        if is_terminated:
            self._termination.end_loop()
        self._same_batches.after_step()

    def _rest_at_budget(self) -> float:
        """Holds the last sync if the run's budget is spent, and returns its seconds."""
        _, progress = self._step_and_progress
        if not progress.is_spent or progress.is_complete or not self.settings.rests_at_budget:
            return 0.0
        began = time.perf_counter()
        with self.paused(), replacing_weights(self._own_module):
            self._call("meet", lambda session: session.rest_at_budget())
        return time.perf_counter() - began

    def _follow_run(self) -> None:
        """Moves the schedulers to the run's progress, and records that progress for a replay."""
        _, whole = self._step_and_progress
        self._schedule.restart_if_own(whole)
        progress = self._schedule.part_of(whole)
        if self._schedule.has_schedulers:
            self._schedule.follow(self._schedule.step_at(progress))
        if self._session is not None and progress.total_tokens:
            self._session.exchange.trace.progressed(progress.share)
        elif self._session is not None:
            self._session.exchange.trace.progressed(whole.share if whole.paced_step else 0.0)

    def _step_session(self, step: Step, notes: Sequence[EncodedPosition]) -> None:
        session = self._root
        if self._position.has_new_data:
            session.exchange.claim_fine_tuning()
        loaders = combine_ranks(session.exchange.core.local_step + 1, notes)
        session.step(*step, self._probe.signals(loaders))

    def batches[T](
        self,
        loader: Iterable[T],
        *,
        epochs: float | None = None,
        start: int | None = None,
        shuffle_seed: int | None = None,
    ) -> ScriptBatches[T]:
        """Yields this site's part of a loader's batches, until the run or its passes end.

        Sites that hold the same data divide it, and take over what a lost site has left. A site
        with other data reads all of its own. A restart continues with the untrained samples.

        In a run with a budget, it repeats the data until ``finished`` or ``draining``. Otherwise it
        ends after its passes, waits for the other sites, and leaves the run's model in ``model``.
        If nothing is left for this site, it yields one batch anyway, whose training is undone.
        The result can replace the loader: each further loop over it is like a further call.

        Args:
            loader: any iterable. An iterator gives only one epoch. Its parts get ``set_epoch``. In
                an island, all ranks must read their loaders together.
            epochs: the passes of the whole fleet over the data, if the run has no budget. The
                default is the setting ``epochs``, which launchers set to 1.
            start: the number of batches to skip, counted over all epochs. The loader is then not
                divided. In a branch, 0 discards only the parent's position.
            shuffle_seed: with the epoch, it determines the order of PyTorch's random samplers,
                instead of their own or the global generator.

        Raises:
            UsageError: ``CONFIG_INVALID`` for an empty loader or a negative ``start``,
                ``CONFIG_CONFLICT`` if the loader's workers cannot be forked safely.
            SystemExit: a further loop begins after SIGTERM, and the script ignores ``draining``.
        """

        def open_call() -> Call[T]:
            call = self._passes.open(
                loader, self.settings, epochs=epochs, start=start, shuffle_seed=shuffle_seed
            )
            self._has_batches = call.needs_batch = True
            return call

        return ScriptBatches(open_call(), open_call, self._may_go_on, self._on_batch)

    def _meet(self, *, is_last: bool = False) -> Outcome | None:
        """Rests until this learner's steps are merged, and the other sites have got as far."""
        # A thread that prefetches from ``batches`` leaves that to the end of the block.
        if self._options.is_local or threading.get_ident() != self._entering_thread:
            return None
        with self.paused(), replacing_weights(self._own_module):
            outcome = Outcome(self._call("meet", lambda session: session.rest(is_last=is_last)))
        if outcome is Outcome.MET or self._view.finished:
            self._adopt_met()
        return outcome

    def _adopt_met(self) -> None:
        """Writes the model that all sites have after a meeting."""
        self.adopt_published()
        if self._weights is not None:
            self._weights.follow_all()

    def _meet_at_end(self, reason: str) -> None:
        """Holds the last sync, if the learner is drained, or the run ends with its script."""
        has_ended = reason == SCRIPT_ENDED and sys.exc_info()[0] is None
        if not (has_ended and self._entering_thread):
            return
        weights = self._weights
        view = self._view
        is_put_off = view.progress.paced_step and not view.finished
        is_due = self.settings.epochs or self._passes.has_length or view.draining or is_put_off
        # Weights that the script has changed since, such as its best ones, are left alone.
        if is_due and not self._call("close", lambda _: weights and weights.have_changed()):
            has_met = self._meet(is_last=True) is not Outcome.STOPPED
            self._passes.is_complete = has_met and not is_put_off
        if self._meter.num_steps or self._view.draining:
            return
        # A script that has not asked to train, and leaves a run that goes on, delivers no model.
        if self._view.finished or self._own_schedule.num_calls or self._passes.has_length:
            self._call("close", _refuse_new_script)
        if self._own_schedule.num_calls and not (self._view.finished or self._rank):
            _LOG.warning(_NOTHING_LEFT_LINE)

    def _on_batch(self, batch: object) -> None:
        self._watchdog.on_iteration()
        self._same_batches.on_batch(batch)

    def resume_loader[T](
        self,
        loader: Iterable[T],
        *,
        batches_per_step: int = 1,
        start: int | None = None,
        set_epoch: Callable[[int], object] | None = None,
    ) -> Batches[T]:
        """Like ``batches``, for a trainer that has its own epochs and decides when to stop.

        It positions the loader at once, even if the script has restored itself. The result has that
        ``place``, yields one epoch per ``rest_of_epoch``, and does not stop when the run ends.

        Args:
            loader: the trainer's loader.
            batches_per_step: the batches to skip for each earlier step that has left no record.
            start: as in ``batches``.
            set_epoch: called before each epoch, in place of the loader's and samplers' own methods.

        Raises:
            UsageError: as ``batches``, and ``CONFIG_INVALID`` if ``batches_per_step`` is below 1.
        """
        _ = self._view
        if batches_per_step < 1:
            raise invalid(f"batches_per_step is {batches_per_step}; at least 1")
        reader = self._position.add_reader(loader, start, None, batches_per_step)
        if set_epoch is not None:
            reader.epochs.set_epoch = set_epoch
        self._check_cursor(reader)
        with self.paused():
            reader.begin()
        return Batches(reader)

    def _may_go_on[T](self, cursor: Cursor[T]) -> bool:
        """Whether ``batches`` yields another batch. The first call also positions the cursor."""
        if not cursor.has_begun:
            self._check_cursor(cursor)
        self.trainer_record.wait_at_budget()
        view = self._view
        if view.finished and self._have_all_ranks_batches:
            self._adopt_final()
        if view.finished and not cursor.has_begun and self._meter.num_steps:
            _LOG.warning(_COMPLETE_LINE)
        if view.draining and not view.finished:
            # The first loop may end quietly. A later, empty one would look like a trained epoch.
            if not cursor.has_begun or cursor.ended_at == view.local_step:
                self._termination.exit_unless_noticed()
            cursor.ended_at = view.local_step
        is_new = not cursor.has_begun
        cursor.has_begun = True
        if view.finished or view.draining:
            return False
        if is_new:
            with self.paused():  # A stream may take long to reach its place.
                cursor.begin()
        return True

    def _check_cursor[T](self, cursor: Cursor[T]) -> None:
        if not self._options.is_local:
            _check_workers(cursor.loader)
        cursor.check()

    def seed(self, base: int = 0) -> int:
        """Returns a seed for the generators that draw this process's data, from 0 to 2**32 - 1.

        It depends on the shard, the data-parallel rank and the position in the run. Learners
        therefore draw different batches, and a restarted one draws new ones. Call it after
        entering.

        Args:
            base: the experiment's own seed. Each value gives other seeds.
        """
        self._passes.is_seeded = True
        # With data leases, a new id of a branch begins at local step 0 again.
        text = f"{base} {self.shard} {self._share[0]} {self.local_step} {self.global_step}"
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4])

    def paused(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the step timeout does not run, such as for a long upload."""
        return self._watchdog.paused()

    def wait_synced(self, timeout_s: float | None = None, *, global_step: int = 0) -> bool:
        """Waits until the learner is online and up to date, and writes updates into the model.

        Call it between steps, for example before an evaluation. Unlike ``adopt_published``, it
        keeps the local progress of fragments that have no update. The learner contributes nothing
        while it waits.

        Args:
            timeout_s: seconds to wait. By default it is 10, and more while missed updates keep
                arriving. The call never waits under ``async with`` or in local mode.
            global_step: also wait until this global step is reached.

        Returns:
            False if the wait timed out.

        Raises:
            DilocoError: as ``step``.
        """
        with self.paused(), replacing_weights(self._own_module):
            is_synced = self._call("wait_synced", lambda x: x.wait_synced(timeout_s, global_step))
        self._follow_run()
        return is_synced

    def adopt_published(self, timeout_s: float | None = None) -> int:
        """Overwrites the model with the published parameters, which all learners share.

        Call it between steps, for example to evaluate the shared model. It discards local progress
        since the last updates. It also writes the merged buffers, and sets the optimizer's
        evaluation weights. If the run is complete, it waits for the final updates and buffers. The
        end of ``batches`` or of the block then calls it, unless the script has changed the weights.

        Args:
            timeout_s: seconds to wait for updates in flight. By default it waits as long as they
                keep arriving. After a timeout, and under ``async with``, it uses the newest
                parameters received so far, and warns if those are not the final ones.

        Returns:
            The global step of the newest update in the model.
        """
        with self.paused(), replacing_weights(self._own_module):
            self._call("adopt_published", lambda session: session.adopt_published(timeout_s))
        self._follow_run()
        if self._own is not None:
            self._own.align_copies(is_final=self.finished)
        self._has_adopted = True
        if self.finished:
            self._stepping_thread = None
        if self._session is not None:
            self._ending.on_adopted(self._session)
        return self.global_step

    def _adopt_final(self) -> None:
        """Adopts the run's model at the end of the training. All ranks call it.

        Weights that the script has changed since its last step stay, such as its best or averaged
        ones. So do all weights of a learner that trains alone.
        """
        # A thread that prefetches from ``batches`` must leave the model to the end of the block.
        if self._stepping_thread != threading.get_ident() or self._options.is_local:
            return
        weights = self._weights
        if not self._call("adopt_final", lambda _: weights is not None and weights.have_changed()):
            self.adopt_published()
        self._stepping_thread = None

    def _adopt_if_complete(self) -> None:
        """Calls `_adopt_final` at the end of the block, if the learner could notice a change."""
        if self._weights is not None and self.finished:
            self._adopt_final()

    # -- state -------------------------------------------------------------------------------

    @property
    def finished(self) -> bool:
        """True once the run is complete, or ``batches`` has made the passes that are its length."""
        return self._view.finished or self._passes.is_complete

    @property
    def draining(self) -> bool:
        """True once an operator or SIGTERM has asked this learner to finish its step and leave.

        A script that has read True here gets no ``SystemExit``, and must check ``finished`` itself
        to tell a stop from the run's end.
        """
        is_draining = self._view.draining
        self._termination.is_noticed |= is_draining
        return is_draining

    @property
    def global_step(self) -> int:
        """Global step of the newest applied update. Learning-rate schedules follow it.

        It also counts the last rounds of ``total_global_steps``, while their steps are trained.
        """
        return self._view.global_step

    @property
    def local_step(self) -> int:
        """Inner steps on this learner's data shard, across restarts and branches."""
        return self._view.local_step

    @property
    def shard(self) -> int:
        """This learner's data shard. With fixed shards it is below ``settings.num_learners``."""
        return self._view.shard

    @property
    def settings(self) -> RunSettings:
        """The run's settings, as received from the synchronizer."""
        return self._view.settings

    @property
    def incarnation(self) -> Incarnation:
        """The incarnation that the synchronizer granted to this process when it joined."""
        return self._view.incarnation

    @property
    def global_version(self) -> Version:
        """Term, global step and digest of the newest applied update.

        A global step can repeat, for example after a snapshot is restored, but a version cannot.
        ``status.versions`` has the version of each fragment.
        """
        _ = self._view
        return max(self.status.versions.values(), key=lambda v: (v.term, v.global_step, v.digest))

    @property
    def progress(self) -> float:
        """The fleet's progress from 0 to 1, for a manual learning-rate schedule.

        It is the share of ``total_tokens`` or ``total_global_steps`` at the newest applied update.
        In a branch with a schedule of its own, it counts from `branch_step`. A learner that is cut
        off estimates the fleet's tokens from its own, and ``batches`` waits once they are spent.

        Without either, it is the trained share of the passes that ``batches`` has been asked for so
        far. For several epochs, pass ``epochs`` to a single call.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if the run has no end, or its data has no length.
        """
        self._has_read_progress = True
        view = self._view
        # The first call of ``batches`` may be about to give the run its length.
        is_pending = view.settings.epochs and not self._meter.num_steps
        if not (view.settings.has_end or view.progress.has_end or is_pending):
            raise conflict(
                "progress needs a run with an end; set total_tokens or total_global_steps, or give "
                "batches() a loader that has a length, and epochs"
            )
        return self._schedule.part_of(self._view.progress).share

    @property
    def branch_step(self) -> int:
        """The global step at which this run branched from its parent, or 0 if it is no branch."""
        return self._view.progress.branch_step

    @property
    def rank_shard(self) -> tuple[int, int]:
        """The pair (index, count), for a script that reads ``samples[index::count]`` by itself.

        An island's ranks together cover ``samples[shard::num_learners]``, so islands of different
        sizes never overlap. Ranks that share a batch get the same pair.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if this learner is beyond ``settings.num_learners``.
        """
        if self.shard >= (num_learners := self.settings.num_learners):
            raise conflict(
                f"this data is divided among {num_learners} learners, and all their shards are "
                "taken; give batches() the whole data set, give this learner the id of one that "
                "has left, or begin a run with more num_learners"
            )
        return self._share

    @property
    def _share(self) -> tuple[int, int]:
        """Like `rank_shard`, but also for a learner that was added to the planned ones."""
        num_learners = self.settings.num_learners
        index, count = self._data_parallel
        return self.shard + num_learners * index, num_learners * count

    @property
    def overhead(self) -> Overhead:
        """This process's time inside ``step``, including waits for slower ranks."""
        return self._meter.read()

    @property
    @abstractmethod
    def status(self) -> LearnerStatus:
        """The learner's state and counters."""

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Returns counters, versions and published copies, to save with the model and optimizer.

        Call it between steps. The result is a flat dict of CPU tensors, suitable for safetensors.
        In an island, it lacks the published copies, and is empty except on rank 0.
        """
        return {} if self._session is None else self._session.states.resume_point().to_dict()

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Resumes from a ``state_dict``. Call it before entering.

        Restore the model from the same checkpoint. Fragments that have had no update since then
        keep their local progress. The others are overwritten. An island uses rank 0's state.

        Raises:
            UsageError: ``CONFIG_INVALID`` if ``state`` is not a learner's state,
                ``CONFIG_CONFLICT`` if the learner has already joined.
        """
        self._call("load_state_dict", lambda session: session.load_state_dict(state))
        self._restores_itself = True

    def assume_restored(self) -> None:
        """Declares that the script restores the optimizer by itself. Call it before entering.

        The learner then reads no checkpoint, asks no peer, skips no batches and does not warn of
        fresh state. ``load_state_dict`` implies it.
        """
        if self._session is not None:
            self._session.states.declare_restored()
        self._restores_itself = True

    # -- entering and leaving --------------------------------------------------------------

    def __enter__(self) -> Self:
        """Joins, waits for the published parameters and writes them into the model."""
        entered_at = time.perf_counter()
        services = () if self._options.is_local else self._options.behaviors
        with contextlib.ExitStack() as supervision:
            if "signals" in services:
                supervision.enter_context(self._termination.handling(self._script.warn))
            self._note_loaded_state()
            self._join()
            self._begin(entered_at)
            self._entering_thread = threading.get_ident()
            self._termination.timeout_s = self._options.client.stop_timeout_s
            if "watchdog" in services:
                supervision.enter_context(self._watchdog.watching())
            self._supervision = supervision.pop_all()
        return self

    def _note_loaded_state(self) -> None:
        """Notes before the join whether the script has loaded a checkpoint of its own."""
        has_state = any(getattr(each, "state", None) for each in self._hooks.optimizers)
        self._own_schedule.is_optimizer_loaded = self._restores_itself or has_state

    def _join(self) -> None:
        self._call("enter", Session.join)

    def _begin(self, entered_at: float) -> None:
        if not self._rank:
            _LOG.info("automatic behavior: %s", describe(self._options.behaviors))
            if self._options.is_alone:
                _LOG.warning(_ALONE_LINE)  # At this level, it shows without a log too.
        try:
            if self._session is not None:
                self._session.start_observers()
            if self._view.finished:
                self._call("enter", _refuse_new_script)
            self._frozen_changes.on_join()
            if "same_batches" in self._options.behaviors:
                self._same_batches.on_join()
            self._load_position()
            self._fit_schedule()
            self._follow_run()
        except BaseException:
            self._leave("gave up joining")
            raise
        if not self._view.finished:  # The run may end before this learner's first step.
            self._stepping_thread = threading.get_ident()
        self._hooks.attach(lambda num_tokens: self._step(num_tokens, None, None))
        self._stepped_at = self._meter.joined(entered_at=entered_at)

    def _fit_schedule(self) -> None:
        warning = self._schedule.fit(self.settings, self._view.progress)
        if warning and self._session is not None:
            self._session.warn(Reason.SCHEDULE_NOT_FITTED, warning)
        # A trainer's callback drives its schedulers itself.
        has_trainer = self._call("enter", lambda session: session.states.has_trainer)
        if not (has_trainer or self._schedule.has_schedulers):
            self._own_schedule.on_join(begins_with_branch=self._schedule.is_own)

    def _load_position(self) -> None:
        notes, run_uid, is_branch = self._call(
            "enter", lambda x: (x.grant.loaders, x.grant.origin.run_uid, x.grant.is_branch)
        )
        joined = JoinResult(
            local_step=self.local_step,
            shard=self.shard,
            share=self._share,
            run_uid=run_uid,
            is_branch=is_branch,
            has_checkpoints=self._has_checkpoints,
            restores_itself=self._restores_itself,
            resumes="data_position" in self._options.behaviors,
        )
        self._position.join(joined)
        if self._session is not None:
            self._session.data.describe_process(
                is_restart=joined.local_step > 0 and not is_branch,
                resumes_loop=self._own_schedule.is_optimizer_loaded,
            )
        if notes is not None:
            local_step, starts, places = notes
            own = self._rank % len(starts)
            encoded = EncodedPosition(starts[own], places[own])
            if local_step:
                self._position.load_from_leader(local_step, encoded)
            else:
                self._own_schedule.on_peer(encoded)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leaves the run. An exception propagates, without waiting for the other ranks.

        Raises:
            SystemExit: see ``exit_on_sigterm``.
        """
        if self._session is not None:
            self._session.exchange.connection.keep_warnings_for_leave()
        # After SIGTERM, all ranks raise at the same step boundary.
        is_stop = kind in (None, SystemExit, StopIteration) and termination.is_requested()
        # A stop must not look like the end of the training. In a run without a length, that matters
        # only if the script has adopted a final model, or an iterator has run out.
        looks_complete = (
            is_stop
            and kind is not SystemExit
            and not self.finished
            and bool(self.settings.has_end or self._passes.has_length or self._has_adopted or kind)
        )
        if kind is None or is_stop:
            try:
                self._adopt_if_complete()
            finally:
                self.close(SCRIPT_ENDED)
        else:
            self._leave(self._reason_after(kind, error))
        if looks_complete:
            self._termination.exit_unless_noticed()

    def _reason_after(self, kind: type[BaseException] | None, error: BaseException | None) -> str:
        """Records any error, and returns the reason to leave. Errors skip the last checkpoint."""
        if is_own_failure(error) and not termination.is_requested():
            self._note_failure()
        if self._session is not None:
            self._session.journal.on_error(error)
            if isinstance(error, Exception):
                self._session.states.skip_last_checkpoint()
        return termination.reason_for_leaving(kind, error)

    def _note_failure(self) -> None:
        """Makes the learner report which leased samples the script held when it raised."""
        self._root.data.has_failed = lambda: True

    def close(self, reason: str = "done", timeout_s: float = CLOSE_S) -> None:
        """Leaves the run and stops the background thread within ``timeout_s``. Idempotent.

        With ``checkpoints``, it also writes a last one, however long that takes.
        """
        try:
            self._meet_at_end(reason)
        finally:
            self._leave(reason, timeout_s)

    def _leave(self, reason: str, timeout_s: float = CLOSE_S) -> None:
        """Leaves the run without waiting for the other ranks."""
        self._stepping_thread = None
        with self._supervision, self.paused():
            self._entering_thread = 0
            self._passes.close()
            self._same_batches.stop()
            self._own_schedule.on_leave()
            self._hooks.remove()
            self._transfers.release()
            if self._session is not None:
                self._session.close(reason, timeout_s)
                if self._weights is not None:
                    self._weights.release()
                has_ended = reason == SCRIPT_ENDED and not termination.is_requested()
                has_met = has_ended and self._passes.is_complete
                self._ending.on_left(self._session, has_script_ended=has_ended, has_met=has_met)


def _check_amount(name: str, value: float) -> float:
    if not 0 <= value < math.inf:
        raise invalid(f"{name} is {value}; give a finite number >= 0")
    return value


def _refuse_new_script(session: Session) -> None:
    """Raises ``RUN_MISMATCH`` if a script without steps would end with another script's model."""
    grant = session.grant
    is_unchanged = session.view.global_step <= grant.global_step
    if grant.is_new_script and is_unchanged and not termination.is_requested():
        error = DilocoError(
            Reason.RUN_MISMATCH,
            f"run {grant.settings.run_id!r} was trained by another script or with other "
            "arguments, and this one would end with that model; begin a new run with another "
            "run_id and store, raise the run's length or the script's epochs, or get the old model "
            "with `diloco export`",
        )
        session.journal.on_error(error)
        raise error


def _check_workers(loader: object) -> None:
    """Raises ``CONFIG_CONFLICT`` if gRPC's fork handlers would kill the loader's workers."""
    are_off = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "false")
    if are_off or not getattr(loader, "num_workers", 0):
        return
    context = getattr(loader, "multiprocessing_context", None) or multiprocessing
    if context.get_start_method() == "fork":
        raise conflict(
            "gRPC's fork handlers are on, as when grpc is imported before Learner, and would kill "
            "this loader's workers; start Python with GRPC_ENABLE_FORK_SUPPORT=0, or give the "
            'loader multiprocessing_context="spawn"'
        )
