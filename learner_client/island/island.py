"""``Island``: a whole torchrun job that acts as one learner."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, fields
from types import TracebackType
from typing import Any, Literal, Self, TypeVar

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.checkpoint.stateful import Stateful
from learner_client.config.environment import read_environment
from learner_client.core.connection import State
from learner_client.core.reports import LoaderNotes
from learner_client.data.position import Note, notes_of
from learner_client.island.calls import Calls
from learner_client.island.connections import search_of
from learner_client.island.data import IslandData
from learner_client.island.data_parallel import Batches, Step, find_batches, summed
from learner_client.island.parameters import IslandParameters
from learner_client.island.ranks import Ranks
from learner_client.island.registry import IslandRegistry
from learner_client.learner import Learner
from learner_client.model.checks import check_not_capturing
from learner_client.model.inner_state import InnerState
from learner_client.model.parts import Model, module_of, parts_of
from learner_client.model.weight_copies import WeightCopiesAdapter
from learner_client.monitoring.metrics import LearnerCollector
from learner_client.monitoring.overhead import Overhead, OverheadMeter
from learner_client.monitoring.status import LearnerStatus
from learner_client.step import termination
from learner_client.step.batching import Batching
from learner_client.step.hooks import GlobalSchedule, StepHooks, optimizer_options
from learner_client.step.watchdog import Watchdog

_LOG = logging.getLogger(__name__)

T = TypeVar("T")


class Island(Batching):
    """Connects all ranks of a distributed job to a run as one learner. Use it like ``Learner``.

    ::

        with Island(model, address="127.0.0.1:50051", learner_id="island-0") as island:
            while not (island.finished or island.draining):
                ...  # your own step, in any parallelism
                island.step(num_tokens=batch.numel(), loss=loss.item())  # this rank's

    Every rank must create it, enter it and make the same calls in the same order. All ranks get the
    same results and errors. If a rank dies, the others raise ``UNAVAILABLE``. ``async with`` is not
    supported.

    Properties are not collectives. They return the state as of the last call, which is the same on
    all ranks. Otherwise ranks could see the run end at different steps and hang.

    Args:
        model: this rank's model under DDP, FSDP2, tensor or expert parallelism, or its pipeline
            stage, or a list of its stages. Parameters have the names of the whole model.
        optimizer: as for ``Learner``.
        learner_id: stable id of the whole island. Defaults to ``DILOCO_LEARNER_ID``.
        tokens_per_step: as for ``Learner``, counting only the tokens of this rank's batch.
        data_parallel: this rank's data-parallel rank, and their number. Ranks with the same one
            train on the same batch. By default it follows from the model's wrappers and meshes.
        tied_weights: groups of names that mean one parameter on different pipeline stages, the
            same on all ranks. The first name of a group is the first in the whole model.
        scheduler: as for ``Learner``. It is stepped on every rank.
        embedding_names: as for ``Learner``, without DDP's ``module.`` prefix.
        frozen_weights: as for ``Learner``.
        weight_copies: as for ``Learner``, for this rank.
        check_updates: as for ``Learner``.
        inner_state: as for ``Learner``, for this rank.
        stateful: as for ``Learner``, for this rank.
        labels: as for ``Learner``. The number of ranks is added.
        rank_timeout_s: seconds to wait for another rank.
        **options: other ``Learner`` arguments, except ``training_state``. All ranks connect with
            ``security``, ``connections`` and ``connect``. Only rank 0 uses the others, so
            callbacks run only there.

    Attributes:
        rank: this process's rank. Only rank 0 joins and reports.
        world_size: number of ranks.
        data_parallel: this rank's data-parallel rank, and their number.
        data: this rank's samples, in a run with ``data_mode = leases``.

    Raises:
        UsageError: the model or the arguments are invalid, or there is no process group.
    """

    _learner: Learner | None = None
    _registry: IslandRegistry | None = None
    _stepped_at = 0.0
    _loss: float | torch.Tensor | None = None
    _saves_at_stop = False

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        *,
        learner_id: str | None = None,
        tokens_per_step: int | Callable[[], int] | None = None,
        data_parallel: tuple[int, int] | None = None,
        tied_weights: Iterable[Sequence[str]] = (),
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        embedding_names: Collection[str] | None = None,
        frozen_weights: Literal["auto", "shared", "fixed", "local"] | None = None,
        weight_copies: WeightCopiesAdapter | None = None,
        check_updates: bool | Literal["strict"] = True,
        inner_state: InnerState | None = None,
        stateful: Mapping[str, Stateful] | None = None,
        labels: Mapping[str, str] | None = None,
        rank_timeout_s: float = 1800.0,
        **options: Any,  # noqa: ANN401 - passed to Learner
    ) -> None:
        super().__init__()
        _check_options(options)
        self._ranks = ranks = Ranks(rank_timeout_s)
        self.rank, self.world_size = ranks.rank, ranks.world_size
        self._state: dict[str, Any] = {}
        self._notes, self._sent_starts = [Note()] * ranks.world_size, ""
        self._versions: dict[int, Version] = {}
        self._meter, self._schedule = OverheadMeter(), GlobalSchedule(scheduler)
        self._uses_grpc = options.get("mode") != "local"
        module = ranks.on_each(lambda: module_of(model))
        given = data_parallel and find_batches(ranks, (), data_parallel)
        self._hooks = StepHooks(module, optimizer, tokens_per_step, weight_copies)
        defaults = read_environment(options.get("environ", os.environ))
        copies = optimizer_options(inner_state, self._hooks, weight_copies)
        self._set_up_supervision(defaults.stop_timeout_s)
        self._termination.exits = options.get("exit_on_sigterm", True)
        with contextlib.ExitStack() as on_failure:
            self._calls = on_failure.enter_context(contextlib.closing(Calls(ranks)))
            self._parameters = IslandParameters(
                ranks,
                self._calls,
                module,
                embedding_names=embedding_names,
                tied_weights=tied_weights,
                batches=given,
                search=search_of(defaults, options),
                frozen_weights=frozen_weights or defaults.frozen_mode(learner_id),
                check_updates=check_updates,
                **copies,
            )
            self._place_ranks(given or find_batches(ranks, parts_of(model), None))
            if (local := inner_state or self._hooks.inner_state) is not None:
                own = module, local, stateful, self._position, copies["weight_copies"]
                self._registry = IslandRegistry(ranks, self._calls, self._parameters, *own)
            self._calls.serve()
            options["labels"] = {"ranks": str(ranks.world_size), **(labels or {})}
            options |= {
                "learner_id": learner_id,
                "inner_state": self._registry,
                "stateful": stateful,
            }
            self._create_learner(parts_of(model)[0], copies.get("optimizers", ()), options)
            on_failure.pop_all()

    def _place_ranks(self, batches: Batches) -> None:
        ranks, self._batches = self._ranks, batches
        self._rank = next(index for index, each in enumerate(batches) if ranks.rank in each)
        self.data_parallel = self._rank, len(batches)
        self.data = IslandData(ranks, batches, lambda: self._root_learner.data)

    def _create_learner(
        self, first_part: nn.Module, optimizers: Sequence[Optimizer], options: Mapping[str, Any]
    ) -> None:
        def create() -> bool:
            self._learner = Learner(self._parameters, **options)
            self._probe.attach(first_part, optimizers)
            self._learner._probe = self._probe
            return self._learner._has_checkpoints

        self._has_checkpoints = self._ranks.on_root(create)

    def _set_up_supervision(self, stop_timeout_s: float) -> None:
        self._termination = termination.Termination()
        self._termination.timeout_s = stop_timeout_s
        # Any rank that hangs stops rank 0, whose learner has the timeout. Others only log stacks.
        self._watchdog = Watchdog(f"rank {self.rank}", may_idle=lambda: self.finished)
        self._supervision = contextlib.ExitStack()

    @property
    def metrics(self) -> LearnerCollector | None:
        """The Prometheus collector on rank 0, and None on other ranks."""
        return None if self._learner is None else self._learner.metrics

    def step(
        self, *, num_tokens: int, loss: float | None = None, num_samples: int | None = None
    ) -> None:
        """Like ``Learner.step``. It waits for the other ranks, but never for the synchronizer.

        Args:
            num_tokens: the tokens of this rank's batch. The sum over the batches sets the island's
                merge weight. Of the ranks that share a batch, the highest number counts.
            loss: this rank's loss, in nats per token, if it has one. The token-weighted mean over
                the batches is reported.
            num_samples: this rank's leased samples. Pass it on all ranks or on none.
        """
        self._hooks.check_unhooked()
        self._step(num_tokens, loss, num_samples)

    def record_loss(self, loss: float | torch.Tensor) -> None:
        """Like ``Learner.record_loss``, with this rank's loss. It is not a collective."""
        self._loss = loss.detach() if isinstance(loss, torch.Tensor) else loss

    def _step(self, num_tokens: int, loss: float | None, num_samples: int | None) -> None:
        check_not_capturing()
        began = time.perf_counter()
        recorded, self._loss = self._loss if loss is None else loss, None
        own = (
            int(num_tokens),
            None if recorded is None else float(recorded),
            None if num_samples is None else int(num_samples),
        )
        self._watchdog.on_step()
        self._parameters.settle()
        warnings = self._position.on_step(self.local_step + 1)
        starts, places = self._position.note
        data = (None if starts == self._sent_starts else starts, places, warnings)
        self._sent_starts = starts
        is_terminated, state = self._ranks.reduce(
            "step", (own, termination.is_requested(), data), self._step_on_root
        )
        self._take_state(state)
        now = time.perf_counter()
        self._meter.add(inside_s=now - began, loop_s=now - self._stepped_at)
        self._stepped_at = now
        if is_terminated:
            termination.request()
            self._termination.end_loop()

    def _step_on_root(self, steps: Sequence[tuple[Step, bool, Any]]) -> tuple[bool, dict[str, Any]]:
        """Takes each rank's step and whether it got SIGTERM. Returns if any did, and the state."""
        tokens, loss, samples = summed([step for step, *_ in steps], self._batches)
        # SIGTERM reaches the ranks at different times, or only some, but all stop at one step.
        if is_terminated := any(is_requested for _, is_requested, _ in steps):
            termination.request()
        for rank, (*_, (starts, places, _)) in enumerate(steps):
            self._notes[rank] = Note(starts or self._notes[rank].starts, places)
        for message in next(filter(None, (warnings for *_, (*_, warnings) in steps)), ()):
            self._root_learner._exchange.warn(Reason.DATA_NOT_RESUMED, message)
        self._probe.loaders = notes_of(self.local_step + 1, self._notes)
        self._root_learner.step(num_tokens=tokens, loss=loss, num_samples=samples)
        return is_terminated, _state_of(self._root_learner, self._versions)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Like ``Learner.paused``. Use it on all ranks."""
        with (self._learner or self._watchdog).paused():
            yield

    def wait_synced(self, timeout_s: float = 10.0, *, global_step: int = 0) -> bool:
        """Like ``Learner.wait_synced``. All ranks must call it."""
        self._ranks.meet("wait_synced")
        return self._together(
            lambda: self._root_learner.wait_synced(timeout_s, global_step=global_step)
        )

    def adopt_published(self, timeout_s: float = 10.0) -> int:
        """Like ``Learner.adopt_published``. All ranks must call it."""
        self._ranks.meet("adopt_published")
        global_step = self._together(lambda: self._root_learner.adopt_published(timeout_s))
        self._has_adopted = True
        self._parameters.align_copies(is_final=self.finished)
        return global_step

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Returns ``Learner.state_dict`` on rank 0 and ``{}`` elsewhere. Not a collective.

        It has the versions of the published copies but not their values, which lie on all ranks.
        """
        return {} if self._learner is None else self._learner.state_dict()

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Like ``Learner.load_state_dict``. All ranks must call it, and rank 0's state is used."""
        self._ranks.meet("load_state_dict")
        self._ranks.on_root(lambda: self._root_learner.load_state_dict(state))
        self._restores_itself = True

    def assume_restored(self) -> None:
        """Like ``Learner.assume_restored``. All ranks must call it."""
        self._restores_itself = True
        if self._learner is not None:
            self._learner.assume_restored()

    @property
    def rank_shard(self) -> tuple[int, int]:
        """The pair (index, count). With fixed shards, this rank reads ``samples[index::count]``.

        Ranks that share a batch get the same pair. Together the ranks cover
        ``samples[shard::num_learners]``, so islands of different sizes never overlap.
        """
        num_learners, (index, count) = self.settings.num_learners, self.data_parallel
        return self.shard + num_learners * index, num_learners * count

    @property
    def finished(self) -> bool:
        """True once the run is complete."""
        return bool(self._known["finished"])

    @property
    def _is_draining(self) -> bool:
        return bool(self._known["draining"])

    @property
    def global_step(self) -> int:
        """Global step of the newest applied update."""
        return int(self._known["status"]["global_step"])

    @property
    def global_version(self) -> Version:
        """Term, global step and digest of the newest applied update."""
        return _version(*self._known["version"])

    @property
    def local_step(self) -> int:
        """Inner steps of this learner id, across restarts."""
        return int(self._known["status"]["local_step"])

    @property
    def shard(self) -> int:
        """The data shard of the whole island. See `rank_shard`."""
        return int(self._known["shard"])

    @property
    def settings(self) -> RunSettings:
        """The run's settings, as received when the island joined."""
        settings: RunSettings = self._known["settings"]
        return settings

    @property
    def incarnation(self) -> Incarnation:
        """The incarnation that the synchronizer granted to this island when it joined."""
        return Incarnation(*self._known["incarnation"])

    @property
    def status(self) -> LearnerStatus:
        """The island's state and counters as of the last call."""
        values, versions = self._known["status"], dict(self._versions)
        return LearnerStatus(**values | {"state": State(values["state"]), "versions": versions})

    @property
    def overhead(self) -> Overhead:
        """This rank's time inside ``step``, including waits for slower ranks."""
        return self._meter.read()

    @property
    def _known(self) -> dict[str, Any]:
        if not self._state:
            raise UsageError(Reason.CONFIG_CONFLICT, "the island has not joined; enter it first")
        return self._state

    def __enter__(self) -> Self:
        """Joins, waits for the published parameters and writes them into every rank's model."""
        entered_at = time.perf_counter()
        self._ranks.meet("enter")
        try:
            settings = self._together(lambda: asdict(self._root_learner.__enter__().settings))
        except BaseException:
            self._leave("gave up joining")
            raise
        notes = self._ranks.on_root(lambda: self._root_learner._granted().loaders)
        self._load_notes(notes and LoaderNotes(*notes), self.rank)
        self._state["settings"] = RunSettings(**settings)
        self._saves_at_stop = self._has_checkpoints
        if self._uses_grpc and not self._ranks.is_root:
            self._supervision.enter_context(self._termination.handling())
            self._supervision.enter_context(self._watchdog.watching())
        self._hooks.attach(lambda num_tokens: self._step(num_tokens, None, None))
        self._stepped_at = self._meter.joined(entered_at=entered_at)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leaves the run. An exception propagates without waiting for the other ranks."""
        # After SIGTERM, all ranks raise SystemExit at the same step boundary.
        if kind is None or (kind in (SystemExit, StopIteration) and termination.is_requested()):
            self.close()
            if self._looks_complete(kind):
                self._termination.exit_unless_noticed()
        else:
            self._leave(termination.reason_for_leaving(kind, error))

    def close(self, reason: str = "done", timeout_s: float = 5.0) -> None:
        """Leaves like ``Learner.close``. All ranks must call it."""
        self._parameters.settle()
        if self._saves_at_stop:
            try:
                self._ranks.meet("close")
                self._ranks.on_root(
                    lambda: self._root_learner.close(reason, timeout_s), may_wait=True
                )
            except (DilocoError, ValueError) as error:  # ValueError: the groups are destroyed.
                _LOG.warning("rank %d: no last checkpoint was written: %s", self.rank, error)
        self._calls.wait_for_root()
        self._leave(reason, timeout_s)

    def _leave(self, reason: str, timeout_s: float = 5.0) -> None:
        self._hooks.remove()
        self._saves_at_stop = False
        try:
            if self._learner is not None:
                self._learner.close(reason, timeout_s)
        finally:
            self._calls.close()
            if self._registry is not None:
                self._registry.close()
            self._supervision.close()

    def _together(self, work: Callable[[], T]) -> T:
        """Runs ``work`` on rank 0, then broadcasts its result and the learner's state."""
        self._parameters.settle()
        result, state = self._ranks.on_root(
            lambda: (work(), _state_of(self._root_learner, self._versions)), may_wait=True
        )
        self._take_state(state)
        return result

    def _take_state(self, state: Mapping[str, Any]) -> None:
        self._state |= state
        self._versions |= {p: _version(*row) for p, *row in state["status"]["versions"]}
        if self._registry is not None:
            self._registry.finish_restore()  # Only after the join, and before the schedule moves.
        self._schedule.follow(self.global_step)

    @property
    def _root_learner(self) -> Learner:
        assert self._learner is not None, "on rank 0"
        return self._learner


def _check_options(options: Mapping[str, Any]) -> None:
    if options.get("training_state"):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "training_state describes a single process; leave it out, and pass the island its "
            "optimizer, and further objects as stateful",
        )


def _state_of(learner: Learner, known: Mapping[int, Version]) -> dict[str, Any]:
    """Returns the state that rank 0 broadcasts after every call, without the ``known`` versions."""
    status = learner.status
    values = {field.name: getattr(status, field.name) for field in fields(status)}
    values["versions"] = [(p, *_row(x)) for p, x in status.versions.items() if x != known.get(p)]
    return {
        "status": values,
        "finished": learner.finished,
        "draining": learner.draining,
        "shard": learner.shard,
        "incarnation": learner.incarnation,
        "version": _row(learner.global_version),
    }


def _row(version: Version) -> tuple[int, int, str]:
    return version.term, version.global_step, version.digest.hex()


def _version(term: int, global_step: int, digest: str) -> Version:
    return Version(term, global_step, bytes.fromhex(digest))
