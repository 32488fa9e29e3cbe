"""Decides where a trainer's own count of steps and epochs continues. See docs/integrations.md."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Count:
    """A trainer's place in its own plan. It is part of the record of its data shard.

    Attributes:
        step: inner steps towards the limit.
        epoch: the trainer's epoch, from 0.
        batch: the batches trained in it.
        limit: the step at which the trainer stops, or 0 if it has none.
        epoch_batches: batches per epoch, or 0 if that is unknown.
        step_batches: batches per step.
        totals: further counters of the trainer's library, by name.
        is_complete: whether the trainer has reached its limit.
        is_shifted: whether the trainer's epochs begin in the middle of the data's.
        stage: how often the script had trained this model to the end before.
        first_limit: the limit of its first stage, by which the script is recognized.
        local_step: the learner's, at this count.
        branch_step: that of the run in which it was recorded.
        has_own_schedule: whether the schedule begins at that step.
        late_steps: where the fleet's schedule stood when this count began.
    """

    step: int = 0
    epoch: int = 0
    batch: int = 0
    limit: int = 0
    epoch_batches: int = 0
    step_batches: int = 1
    totals: Mapping[str, int] = field(default_factory=dict)
    is_complete: bool = False
    is_shifted: bool = False
    stage: int = 0
    first_limit: int = 0
    local_step: int = 0
    branch_step: int = 0
    has_own_schedule: bool = False
    late_steps: float = 0

    @classmethod
    def read(cls, record: Mapping[str, Any]) -> Count | None:
        """Returns the count in a record, if it has one. Fields of later releases are ignored."""
        known = {x.name: record[x.name] for x in fields(cls) if x.name in record}
        return cls(**known) if known else None

    @property
    def epoch_steps(self) -> int:
        """Steps per epoch. The trainers end an epoch with a step, even if it has fewer batches."""
        return math.ceil(self.epoch_batches / self.step_batches)

    def after(self, num_steps: int) -> Count:
        """Returns the count after further steps of the usual size."""
        if num_steps <= 0:
            return self
        done = math.ceil(self.batch / self.step_batches) + num_steps
        epochs, steps = divmod(done, self.epoch_steps) if self.epoch_steps else (0, done)
        return replace(
            self,
            step=self.step + num_steps,
            epoch=self.epoch + epochs,
            batch=steps * self.step_batches,
            is_complete=0 < self.limit <= self.step + num_steps,
        )

    def is_past(self, other: Count) -> bool:
        """Whether this is a later stage of the same script in the same run."""
        is_same = (self.branch_step, self.first_limit) == (other.branch_step, other.first_limit)
        return is_same and self.stage > other.stage


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """What is known when a trainer starts. Steps are inner steps of a typical learner.

    Attributes:
        own: the trainer's count. It is at step 0 unless the trainer has loaded a checkpoint.
        counts_epochs: whether the limit follows from a number of epochs.
        is_same_data: whether the data continues where the record left it.
        decays: whether the learning-rate schedule is over at the limit.
        may_repeat: whether starting a complete trainer again may be meant to train it further.
        branch_schedule: the run's setting.
        parent_steps: the fleet's steps before this branch.
        fleet_steps: all its steps so far.
        run_steps: all its steps at the run's end, or infinity.
    """

    own: Count
    counts_epochs: bool = False
    is_same_data: bool = True
    decays: bool = False
    may_repeat: bool = False
    branch_schedule: str = "auto"
    parent_steps: float = 0
    fleet_steps: float = 0
    run_steps: float = math.inf


def continued(recorded: Count | None, start: Start) -> Count:
    """Returns the count with which a trainer goes on."""
    own = start.own
    is_new_branch = own.branch_step != (recorded.branch_step if recorded else 0)
    anew = replace(own, is_shifted=recorded is not None and start.is_same_data)
    if is_new_branch and _is_fine_tuning(recorded, start):
        return replace(anew, has_own_schedule=True)
    if recorded is None:
        return replace(own, late_steps=0 if own.step else start.fleet_steps)
    if is_new_branch:
        # The parent's steps must not keep a trainer from reaching the end of the run.
        needed = recorded.step + start.run_steps - start.fleet_steps
        is_short = start.run_steps <= own.limit < needed or 0 < own.limit <= recorded.step
        is_short |= recorded.is_complete and not own.limit  # It counts the epochs of a stream.
        if is_short or (start.counts_epochs and not start.is_same_data):
            return replace(anew, late_steps=0 if own.step else start.fleet_steps)
        return _moved(replace(recorded, has_own_schedule=False), start)
    if recorded.stage != own.stage or _is_another_job(recorded, start):
        return replace(anew, has_own_schedule=recorded.has_own_schedule)
    return _moved(recorded, start)


def _is_fine_tuning(recorded: Count | None, start: Start) -> bool:
    """Whether a branch's schedule is its own. Unless that is set, it must be unfit for the run."""
    if start.branch_schedule != "auto":
        return start.branch_schedule == "own"
    limit = start.own.limit
    if start.own.step or not start.decays or not 0 < limit < start.run_steps:
        return False
    if recorded is None:
        return limit <= start.parent_steps
    if start.is_same_data:
        return limit <= recorded.step
    fits_branch = start.counts_epochs and limit <= start.run_steps - start.parent_steps
    return fits_branch or limit <= max(recorded.step, start.parent_steps)


def _is_another_job(recorded: Count, start: Start) -> bool:
    if start.own.step:
        return False
    if start.is_same_data:
        return recorded.is_complete and start.may_repeat
    # Data that is only drawn in another order must not start the count again.
    has_other_plan = recorded.limit != start.own.limit
    if recorded.is_complete:
        return has_other_plan or start.may_repeat
    return has_other_plan and start.counts_epochs


def _moved(recorded: Count, start: Start) -> Count:
    """Returns the trainer's count at the recorded place, unless its checkpoint is further."""
    own = replace(
        start.own, has_own_schedule=recorded.has_own_schedule, late_steps=recorded.late_steps
    )
    if own.step > recorded.step:
        return replace(own, is_shifted=start.is_same_data)
    step, batch = recorded.step, recorded.batch
    is_resized = 0 < recorded.epoch_steps != own.epoch_steps > 0
    if is_resized:
        num_done = batch * own.epoch_steps // recorded.epoch_batches
        batch = num_done * own.step_batches
        if start.counts_epochs:
            step = recorded.epoch * own.epoch_steps + num_done
    return replace(
        own,
        step=step,
        epoch=recorded.epoch,
        batch=batch,
        totals=recorded.totals,
        is_complete=0 < own.limit <= step,
        is_shifted=recorded.is_shifted or is_resized,
    )
