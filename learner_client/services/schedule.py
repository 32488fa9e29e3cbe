"""Steps a script's learning-rate schedulers with the run."""

import functools
import math
from collections.abc import Iterable, Sequence
from typing import Any, Final, SupportsFloat

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau

from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import OWN_SCHEDULE_ADVICE, RunProgress
from learner_client.checkpoint.schedulers import (
    apply_rates,
    plain_scheduler,
    rates_of,
    set_rates,
    step_of,
)
from learner_client.services.schedule_driver import ScheduleDriver, can_follow
from learner_client.services.spans import is_spent, span_of

FINE_TUNING_WARNING: Final = (
    "this branch is taken for a fine-tuning, and its schedule begins at the branch, because it "
    "does not fit the parent's steps; to declare it, set branch_schedule = own or parent"
)

_BRANCH_MARK: Final = "diloco_branch_step"
"""An attribute that is saved with a scheduler, and tells a branch's state from its parent's."""


class GlobalSchedule:
    """Steps learning-rate schedulers with the run, so that all learners are in phase.

    Args:
        scheduler: one or several, which all stand at the same step.
        num_steps: see ``scheduler_steps`` of ``Learner``.

    Attributes:
        is_own: whether the schedule begins at the run's branch.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a scheduler that is not a function of a step count,
            or for invalid ``num_steps``.
    """

    def __init__(
        self, scheduler: LRScheduler | Sequence[LRScheduler] | None, num_steps: int | None = None
    ) -> None:
        given = scheduler if isinstance(scheduler, Sequence) else [scheduler]
        self._schedulers = [plain_scheduler(each) for each in given if each is not None]
        self.has_schedulers = bool(self._schedulers)
        self._left_at: list[int] | None = None
        self._step = 0
        self._driver = ScheduleDriver(may_jump=False)
        for each in self._schedulers:
            is_chain = isinstance(each, ChainedScheduler) and can_follow(each)
            if isinstance(each, ReduceLROnPlateau) or not (is_chain or hasattr(each, "last_epoch")):
                raise invalid(
                    f"{type(each).__name__} cannot follow the global step; give a scheduler that "
                    "counts its steps and needs no metric"
                )
        is_count = isinstance(num_steps, SupportsFloat) and 1 <= float(num_steps) < math.inf
        if num_steps is not None and not (self._schedulers and is_count):
            raise invalid(
                f"scheduler_steps is {num_steps!r}; give a number of at least 1, and a scheduler"
            )
        self._num_steps = num_steps
        self._created: list[tuple[LRScheduler, dict[str, Any]]] = []
        self._continued: list[tuple[LRScheduler, dict[str, Any]]] = []
        self.is_own = self._awaits_length = False

    def watch(self, stateful: Iterable[object]) -> None:
        """Saves the initial states of the schedulers in ``stateful``, for a branch to restart."""
        plain = map(plain_scheduler, stateful)
        self._created = [(x, x.state_dict()) for x in plain if isinstance(x, LRScheduler)]

    def fit(self, run: RunSettings, progress: RunProgress) -> str:
        """Decides where the schedule begins. Returns and raises as `_check_length`."""
        self._awaits_length = run.epochs > 0 and not run.has_end
        of_length = self._check_length(run)
        return self._enter_branch(run, progress) or of_length

    def _enter_branch(self, run: RunSettings, progress: RunProgress) -> str:
        first = progress.branch_step
        if not first or (choice := run.branch_schedule) == "parent":
            return ""
        at_branch = progress._replace(global_step=first, num_tokens=progress.branch_tokens)
        step = self.step_at(at_branch)
        # A fine-tuning's short schedule would be over before its first step, at a rate of 0.
        has_restarted = choice != "own" and any(is_spent(each, step) for each in self._schedulers)
        # So would one that has just as many steps as the branch, if it counted the parent's too.
        has_restarted |= choice != "own" and self._stated_steps == progress.last_step - first
        self.is_own = choice == "own" or has_restarted
        has_ended = not self.is_own and 0 < (self._stated_steps or 0) <= step
        for scheduler, created in self._created:
            is_parents = getattr(scheduler, _BRANCH_MARK, 0) != first
            if is_parents and (self.is_own or is_spent(scheduler, step_of(scheduler))):
                has_restarted |= not self.is_own
                scheduler.load_state_dict(dict(created))
                apply_rates(scheduler)
            elif is_parents:
                self._continued.append((scheduler, created))
                if span := span_of(scheduler):
                    has_ended |= 0 < span.length <= step_of(scheduler)
            setattr(scheduler, _BRANCH_MARK, first)
        if has_ended:
            return f"its schedule has ended before this branch began; {OWN_SCHEDULE_ADVICE}"
        return FINE_TUNING_WARNING if has_restarted else ""

    def restart_if_own(self, progress: RunProgress) -> None:
        """Resets the schedulers that `fit` left at the parent's step, if the data proves new."""
        while progress.has_own_schedule and self._continued:
            scheduler, created = self._continued.pop()
            scheduler.load_state_dict(dict(created))
            apply_rates(scheduler)

    def part_of(self, progress: RunProgress) -> RunProgress:
        """Returns the part of a run's progress that the schedule covers."""
        return progress.since_branch() if self.is_own or progress.has_own_schedule else progress

    @property
    def num_steps(self) -> int | None:
        """The length of the schedule, if it is spread over the run."""
        return self._num_steps or self._stated_steps

    @functools.cached_property
    def _stated_steps(self) -> int | None:
        spans = filter(None, map(span_of, self._schedulers))
        return max((span.length for span in spans), default=None)

    def _check_length(self, run: RunSettings) -> str:
        """Returns a warning if the schedulers cannot end with the run, or an empty text.

        A function of the step can be written for a length in global steps, but for no other.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` for a schedule of no steps in such a run.
        """
        if not ((run.total_tokens or self._awaits_length) and self._schedulers) or self._num_steps:
            return ""
        if self._stated_steps is None:
            return (
                f"its {type(self._schedulers[0]).__name__} states no length, so it is stepped once "
                "per global step; if it should end with the run, pass its length to the learner "
                "as scheduler_steps"
            )
        if self._stated_steps < 1:
            raise conflict(
                f"the schedule has {self._stated_steps} steps, and total_global_steps is 0 in a "
                "run with total_tokens or epochs; give it any length, such as 10000, which is then "
                "spread over the run"
            )
        return ""

    def step_at(self, progress: RunProgress) -> int:
        """Returns the schedulers' step for a position in the run."""
        length = self.num_steps
        if length and progress.has_end:
            return progress.step_of(length)
        # The first call of ``batches`` may yet set the length. Some schedulers fail past their end.
        if length and self._awaits_length:
            return min(progress.global_step, int(length))
        return progress.global_step

    def follow(self, target: int) -> None:
        """Moves the schedulers to a step. If they joined ahead of the run, they wait for it there.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if other code has stepped a scheduler.
        """
        if not self._schedulers:
            return
        # A scheduler that is also in ``stateful`` may have gone back with the run.
        if self._left_at is not None and self._positions() > self._left_at:
            raise conflict(
                "the Learner steps the scheduler, once per global step; take scheduler.step() out "
                "of the loop"
            )
        if self._left_at is None:
            self._drop_loaded_rates(target)
            self._driver = self._create_driver()
        # Schedulers that still wait for the run have taken none of the discarded steps.
        has_gone_back = target < self._step and min(self._positions()) <= self._step
        for scheduler in self._schedulers:
            self._driver.aim(scheduler, target, has_gone_back=has_gone_back)
        self._driver.move()
        self._step = target
        self._left_at = self._positions()

    def _drop_loaded_rates(self, target: int) -> None:
        """Resets the optimizer's rates to step 0 if they were loaded from later in this schedule.

        A script may load its optimizer and not its schedulers, which would then decay those rates a
        second time. Any other rate is the script's choice, and stays.
        """
        have_states = all(isinstance(scheduler, LRScheduler) for scheduler in self._schedulers)
        if not target or any(self._positions()) or not have_states:
            return
        loaded = self._rates()
        if {x.optimizer: x.get_last_lr() for x in self._schedulers} == loaded:
            return
        for scheduler in self._schedulers:
            apply_rates(scheduler)
        trial = self._create_driver()
        is_on_schedule = False
        for step in range(1, target + 1):
            for scheduler in self._schedulers:
                trial.aim(scheduler, step)
            trial.move()
            if is_on_schedule := self._rates() == loaded:
                break
        trial.reset()
        if not is_on_schedule:
            for optimizer, rates in loaded.items():
                set_rates(optimizer, rates)

    def _create_driver(self) -> ScheduleDriver:
        # Stepping matches a plain loop bit for bit, and keeps a rate that the script has set.
        driver = ScheduleDriver(may_jump=False)
        for scheduler in self._schedulers:
            driver.add(scheduler)
        return driver

    def _rates(self) -> dict[Optimizer, list[float]]:
        return {each.optimizer: rates_of(each.optimizer) for each in self._schedulers}

    def _positions(self) -> list[int]:
        return [step_of(scheduler) for scheduler in self._schedulers]
