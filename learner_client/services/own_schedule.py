"""Continues the learning-rate schedule of a loop that steps its schedulers itself.

A restarted script creates its schedulers anew, at their first rate. Their counts therefore go into
the data position's record, which reaches both the checkpoints and the leader.

1. `OwnSchedule.on_join` takes the record of the previous process.
2. Just before the first optimizer step, the schedulers move to the recorded counts. No earlier
   moment would do: a script may create or restore a scheduler anywhere before that step.
3. `OwnSchedule.on_step` renews the record. A loop with a constant rate has none.

If the sites share the passes that the script has asked for, each takes only a part of the steps
that it has planned. A scheduler that moves at every step is then kept at the fleet's steps.

A rate that the script computes from a counter of its own cannot be continued, and stops the loop.
"""

from __future__ import annotations

import contextlib
import gc
import math
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.values.endings import RunProgress
from learner_client.checkpoint.schedulers import apply_rates, parts_of, plain_scheduler
from learner_client.model.devices import is_capturing
from learner_client.model.optimizers import hookable_layers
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
from learner_client.services.spans import find_span, is_deepspeeds, is_spent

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
        origin: the fleet's steps at which the schedulers began.
        counts: by the name of each scheduler, its count before the last optimizer step, followed by
            how far the loop had moved it before each of the last two.
        plateaus: by name, the state of each scheduler that follows a metric.
    """

    first_rate: float | None = None
    rate: float | None = None
    progress: Sequence[float] = (0, 0)
    branch_step: int = 0
    origin: float = 0
    counts: dict[str, list[int]] = field(default_factory=dict)
    plateaus: dict[str, dict[str, Any]] = field(default_factory=dict)

    def stride(self, name: str) -> int:
        """Returns how far the loop moves a scheduler at every step; 0 for one of epochs."""
        _, *strides = self.counts[name]
        return max(min(strides), 0) if len(strides) == 2 else 0

    def next_count(self, name: str) -> int:
        """Returns a scheduler's count for the next step."""
        count, *strides = self.counts[name]
        return count + max(min(strides, default=1), 0)


class OwnSchedule:
    """Records and restores the schedulers of a process's optimizers. Every rank has one.

    Args:
        script: the process's declarations and services.
        optimizers: those that the script has passed.
        progress: returns the run's progress.

    Attributes:
        fleet_steps: returns the steps that one process would have needed for the fleet's samples,
            or None unless the sites share the script's passes.
    """

    def __init__(
        self, script: Script, optimizers: Sequence[Optimizer], progress: Callable[[], RunProgress]
    ) -> None:
        self.fleet_steps: Callable[[], float | None] = lambda: None
        self._script = script
        self._optimizers = [each for each in optimizers if hasattr(each, "param_groups")]
        self._progress = progress
        self._record: _Record | None = None  # None while it is off.
        self._previous: _Record | None = None
        self._schedulers: dict[str, Any] | None = None  # None until they have been looked for.
        self._bounded: dict[LRScheduler, int] = {}
        self._final_states: dict[LRScheduler, dict[str, Any]] = {}
        self._hooks = contextlib.ExitStack()
        self._is_optimizer_loaded = self._has_stepped = self._is_prepared = False
        self._begins_with_branch = self._is_stage = False

    def before_join(self, *, restores_itself: bool) -> None:
        """Notes whether the script has loaded a checkpoint of its own."""
        has_state = any(getattr(each, "state", None) for each in self._optimizers)
        self._is_optimizer_loaded = restores_itself or has_state

    def on_join(self, *, begins_with_branch: bool) -> None:
        """Turns it on. With ``begins_with_branch``, a parent run's schedule is not continued."""
        if not self._optimizers:
            return
        self._record = _Record(branch_step=self._progress().branch_step)
        self._begins_with_branch = begins_with_branch
        stored = self._script.position.trainer
        # A restore that skips data keeps the newest record, and adds the snapshot's.
        previous = (stored.get("restored") or stored).get(_KEY)
        self._is_stage = self._script.model in _trained_models
        if previous and not self._is_stage:
            self._previous = _Record(**previous)
        stored.pop(_KEY, None)
        uncompiled: Callable[..., Callable[..., None]] = torch.compiler.disable
        for layer in (layer for each in self._optimizers for layer in hookable_layers(each)):
            self._hooks.enter_context(layer.register_step_pre_hook(uncompiled(self._prepare)))

    def on_leave(self) -> None:
        """Removes the hooks."""
        self._hooks.close()

    def _prepare(self, *_: object) -> None:
        """Sets the rates for an inner step, before the first of its optimizers steps."""
        if (record := self._record) is None or self._is_prepared or is_capturing():
            return
        self._is_prepared = True
        if not self._has_stepped:
            self._begin(record)
        counting = {}
        for name, scheduler in (self._schedulers or {}).items():
            if is_plateau(scheduler):
                record.plateaus[name] = plateau_state(scheduler)
                continue
            counting[name] = scheduler
            count = count_of(scheduler)
            before, *strides = record.counts.get(name) or [count]
            if name in record.counts:
                strides = [*strides[-1:], count - before]
            record.counts[name] = [count, *strides]
        if counting and (fleet_steps := self.fleet_steps()) is not None:
            steps = fleet_steps - record.origin
            targets = {each: int(steps * record.stride(name)) for name, each in counting.items()}
            behind = {each: count for each, count in targets.items() if count > count_of(each)}
            self._move(behind, is_bounded=True)
        self._hold_at_end()
        for name, scheduler in counting.items():
            record.counts[name][0] = count_of(scheduler)

    def _begin(self, record: _Record) -> None:
        """Looks for schedulers before the first step, and continues the recorded ones."""
        groups = (group for each in self._optimizers for group in each.param_groups)
        if self._previous or any("initial_lr" in group for group in groups):
            self._schedulers = self._find_schedulers()
        if self._is_stage:
            record.origin = self.fleet_steps() or 0
        if self._previous is not None and self._schedulers:
            self._continue(self._previous, self._schedulers)
            if self._previous.branch_step == record.branch_step:
                record.counts = dict(self._previous.counts)
                record.origin = self._previous.origin

    def _hold_at_end(self) -> None:
        """Takes back the loop's steps past a bound. A cosine would rise, and one cycle fail."""
        for scheduler, length in self._bounded.items():
            if count_of(scheduler) >= length:
                state = self._final_states.setdefault(scheduler, scheduler.state_dict())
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
        record.rate = self._script.probe.read_rate()
        if not self._has_stepped:
            self._has_stepped = True
            record.first_rate = record.rate
            if (previous := self._previous) and previous.branch_step == record.branch_step:
                self._check_rate(previous, record.rate)
                record.first_rate = previous.first_rate
            _trained_models.add(self._script.model)
        if self._schedulers is None and record.rate != record.first_rate:
            self._schedulers = self._find_schedulers()  # Not every kind sets ``initial_lr``.
            record.origin = self.fleet_steps() or 0
        if self._schedulers is not None:
            progress = self._progress()
            record.progress = progress.global_step, progress.share
            self._script.position.trainer = {_KEY: vars(record)}

    def _find_schedulers(self) -> dict[str, Any]:
        """Returns the outermost schedulers of the optimizers, by names that outlast a restart."""
        # An optimizer does not know its schedulers. This search takes about 0.1 s, once.
        objects = gc.get_objects()
        examples = {type(each): each for each in objects}
        kinds = {
            kind
            for kind, example in examples.items()
            if issubclass(kind, LRScheduler) or is_deepspeeds(example)
        }
        found = {id(each): each for each in objects if type(each) in kinds}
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
        for name in previous.counts.keys() & schedulers.keys():
            scheduler = schedulers[name]
            count = previous.next_count(name)
            # Only a run with a length says that training is to go on after the schedule's end.
            is_over = (is_parents or not progress.has_end) and is_spent(scheduler, count)
            if not (is_over or self._is_restored(scheduler)):
                behind[scheduler] = count
        if self._is_optimizer_loaded:  # Its rates are from later, and must not decay twice.
            rewind([scheduler for scheduler in behind if not count_of(scheduler)])
        # A script that counts its own steps takes all of them again, and would overrun the end.
        self._move(behind, is_bounded=not progress.last_step and not progress.total_tokens)
        for name in previous.plateaus.keys() & schedulers.keys():
            if not self._is_restored(schedulers[name]):
                load_plateau_state(schedulers[name], previous.plateaus[name])

    def _move(self, counts: Mapping[LRScheduler, int], *, is_bounded: bool) -> None:
        """Steps schedulers forward. With ``is_bounded``, they stop at their lengths from now on."""
        driver = ScheduleDriver(may_jump=False)
        for scheduler, count in counts.items():
            if is_bounded and (span := find_span(scheduler)):
                self._bounded[scheduler] = span.length
            driver.add(scheduler)
            driver.aim(scheduler, min(count, self._bounded.get(scheduler, count)))
        driver.move()

    def _is_restored(self, scheduler: LRScheduler) -> bool:
        """Whether the script has moved a scheduler. One in ``stateful`` is as old as its file."""
        unmoved = 0 if self._is_optimizer_loaded else _MAX_SKIPPED_STEPS
        return count_of(scheduler) > unmoved and scheduler not in self._stateful

    def _check_rate(self, previous: _Record, rate: float | None) -> None:
        if self._schedulers or self._is_optimizer_loaded or rate is None or previous.rate is None:
            return
        progress = self._progress()
        global_step, share = previous.progress
        # A rate that follows the run may be back at its start if the run is, or has hardly begun.
        if not progress.branch_step < global_step <= progress.global_step or progress.share < share:
            return
        is_close = math.isclose(rate, previous.rate, rel_tol=_RATE_TOLERANCE)
        if rate == previous.first_rate and not is_close:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"the learning rate was {previous.rate:.3g} before the restart and has begun again "
                f"at {rate:.3g}; compute it from learner.progress or learner.local_step instead of "
                "a counter of the script, or use a scheduler of torch.optim",
            )
