"""Decides that a branch begins a schedule of its own, under ``branch_schedule = auto``.

A branch normally continues the learning-rate schedule of its parent run. A fine-tuning script has a
short schedule, which would then be over before the first step, so the script would train at a rate
of 0.
"""

from __future__ import annotations

from typing import Final

from torch.optim import lr_scheduler as schedulers
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.errors import Reason
from learner_client.automatic.schedule_length import inferred_span
from learner_client.checkpoint.schedulers import parts_of
from learner_client.core.trainer_count import Count, Start
from learner_client.services.script import Guess

_NEGLIGIBLE: Final = 1e-3
"""A schedule that ends above this fraction of its peak rate may be meant to stay there."""


class FineTuning(Guess):
    """Takes a branch for a fine-tuning if its schedule cannot be meant to continue the parent's."""

    name = "fine_tuning"

    def on_join(self) -> None:
        """Lets the schedule and the trainers ask where a branch's schedule begins."""
        self.script.schedule.branches = self

    def restarts_scheduler(self, scheduler: LRScheduler, step: int) -> bool:
        """Whether a scheduler that the parent has left at a step begins again. If so, it warns."""
        if restarts := is_spent(scheduler, step):
            self._warn_of(f"its {type(scheduler).__name__} has decayed to nothing by step {step:,}")
        return restarts

    def restarts_trainer(self, recorded: Count | None, start: Start) -> bool:
        """Whether a trainer's steps, epochs and schedule begin again. If so, it warns."""
        if restarts := _is_fine_tuning(recorded, start):
            self._warn_of(f"the trainer's {start.own.limit:,} steps do not fit its parent's count")
        return restarts

    def _warn_of(self, cause: str) -> None:
        self.warn(
            Reason.SCHEDULE_NOT_FITTED,
            f"this branch is taken for a fine-tuning, and its schedule begins at the branch, "
            f"because {cause}; to declare it, set branch_schedule = own or parent",
        )


def is_spent(scheduler: LRScheduler, step: int) -> bool:
    """Whether a schedule has decayed to nothing by a step, so that it cannot be meant to go on."""
    if (phases := inferred_span(scheduler)) is not None and step < phases.length:
        return False
    match scheduler:
        case schedulers.CosineAnnealingLR():
            return bool(scheduler.eta_min <= _NEGLIGIBLE * max(scheduler.base_lrs))
        case schedulers.LinearLR():
            return scheduler.end_factor <= _NEGLIGIBLE
        case schedulers.LambdaLR() if phases is not None:
            return all(factor(phases.length) <= _NEGLIGIBLE for factor in scheduler.lr_lambdas)
        case schedulers.LambdaLR():  # A second warm-up would have left 0 after one step.
            return all(factor(x) <= 0 for x in (step, step + 1) for factor in scheduler.lr_lambdas)
        case schedulers.SequentialLR() if parts_of(scheduler):
            rest = step - max(scheduler._milestones, default=0)
            return rest > 0 and is_spent(scheduler._schedulers[-1], rest)
    return isinstance(scheduler, schedulers.OneCycleLR | schedulers.PolynomialLR)


def _is_fine_tuning(recorded: Count | None, start: Start) -> bool:
    """Whether a new trainer's step limit seems to cover only the branch, and not the whole run.

    Args:
        recorded: the count of the parent's trainer, if there is one.
        start: the new trainer's limit and data, and the steps of the parent and of the whole run.
    """
    limit = start.own.limit
    if start.own.step or not start.decays or not 0 < limit < start.run_steps:
        return False
    if recorded is None:
        return limit <= start.parent_steps
    if start.is_same_data:
        return limit <= recorded.step
    fits_branch = start.counts_epochs and limit <= start.run_steps - start.parent_steps
    return fits_branch or limit <= max(recorded.step, start.parent_steps)
