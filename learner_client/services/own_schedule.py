"""Continues the learning-rate schedule of a loop that steps its schedulers itself.

A restarted script creates its schedulers anew, at their first rate. Their counts therefore go into
the data position's record, which reaches both the checkpoints and the leader.

1. `OwnSchedule.on_join` takes the record of the previous process. A new site has a peer's.
2. Just before the first optimizer step, the schedulers move to the recorded counts. No earlier
   moment would do: a script may create or restore a scheduler anywhere before that step.
3. `OwnSchedule.on_step` renews the record. A loop with a constant rate has none.

If the sites share the passes that the script has asked for, each takes only a part of the steps
that it has planned. A scheduler that moves at every step is then kept at the fleet's steps. One
that moves between the calls of ``batches`` needs no help: a restarted script repeats those calls,
which give no batches once their passes are made.

A rate that the script computes from a counter of its own cannot be continued, and stops the loop.
"""

import contextlib
import gc
import math
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from decoupled_diloco.errors import conflict
from decoupled_diloco.values.endings import RunProgress
from learner_client.checkpoint.schedulers import apply_rates, parts_of, plain_scheduler
from learner_client.data.record import EncodedPosition, Record
from learner_client.model.devices import is_capturing
from learner_client.model.optimizers import hookable_layers
from learner_client.services.hooks import uncompiled
from learner_client.services.passes import Passes
from learner_client.services.schedule_driver import (
    ScheduleDriver,
    can_follow,
    count_of,
    is_plateau,
    load_plateau_state,
    plateau_state,
    rewind,
)
from learner_client.services.script import Script
from learner_client.services.spans import DEEPSPEED_MODULE, find_end, is_spent, span_of

_KEY: Final = "own_schedule"
_RATE_TOLERANCE: Final = 0.05
"""A rate that goes back by less than this share does no harm."""
_MAX_SKIPPED_STEPS: Final = 32
"""A ``GradScaler`` skips fewer steps than this at its start, while the loop steps the scheduler."""

_trained_models: Final = weakref.WeakSet[object]()
"""A further learner of such a model is the script's next stage, and no restart."""


@dataclass(kw_only=True)
class _Record:
    """The schedule at a step.

    Attributes:
        first_rate: the highest rate at the first step that any process of this learner took.
        rate: the highest rate at this step.
        progress: the run's global step and share at this step.
        branch_step: of the run in which it was recorded.
        counts: by the name of each scheduler, its count before the last optimizer step, followed by
            how far the loop had moved it before each of the last two within a call of ``batches``.
        samples_per_step: the size of the steps that these counts stand for; see `Passes`.
        origins: by name, the fleet's steps at which a scheduler began to move, if not at once.
        plateaus: by name, the state of each scheduler that follows a metric.
    """

    first_rate: float | None = None
    rate: float | None = None
    progress: Sequence[float] = (0, 0)
    branch_step: int = 0
    counts: dict[str, list[int]] = field(default_factory=dict)
    samples_per_step: int = 0
    origins: dict[str, float] = field(default_factory=dict)
    plateaus: dict[str, dict[str, Any]] = field(default_factory=dict)

    def stride(self, name: str) -> int:
        """Returns how far the loop moves a scheduler at every step; 0 for one of epochs."""
        _, *strides = self.counts[name]
        return max(min(strides), 0) if len(strides) == 2 else 0

    def next_count(self, name: str, unknown_stride: int) -> int:
        """Returns a scheduler's count for the next step."""
        count, *strides = self.counts[name]
        return count + max(min(strides, default=unknown_stride), 0)


@dataclass(eq=False)
class OwnSchedule:
    """Records and restores the schedulers of a process's optimizers. Every rank has one.

    Attributes:
        num_calls: the calls that have made their passes. The learner counts them.
        is_rate_computed: whether the rate has changed within a call, without any scheduler.
        is_optimizer_loaded: whether the script has loaded a checkpoint of its own before the join.
    """

    _script: Script
    _optimizers: Sequence[Optimizer]
    _progress: Callable[[], RunProgress]
    _passes: Callable[[], Passes]

    def __post_init__(self) -> None:
        self.num_calls = self._stepped_in_call = self._searched_in_call = 0
        self.is_rate_computed = False
        self._optimizers = [each for each in self._optimizers if hasattr(each, "param_groups")]
        self._record: _Record | None = None  # None while it is off.
        self._previous: _Record | None = None
        self._of_peer: _Record | None = None
        self._schedulers: dict[str, Any] | None = None  # None until they have been looked for.
        self._bounded = weakref.WeakKeyDictionary[LRScheduler, int]()
        self._lengths = weakref.WeakKeyDictionary[LRScheduler, tuple[int, int]]()
        self._final_states = weakref.WeakKeyDictionary[LRScheduler, dict[str, Any]]()
        self._counts_at_join: dict[LRScheduler, int] = {}
        self._hooks = contextlib.ExitStack()
        self.is_optimizer_loaded = self._has_stepped = self._is_prepared = False
        self._begins_with_branch = self._is_stage = False

    def on_peer(self, encoded: EncodedPosition) -> None:
        """Takes the schedule from another site's record, because this one has none."""
        with contextlib.suppress(ValueError, TypeError, KeyError):  # A later release wrote it.
            self._of_peer = _Record(**Record.read(encoded).trainer[_KEY])

    def on_join(self, *, begins_with_branch: bool) -> None:
        """Turns it on. With ``begins_with_branch``, a parent run's schedule is not continued."""
        if not self._optimizers:
            return
        self._record = _Record(branch_step=self._progress().branch_step)
        self._begins_with_branch = begins_with_branch
        self._counts_at_join = {x: count_of(x) for x in self._stateful if can_follow(x)}
        stored = self._script.position.trainer
        # A restore that skips data keeps the newest record, and adds the snapshot's.
        previous = (stored.get("restored") or stored).get(_KEY)
        self._is_stage = self._script.model in _trained_models
        if previous and not self._is_stage:
            self._previous = _Record(**previous)
        stored.pop(_KEY, None)
        for layer in (layer for each in self._optimizers for layer in hookable_layers(each)):
            self._hooks.enter_context(layer.register_step_pre_hook(uncompiled(self._prepare)))

    def on_leave(self) -> None:
        """Removes the hooks."""
        self._hooks.close()

    def _prepare(self, *_: object) -> None:
        """Sets the rates for an inner step, before the first of its optimizers steps."""
        if (record := self._record) is None or self._is_prepared or is_capturing():
            return
        if self._passes().is_step_void:
            return
        self._is_prepared = True
        if not self._has_stepped:
            self._begin(record)
        fleet_steps = self._count_fleet_steps(record)
        behind = {}
        schedulers = self._schedulers or {}
        for name, scheduler in schedulers.items():
            if is_plateau(scheduler):
                record.plateaus[name] = plateau_state(scheduler)
                continue
            count = count_of(scheduler)
            before, *strides = record.counts.get(name) or [count]
            if name in record.counts and self._has_stepped and self._is_within_call:
                strides = [*strides[-1:], count - before]
            record.counts[name] = [count, *strides]
            if fleet_steps is None:
                continue
            if not count or (self._is_stage and name not in record.origins):
                record.origins[name] = fleet_steps - count  # It belongs to a later stage.
            target = int((fleet_steps - record.origins.get(name, 0)) * record.stride(name))
            may_overrun = target > count and not record.origins.get(name)
            if may_overrun and (length := self._find_length(scheduler, fleet_steps)):
                target = min(target, int(length * self._progress().share))
            if target > count:
                behind[scheduler] = target
        self._move(behind, is_bounded=False)
        self._hold_at_end()
        for name in record.counts.keys() & schedulers.keys():
            record.counts[name][0] = count_of(schedulers[name])

    @property
    def _is_within_call(self) -> bool:
        """Whether no call of ``batches`` has ended since the last step."""
        return self._stepped_in_call == self.num_calls

    def _count_fleet_steps(self, record: _Record) -> float | None:
        """Returns the steps that one process would have needed; None unless sites share passes."""
        progress = self._progress()
        passes = self._passes()
        # A process learns its step's size at its first step, and the fleet has gone on by then.
        record.samples_per_step = passes.samples_per_step or record.samples_per_step
        # Without a length of the data, a schedule is rather written for a limit on the steps.
        is_sized = self._schedulers and progress.total_samples and record.samples_per_step
        is_shared = is_sized and passes.has_length
        return progress.own_samples / record.samples_per_step if is_shared else None

    def _find_length(self, scheduler: LRScheduler, fleet_steps: float) -> int:
        """Returns the steps of a schedule, or 0. One that is too short for the passes must last.

        The script may leave its loop at that step, and each site then takes all of those steps.
        """
        total = self._progress().total_samples
        if self._lengths.get(scheduler, (0, 0))[0] != total:
            planned = int(fleet_steps / self._progress().share)
            self._lengths[scheduler] = total, find_end(scheduler, planned)
        return self._lengths[scheduler][1]

    def _begin(self, record: _Record) -> None:
        """Looks for schedulers before the first step, and continues the recorded ones."""
        groups = (group for each in self._optimizers for group in each.param_groups)
        if self._previous or any("initial_lr" in group for group in groups):
            self._schedulers = self._find_schedulers()
        # The state of a scheduler in ``stateful`` already counts the calls that were repeated.
        for scheduler, count in self._counts_at_join.items():
            if self.num_calls and 0 < count < (moved_to := count_of(scheduler)):
                rewind([scheduler])
                self._move({scheduler: moved_to - count}, is_bounded=False)
        # Without a budget, a new site with other data than its peers has all its steps before it.
        run = self._progress()
        is_in_phase = (run.last_step or run.total_tokens or run.own_samples) and not self._is_stage
        previous = self._previous or (self._of_peer if is_in_phase else None)
        if previous is not None and self._schedulers:
            self._continue(previous, self._schedulers)
            if previous.branch_step == record.branch_step:
                record.counts = dict(previous.counts)
                record.samples_per_step = previous.samples_per_step
                record.origins = dict(previous.origins)

    def _hold_at_end(self) -> None:
        """Takes back the loop's steps past a bound. A cosine would rise, and one cycle fail."""
        for scheduler, length in self._bounded.items():
            if count_of(scheduler) >= length:
                state = self._final_states.setdefault(scheduler, scheduler.state_dict())
                if count_of(scheduler) > length:
                    scheduler.load_state_dict(dict(state))
                    apply_rates(scheduler)

    def on_step(self) -> None:
        """Renews the record at the end of an inner step.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if a rate that no scheduler sets has begun again.
        """
        if (record := self._record) is None:
            return
        self._prepare()  # Some optimizers run no hooks.
        self._is_prepared = False
        rate_before = record.rate
        record.rate = self._script.probe.read_rate()
        if self._has_stepped and record.rate != rate_before:
            self._on_new_rate(record)
        self._stepped_in_call = self.num_calls
        if not self._has_stepped:
            self._has_stepped = True
            record.first_rate = record.rate
            if (previous := self._previous) and previous.branch_step == record.branch_step:
                self._check_rate(previous, record.rate)
                record.first_rate = previous.first_rate
            _trained_models.add(self._script.model)
        if self._schedulers is not None:
            progress = self._progress()
            record.progress = progress.global_step, progress.share
            self._script.position.trainer = {_KEY: vars(record)}

    def _on_new_rate(self, record: _Record) -> None:
        """Looks for schedulers that set no ``initial_lr``, or that a later stage has created."""
        known = self._schedulers
        may_be_new = known and self._searched_in_call != self.num_calls and self._is_within_call
        if known is None or (may_be_new and not any(x[-1] for x in record.counts.values())):
            earlier = {name: weakref.ref(each) for name, each in (known or {}).items()}
            self._schedulers = known = None  # The script may have dropped them.
            self._schedulers = self._find_schedulers()
            self._searched_in_call = self.num_calls
            for name, scheduler in self._schedulers.items():
                if name not in earlier or earlier[name]() is not scheduler:
                    record.counts.pop(name, None)
                    record.origins[name] = self._count_fleet_steps(record) or 0
        self.is_rate_computed |= self._is_within_call and not self._schedulers

    def _find_schedulers(self) -> dict[str, Any]:
        """Returns the outermost schedulers of the optimizers, by names that outlast a restart."""
        # An optimizer does not know its schedulers. This search takes about 0.1 s, once.
        # A list of all objects would include a tuple that another thread builds, and break that.
        kinds = _list_scheduler_classes()
        found = {id(each): each for each in gc.get_referrers(*kinds) if type(each) in kinds}
        found |= {id(each): each for each in self._stateful}  # They may lie behind `gc.freeze`.
        parts = {id(part) for each in found.values() for part in parts_of(each)}
        named: dict[str, Any] = {}
        for index, optimizer in enumerate(self._optimizers):
            for key, scheduler in found.items():
                groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
                is_usable = key not in parts and (can_follow(scheduler) or is_plateau(scheduler))
                if groups is optimizer.param_groups and is_usable:
                    kind = f"{index} {type(scheduler).__name__}"
                    named[f"{kind} {sum(name.startswith(kind) for name in named)}"] = scheduler
        return named

    @property
    def _stateful(self) -> Collection[LRScheduler]:
        given = map(plain_scheduler, (self._script.options.stateful or {}).values())
        return [each for each in given if isinstance(each, LRScheduler)]

    def _continue(self, previous: _Record, schedulers: dict[str, Any]) -> None:
        """Moves the schedulers that the script has not restored to where they were."""
        progress = self._progress()
        is_parents = previous.branch_step != progress.branch_step
        # Only the same schedule continues in a branch. Another one is written for the branch.
        is_same = previous.first_rate == self._script.probe.read_rate()
        if is_parents and (self._begins_with_branch or progress.has_own_schedule or not is_same):
            return
        behind: dict[LRScheduler, int] = {}
        has_passes = self._passes().has_length
        has_end = progress.has_end or has_passes
        for name in previous.counts.keys() & schedulers.keys():
            scheduler = schedulers[name]
            count = previous.next_count(name, unknown_stride=int(not has_passes))
            # Only a run with a length says that training is to go on after the schedule's end.
            is_over = (is_parents or not has_end) and is_spent(scheduler, count)
            if not (is_over or self._is_restored(scheduler)):
                behind[scheduler] = count
        if self.is_optimizer_loaded:  # Its rates are from later, and must not decay twice.
            rewind([scheduler for scheduler in behind if not count_of(scheduler)])
        # A script that counts its own steps takes all of them again, and would overrun the end.
        self._move(behind, is_bounded=not has_end)
        for name in previous.plateaus.keys() & schedulers.keys():
            if not self._is_restored(schedulers[name]):
                load_plateau_state(schedulers[name], previous.plateaus[name])

    def _move(self, counts: Mapping[LRScheduler, int], *, is_bounded: bool) -> None:
        """Steps schedulers forward. With ``is_bounded``, they stop at their lengths from now on.

        One cycle always stops there, because samples that are trained again must not make it fail.
        """
        driver = ScheduleDriver(may_jump=False)
        for scheduler, count in counts.items():
            if (is_bounded or isinstance(scheduler, OneCycleLR)) and (span := span_of(scheduler)):
                self._bounded[scheduler] = span.length
            driver.add(scheduler)
            driver.aim(scheduler, min(count, self._bounded.get(scheduler, count)))
        driver.move()

    def _is_restored(self, scheduler: LRScheduler) -> bool:
        """Whether the script has moved a scheduler. One in ``stateful`` is as old as its file."""
        unmoved = 0 if self.is_optimizer_loaded else _MAX_SKIPPED_STEPS + self.num_calls
        return count_of(scheduler) > unmoved and scheduler not in self._stateful

    def _check_rate(self, previous: _Record, rate: float | None) -> None:
        if self._schedulers or self.is_optimizer_loaded or rate is None or previous.rate is None:
            return
        progress = self._progress()
        global_step, share = previous.progress
        # A rate that follows the run may be back at its start if the run is, or has hardly begun.
        if not progress.branch_step < global_step <= progress.global_step or progress.share < share:
            return
        is_close = math.isclose(rate, previous.rate, rel_tol=_RATE_TOLERANCE)
        if rate == previous.first_rate and not is_close:
            raise conflict(
                f"the learning rate was {previous.rate:.3g} before the restart and has begun again "
                f"at {rate:.3g}; compute it from learner.progress instead of a counter of the "
                "script, or use a scheduler of torch.optim"
            )


def _list_scheduler_classes() -> set[type]:
    """Returns PyTorch's and DeepSpeed's scheduler classes, with all that derive from them."""
    roots: list[type] = object.__subclasses__()
    kinds = [LRScheduler, *(x for x in roots if getattr(x, "__module__", "") == DEEPSPEED_MODULE)]
    for kind in kinds:
        kinds.extend(kind.__subclasses__())
    return set(kinds)
