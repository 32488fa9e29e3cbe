"""``Learner``: connects a training loop to a run."""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Self

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import RunProgress
from decoupled_diloco.values.urls import Url
from learner_client.checkpoint.registry import Registry
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.stateful import Stateful
from learner_client.checkpoint.training_state import SavedLearner, TrainingState
from learner_client.data.leased_data import LeasedData
from learner_client.model.checks import check_single_process
from learner_client.model.deepspeed import check_single_engine
from learner_client.model.inner_state import InnerState
from learner_client.model.parameters import ModuleParameters, Parameters, checked_parameters
from learner_client.model.parts import own_names, unwrapped
from learner_client.model.weight_copies import WeightCopiesAdapter
from learner_client.monitoring.journal import LearnerJournal
from learner_client.monitoring.status import LearnerStatus
from learner_client.options import LearnerOptions
from learner_client.participant import Participant, Step
from learner_client.services import termination
from learner_client.services.hooks import StepHooks
from learner_client.services.schedule import GlobalSchedule
from learner_client.session import Session
from learner_client.state.grants import View


class Learner(Participant):
    """Connects an existing PyTorch training loop to a Decoupled DiLoCo run.

    ::

        with Learner(model, optimizer, tokens_per_step=4096) as learner:
            for batch in learner.batches(loader):
                ...  # your own step: forward, backward, optimizer.step()

    Entering joins the run, waits for the published parameters and writes them into the model.
    After a complete run, the model is the run's final one, unless the script has changed it since
    its last step. Exiting leaves the run. SIGTERM ends the loop, unless the script handles that
    signal. Use ``async with`` to run many learners in one event loop; it installs no handler.

    ``address``, ``learner_id``, ``run_id``, ``recover``, ``frozen_weights``, ``security``,
    ``connections``, ``metrics_address``, ``journal``, ``checkpoints``, ``checkpoint_every_s``,
    ``snapshots`` and ``resume_from`` default to the ``DILOCO_*`` variables.

    Args:
        model: an ``nn.Module``, or a ``Parameters`` implementation.
        optimizer: one or several optimizers. The learner hooks ``step`` of the last one, so the
            loop must not call ``learner.step``. Their state is the default ``inner_state``.
        tokens_per_step: tokens (or samples) per optimizer step, over all accumulated batches, or a
            function that returns them after each step. Required with ``optimizer``.
        scheduler: one or several learning-rate schedulers, which the learner then steps, so that
            all sites have the same rate. One that the loop steps itself continues after a restart,
            and keeps the fleet's pace if the sites share the passes of ``batches``.
        scheduler_steps: the length of their schedule, which is spread over the run by ``progress``.
            It defaults to the length that they state, such as ``T_max``. Without a length, or in a
            run without one, they are stepped once per global step. If ``batches`` sets the run's
            length, call it once, with ``epochs``.
        mode: ``fleet``, or ``local`` to train alone without a synchronizer or outer optimizer. The
            default is ``local`` unless an argument or a variable names a fleet, such as an address.
        settings: run settings for ``mode="local"``, such as ``total_global_steps``.
        address: ``host:port`` of the synchronizer. With standbys, list all synchronizers as a
            sequence or separated by commas.
        learner_id: stable id. A process that joins later under the same id fences this one.
        run_id: the run to join. If empty, the learner joins whichever run is served.
        embedding_names: see ``ModuleParameters``.
        frozen_weights: how to treat parameters without ``requires_grad``. ``shared`` merges them
            like the others, so they may be unfrozen later. ``fixed`` never sends them and rejects a
            learner whose values differ. ``local`` lets them differ. ``auto`` compares them, and
            shares them unless they are numerous. It is the default. Quantized and fp64 weights are
            never sent.
        merged_buffers: names or patterns, such as ``*.codebook``, of the persistent buffers that
            are learned without gradients. They are averaged over the learners once per full sync,
            like the running statistics of norm layers. Integer buffers are never averaged. Those
            that are sharded, sparse or beyond a total of 256 MiB stay local.
        weight_copies: a mapping or function from a parameter to its copies, master weights first.
            Needed if the optimizer or loop keeps copies under a name that the library does not
            know. Map a parameter to itself to declare that it has no copies.
        check_updates: False turns off two checks. One restores the published copy if the script
            loads another model before its first step in a trained run. The other raises an error
            if the loop keeps undoing the fleet's updates. ``strict`` means the same as True.
        inner_state: the inner optimizer's state, which is sent to recovering peers.
        recover: where the inner state comes from at the start. ``peer``, the default, asks another
            learner, unless this learner's checkpoint is as good. ``checkpoint`` asks a peer only if
            there is no checkpoint. ``params`` uses neither.
        checkpoints: directory or URL for this learner's own checkpoint, which is written in the
            background and at a clean stop. Learners may share it. "" turns it off.
        checkpoint_every_s: seconds between these checkpoints.
        resume_from: a snapshot, or a learner checkpoint in one, if it is not in ``snapshots``.
        stateful: further objects to save and restore, by name, such as a ``GradScaler``. Each has
            ``state_dict`` and ``load_state_dict``.
        labels: key-value metadata for operators. The process id and host are added.
        fingerprints: texts by name, such as ``{"tokenizer": digest}``. Entering fails with
            ``DATA_MISMATCH`` if the run has another text under one of these names.
            ``DILOCO_FINGERPRINTS`` adds to them and overrides them.
        tokenizer: a transformers tokenizer or processor. Exports contain that of the script that
            trained last.
        join_timeout_s: seconds that joining may go without progress. It does not expire while
            the parameters or a peer's state are being transferred, or while the synchronizer loads
            its store. None waits forever.
        automatic: turns services and checks off by name, as in ``-signals``; see docs/automatic.md.
            It applies after ``DILOCO_AUTOMATIC``.
        exit_on_sigterm: whether to raise ``SystemExit`` at the end of the ``with`` block after
            SIGTERM, so that the code after it does not treat the training as complete. The default
            is yes, unless the script has seen ``draining``.
        security: TLS and authentication settings.
        connections: TCP connections that carry a push or update of 4 MiB or more, at most 8. The
            default, 0, uses several only if the round trip takes 20 ms or longer.
        metrics_address: ``host:port`` on which to serve Prometheus metrics while entered.
        journal: a file to which one JSON line is appended per inner step, for reports.
        snapshots: directory or URL for this learner's checkpoints in fleet snapshots.
        training_state: returns the state for a snapshot (see `TrainingState.capture`), instead of
            the one that the learner collects. It is called inside ``step``.

    Attributes:
        metrics: the Prometheus collector, for a registry or for ``serve_metrics``.
        trace: records this learner's timing for the run's tape (its event log).

    Raises:
        UsageError: the model or the arguments are invalid.
    """

    def __init__(
        self,
        model: nn.Module | Parameters,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        *,
        learner_id: str | None = None,
        tokens_per_step: int | Callable[[], int | Tensor] | None = None,
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        scheduler_steps: int | None = None,
        mode: Literal["fleet", "local"] | None = None,
        settings: RunSettings | None = None,
        address: str | Sequence[str] = "",
        run_id: str | None = None,
        embedding_names: Collection[str] | None = None,
        frozen_weights: Literal["auto", "shared", "fixed", "local"] | None = None,
        merged_buffers: str | Collection[str] | None = None,
        weight_copies: WeightCopiesAdapter | None = None,
        check_updates: bool | Literal["strict"] | None = None,
        inner_state: InnerState | None = None,
        recover: str | None = None,
        checkpoints: str | Path | Url | None = None,
        checkpoint_every_s: float | None = None,
        resume_from: str | Path | Url | None = None,
        stateful: Mapping[str, Stateful] | None = None,
        labels: Mapping[str, str] | None = None,
        fingerprints: Mapping[str, str] | None = None,
        tokenizer: object = None,
        join_timeout_s: float | None = 300.0,
        automatic: str | Collection[str] | None = None,
        exit_on_sigterm: bool | None = None,
        security: Security | None = None,
        connections: int | None = None,
        metrics_address: str | None = None,
        journal: str | Path | LearnerJournal | None = None,
        snapshots: SnapshotDirectory | str | Path | Url | None = None,
        training_state: Callable[[SavedLearner], TrainingState] | None = None,
        **private: Any,  # noqa: ANN401 - see LearnerOptions
    ) -> None:
        checked = checked_parameters(model, is_asked=bool(check_updates))
        if checked is not None and checked.check_updates is not None:
            check_updates = checked.check_updates
        arguments = locals()  # Those that do not describe the model go on under their own names.
        names = arguments.keys() & {x.name for x in fields(LearnerOptions)}
        options = LearnerOptions(**{name: arguments[name] for name in names}, **private)
        hooks = StepHooks(model, optimizer, tokens_per_step, inner_state, weight_copies)
        super().__init__(options, hooks, GlobalSchedule(scheduler, scheduler_steps), model=model)
        if isinstance(model, nn.Module):
            if hooks.weight_copies is None:
                check_single_engine(model)
            check_single_process(model)
            model = unwrapped(model)
            model = checked = ModuleParameters(
                model,
                embedding_names=own_names(model, embedding_names),
                frozen_weights=options.frozen_weights,
                check_updates=check_updates,
                optimizers=hooks.optimizers,
                weight_copies=hooks.weight_copies,
            )
        registry = None
        if (inner_state := hooks.inner_state) is not None:
            registry = self._create_registry(model, inner_state, hooks.weight_copies)
        self._attach_to(model, checked, registry)
        capture = None if training_state is None else lambda: training_state(self)
        self._has_checkpoints = self._open_session(model, registry, capture)
        self.metrics, self.trace = self._root.metrics, self._root.exchange.trace

    def _create_registry(
        self, model: Parameters, inner_state: InnerState, copies: WeightCopiesAdapter | None, /
    ) -> Registry:
        """Returns what saves and restores the states. A JAX learner has its own kind."""
        module = model.module if isinstance(model, ModuleParameters) else None
        return Registry(module, inner_state, self._options.stateful, self._position, copies)

    @property
    def data(self) -> LeasedData:
        """The leased samples, for a loop that draws them itself."""
        _ = self._view
        return self._root.data

    @property
    def status(self) -> LearnerStatus:
        """The learner's current state and counters."""
        return self._root.status

    async def __aenter__(self) -> Self:
        """Joins like ``__enter__``, but runs the background work in the current event loop."""
        entered_at = time.perf_counter()
        self._root.data.may_wait = False
        self._note_loaded_state()
        try:
            await self._root.join_in_loop()
            self._begin(entered_at)
        except BaseException:
            await self._root.wait_closed()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leaves the run. Exceptions propagate."""
        if kind is None:
            self._adopt_if_complete()
        await self.aclose(self._reason_after(kind, error))

    async def aclose(self, reason: str = "done") -> None:
        """Leaves the run and waits for the background task to end."""
        self.close(reason)
        await self._root.wait_closed()

    @property
    def _view(self) -> View:
        return self._root.view

    @property
    def _step_and_progress(self) -> tuple[int, RunProgress]:
        exchange = self._root.exchange
        _ = exchange.grant  # Raises before the join.
        return exchange.core.local_step, self._root.progress

    def _call[T](self, name: str, work: Callable[[Session], T]) -> T:
        return work(self._root)

    def _send_step(self, step: Step) -> bool:
        self._step_session(step, [self._position.encoded])
        return termination.is_requested()
