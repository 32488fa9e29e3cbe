"""Moves learning-rate schedulers forward and back, for scripts and for trainers.

Most schedulers compute a rate from the optimizer's current one. They therefore go back by returning
to an earlier state and repeating their steps. All schedulers of one optimizer must do so together.
"""

import bisect
import heapq
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from torch.optim import Optimizer
from torch.optim import lr_scheduler as schedulers
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.errors import Reason
from learner_client.checkpoint.schedulers import (
    parts_of,
    plain_scheduler,
    rates_of,
    set_rates,
    step_of,
)
from learner_client.private_names import log_warning
from learner_client.services.spans import is_deepspeeds

_FAR_STEPS: Final = 100
"""Beyond this many steps, a scheduler with a closed form jumps instead of stepping."""

_MAX_SHARED_STEPS: Final = 1_000_000
"""Schedulers that share an optimizer jump only beyond this step, since a jump drops the others'
effect. In a schedule stretched to 10**9 steps, stepping would stall the training."""

_PLATEAU_STATE: Final = (
    *("best", "num_bad_epochs", "cooldown_counter", "last_epoch"),
    *("num_good_epochs", "warmup_counter"),
)
"""The attributes that ``ReduceLROnPlateau`` changes, and those that transformers' GreedyLR adds."""


class ScheduleDriver:
    """Moves each of its schedulers to a step: by a jump, or else by rewinding and stepping.

    Args:
        may_jump: whether to use closed forms. They are fast, but drop a rate that was set by hand.

    Attributes:
        is_moving: whether a call of a scheduler's ``step`` now comes from this driver.
    """

    def __init__(self, *, may_jump: bool) -> None:
        self.is_moving = False
        self._may_jump = may_jump
        self._groups: dict[int, _OptimizerSchedulers] = {}
        self._courses: dict[int, _Course] = {}

    def add(self, scheduler: LRScheduler) -> None:
        """Adds a scheduler, and saves its present state for later rewinds."""
        if id(scheduler) in self._courses:
            return
        key = id(scheduler.optimizer)
        if key not in self._groups:
            self._groups[key] = _OptimizerSchedulers(scheduler.optimizer, may_jump=self._may_jump)
        self._courses[id(scheduler)] = self._groups[key].add(scheduler)

    def aim(
        self,
        scheduler: LRScheduler,
        step: int,
        *,
        last_step: int | None = None,
        has_gone_back: bool = False,
    ) -> None:
        """Sets the step to which the next `move` brings a scheduler.

        Args:
            scheduler: one that was added.
            step: its position, from 0.
            last_step: the step at which the rate stops changing.
            has_gone_back: whether the run was restored. Otherwise a scheduler that is ahead and
                cannot jump waits. A new estimate of the run's length can put it ahead in any round,
                and repeating all steps is slow.
        """
        course = self._courses[id(scheduler)]
        course.target = step if last_step is None else min(step, last_step)
        course.steps_past_end = step - course.target
        course.may_rewind = has_gone_back

    def move(self) -> None:
        """Moves all schedulers to their steps, which sets the rates of their optimizers."""
        self.is_moving = True
        try:
            for group in self._groups.values():
                group.move()
        finally:
            self.is_moving = False

    def reset(self) -> None:
        """Returns the schedulers and the rates to the state in which they were added."""
        for group in self._groups.values():
            group.reset()


@dataclass(slots=True)
class _Course:
    """A scheduler, its step and state when it was added, and the step that it is to reach."""

    scheduler: LRScheduler
    first_step: int
    first_state: dict[str, Any] | None
    target: int
    steps_past_end: int = 0
    may_rewind: bool = False

    @property
    def distance(self) -> int:
        """The steps up to the target. It is negative if the scheduler is ahead."""
        return self.target - count_of(self.scheduler)

    def list_steps(self) -> Iterator[tuple[float, LRScheduler]]:
        """Yields a pair for each missing step: its fraction of the target, and the scheduler."""
        for step in range(count_of(self.scheduler), self.target):
            yield (step + 1) / max(self.target, 1), self.scheduler


class _OptimizerSchedulers:
    """The schedulers of one optimizer."""

    def __init__(self, optimizer: Optimizer, *, may_jump: bool) -> None:
        self._optimizer = optimizer
        self._may_jump = may_jump
        self._first_rates = rates_of(optimizer)
        self._courses: list[_Course] = []

    def add(self, scheduler: LRScheduler) -> _Course:
        if self._courses and self._is_resettable and self._knows_first_rates:
            moved = (c.scheduler for c in self._courses if count_of(c.scheduler) != c.first_step)
            own = [list(map(float, other.get_last_lr())) for other in moved]
            if rates_of(self._optimizer) in [self._first_rates, *own]:
                self.reset()  # The others may have moved without this one.
            else:  # Its creation has changed the rates since they were saved.
                self._first_rates = []
        step = count_of(scheduler)
        state = scheduler.state_dict() if isinstance(scheduler, LRScheduler) else None
        self._courses.append(_Course(scheduler, step, state, target=step))
        return self._courses[-1]

    @property
    def _is_resettable(self) -> bool:
        return all(course.first_state is not None for course in self._courses)

    @property
    def _knows_first_rates(self) -> bool:
        return len(self._first_rates) == len(self._optimizer.param_groups)

    def reset(self) -> None:
        for course in self._courses:
            if course.first_state is not None:
                course.scheduler.load_state_dict(dict(course.first_state))
        set_rates(self._optimizer, self._first_rates)

    def move(self) -> None:
        # Suppress PyTorch's warning about skipped rates. A late joiner skips them on purpose.
        self._optimizer._opt_called = True  # type: ignore[attr-defined]
        self._jump_where_possible()
        if any(course.may_rewind and course.distance < 0 for course in self._courses):
            self._go_back()
        self._take_steps()
        for course in self._courses:
            if course.steps_past_end and isinstance(course.scheduler, schedulers.LambdaLR):
                # It keeps counting, at the final rate.
                course.scheduler.last_epoch = course.target + course.steps_past_end

    def _jump_where_possible(self) -> None:
        for course in self._courses:
            if is_deepspeeds(course.scheduler):
                if course.distance:
                    course.scheduler.step(course.target - 1)
            elif self._should_jump(course):
                _jump(course.scheduler, course.target)

    def _should_jump(self, course: _Course) -> bool:
        if not self._may_jump or 0 <= course.distance <= _FAR_STEPS:
            return False
        return len(self._courses) == 1 or course.target > _MAX_SHARED_STEPS

    def _take_steps(self) -> None:
        """Steps the schedulers in turn, as a loop would, even if their steps differ in length."""
        missing = (course.list_steps() for course in self._courses)
        for _, scheduler in heapq.merge(*missing, key=lambda step: step[0]):
            scheduler.step()

    def _go_back(self) -> None:
        if not self._is_resettable:
            log_warning(
                Reason.SCHEDULE_NOT_FITTED,
                "the run has gone back, but a scheduler that is no LRScheduler cannot, so the "
                "learning rate holds until the run has caught up; restart this learner",
            )
            return
        before = rates_of(self._optimizer)
        # A saved state is exact for any subclass, but cannot lead to a step before it.
        if self._knows_first_rates and all(c.first_step <= c.target for c in self._courses):
            self.reset()
            num_known = len(before)
        else:
            rewind([course.scheduler for course in self._courses])
            num_known = sum("initial_lr" in group for group in self._optimizer.param_groups)
        self._jump_where_possible()
        self._take_steps()
        # A group that was added later has no first rate, and must not decay a second time.
        set_rates(self._optimizer, rates_of(self._optimizer)[:num_known] + before[num_known:])


def can_follow(scheduler: object) -> bool:
    """Whether a scheduler is a function of a step count, and needs no metric."""
    scheduler = plain_scheduler(scheduler)
    if isinstance(scheduler, schedulers.ChainedScheduler):
        parts = parts_of(scheduler)
        return bool(parts) and all(map(can_follow, parts))
    return is_deepspeeds(scheduler) or (
        isinstance(scheduler, LRScheduler)
        and not isinstance(scheduler, schedulers.ReduceLROnPlateau)
        and hasattr(scheduler, "last_epoch")
    )


def rewind(several: Sequence[LRScheduler]) -> None:
    """Resets schedulers to step 0 without a saved state. It skips any that need a metric."""
    counting = [x for x in several if can_follow(x) and not is_deepspeeds(x)]
    for optimizer in {x.optimizer for x in counting}:
        set_rates(optimizer, [x.get("initial_lr", x["lr"]) for x in optimizer.param_groups])
        optimizer._opt_called = True  # type: ignore[attr-defined]
    for scheduler in counting:
        _take_first_step(scheduler)


def _take_first_step(scheduler: LRScheduler) -> None:
    parts = parts_of(scheduler)
    if isinstance(scheduler, schedulers.SequentialLR):
        scheduler.last_epoch = 0
        _rewind_waiting(parts[1:])
        parts = parts[:1]
    for part in parts:
        _take_first_step(part)
    if isinstance(scheduler, schedulers.CosineAnnealingWarmRestarts):
        scheduler.step(0)
    elif not parts:
        scheduler.last_epoch = -1
        # Where PyTorch has this method, an ordinary step would already decay the rate.
        getattr(scheduler, "_initial_step", scheduler.step)()
    else:
        scheduler._last_lr = parts[-1].get_last_lr()


def _rewind_waiting(parts: Sequence[LRScheduler]) -> None:
    """Resets the later parts of a sequence, because a milestone resets only their step count."""
    for part in parts:
        if isinstance(part, schedulers.CosineAnnealingWarmRestarts):
            part.T_cur = 0
            part.T_i = part.T_0


def count_of(scheduler: LRScheduler) -> int:
    """Returns the steps that a scheduler has taken, also one of DeepSpeed's."""
    if is_deepspeeds(scheduler):
        return int(vars(scheduler)["last_batch_iteration"]) + 1  # They count from -1.
    return step_of(scheduler)


def _jump(scheduler: Any, step: int) -> bool:  # noqa: ANN401 - PyTorch has no public way
    """Jumps a scheduler to a step. Returns False if each rate depends on the previous one."""
    groups = scheduler.optimizer.param_groups
    if isinstance(scheduler, schedulers.SequentialLR) and parts_of(scheduler):
        index = bisect.bisect(scheduler._milestones, step)
        part = scheduler._schedulers[index]
        if not _jump(part, step - [0, *scheduler._milestones][index]):
            return False
        _rewind_waiting(scheduler._schedulers[index + 1 :])
        scheduler.last_epoch = step
        scheduler._last_lr = part.get_last_lr()
    elif isinstance(scheduler, schedulers.LambdaLR | schedulers.OneCycleLR):
        scheduler.last_epoch = step - 1
        scheduler.step()
    elif hasattr(scheduler, "_get_closed_form_lr") and len(scheduler.base_lrs) == len(groups):
        scheduler.last_epoch = step
        scheduler._last_lr = scheduler._get_closed_form_lr()
        set_rates(scheduler.optimizer, scheduler._last_lr)
    else:
        return False
    return True


def is_plateau(scheduler: object) -> bool:
    """Whether a scheduler changes the rate when a metric stops improving."""
    return hasattr(scheduler, "num_bad_epochs") and not can_follow(scheduler)


def plateau_state(scheduler: Any) -> dict[str, Any]:  # noqa: ANN401 - they share no base class
    """Returns what the metric has changed in a scheduler and its rates, as JSON values."""
    optimizer = scheduler.optimizer
    return {name: vars(scheduler)[name] for name in _PLATEAU_STATE if name in vars(scheduler)} | {
        "rates": [float(group["lr"]) for group in optimizer.param_groups],
        "given_rate": _given_rate(scheduler),
    }


def load_plateau_state(scheduler: Any, state: Mapping[str, Any]) -> None:  # noqa: ANN401
    """Loads a `plateau_state`. If the script's ``lr`` has changed, the rates scale with it."""
    vars(scheduler).update({name: state[name] for name in _PLATEAU_STATE if name in state})
    given_now = _given_rate(scheduler)
    given_before = state["given_rate"]
    factor = given_now / given_before if given_now and given_before else 1
    set_rates(scheduler.optimizer, [rate * factor for rate in state["rates"]])
    scheduler._last_lr = [group["lr"] for group in scheduler.optimizer.param_groups]


def _given_rate(scheduler: LRScheduler) -> float:
    """Returns the ``lr`` that the script gave the optimizer, or 0 if that is unknown.

    It lies in the defaults, which no checkpoint changes. A tensor there is of no use, because the
    scheduler changes it in place.
    """
    rate = getattr(scheduler.optimizer, "defaults", {}).get("lr")
    return rate if isinstance(rate, float) else 0.0
