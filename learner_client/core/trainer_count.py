"""Decides where a trainer's own count of steps and epochs continues. See docs/integrations.md."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from enum import Enum, auto
from typing import Any, Final, NamedTuple

_KNOWN_STAGES: Final = 16
"""The record of a data shard keeps the loaders of this many earlier trainers."""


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
        stage: as the script states it, or else how many trainers of this model had ended in its
            process.
        first_limit: the limit of its first stage, by which the script is recognized.
        local_step: the learner's, at this count.
        branch_step: the branch step of the run in which it was recorded.
        has_own_schedule: whether the schedule begins at that step.
        late_steps: where the fleet's schedule stood when this count began.
        plateaus: the state of each scheduler that follows a metric. A record may lack it.
        restored: the record at a restored snapshot, if the data since then is skipped.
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
    plateaus: Sequence[Mapping[str, Any]] = ()
    restored: Mapping[str, Any] | None = None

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

    def after_skip(self, *, follows_data: bool) -> Count:
        """Returns the count with which a trainer goes on, if a restore has skipped data.

        The trainer repeats the discarded steps, on later data. With ``follows_data``, those steps
        stay counted, because a trainer with a fixed number of epochs would otherwise repeat data.
        """
        before = Count.read(self.restored or {})
        if before is None or before.stage != self.stage or before.step >= self.step:
            return self
        if follows_data:
            return replace(self, plateaus=before.plateaus)
        return replace(before, is_shifted=True, local_step=self.local_step)

    def is_past(self, other: Count) -> bool:
        """Whether this is a later stage of the same script in the same run."""
        is_same = (self.branch_step, self.first_limit) == (other.branch_step, other.first_limit)
        return is_same and self.stage > other.stage


class Data(Enum):
    """What the record knows of a trainer's data."""

    LATEST = auto()
    """It has the samples that fed the last recorded step."""
    EARLIER = auto()
    """It has the samples of an earlier trainer."""
    COUNTED = auto()
    """It continues by a count, and its samples were not compared."""
    UNSEEN = auto()
    """The script, the trainer or the leases position it."""
    NEW = auto()
    """It begins at its first batch."""


class Role(Enum):
    """How a trainer relates to the one that wrote the record."""

    SAME = auto()
    """It continues that count."""
    PASSED = auto()
    """It came before that one, and takes no step."""
    OTHER = auto()
    """It has a count of its own."""


class Finding(NamedTuple):
    """A trainer's role. A ``doubt`` describes an outcome that the script may not have meant."""

    role: Role
    doubt: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """What is known when a trainer starts. Steps are inner steps of a typical learner.

    Attributes:
        own: the trainer's count. It is at step 0 unless the trainer has loaded a checkpoint.
        counts_epochs: whether the limit follows from a number of epochs.
        data: its training data.
        is_stage_stated: whether the script has given the stage.
        may_go_back: whether the record beats a later checkpoint, as after a snapshot's restore.
        decays: whether the learning-rate schedule is over at the limit.
        may_repeat: whether starting a complete trainer again may be meant to train it further.
        parent_steps: the fleet's steps before this branch.
        fleet_steps: all its steps so far.
        run_steps: all its steps at the run's end, or infinity.
    """

    own: Count
    counts_epochs: bool = False
    data: Data = Data.LATEST
    is_stage_stated: bool = False
    may_go_back: bool = False
    decays: bool = False
    may_repeat: bool = False
    parent_steps: float = 0
    fleet_steps: float = 0
    run_steps: float = math.inf

    @property
    def is_same_data(self) -> bool:
        """Whether the data continues where the record left it."""
        return self.data is not Data.NEW


def role_of(recorded: Count, start: Start) -> Finding:
    """Returns a trainer's role. Where its data proves too little, its number and limit decide.

    A script may run several trainers in turn, and each is a *stage*. After a restart it begins with
    the first again, while the run has recorded the count of the last that trained.
    """
    own = start.own
    if own.stage > recorded.stage:
        return Finding(Role.OTHER)
    if start.is_stage_stated:
        return Finding(Role.SAME if own.stage == recorded.stage else Role.PASSED)
    if own.stage < recorded.stage:
        return _role_before(recorded, start)
    if start.data in (Data.NEW, Data.EARLIER):
        if own.step:  # The trainer's checkpoint says that it continues.
            return Finding(Role.OTHER if recorded.is_complete else Role.SAME)
        if recorded.is_complete or (recorded.limit != own.limit and start.counts_epochs):
            return Finding(Role.OTHER, _counts_again(recorded, "it has other data"))
        # Data that is only drawn in another order must not start the count again.
        doubt = f"the trainer continues at step {recorded.step:,}, although it has other data"
        return Finding(Role.SAME, doubt)
    is_other_plan = (own.limit, own.epoch_steps) != (recorded.limit, recorded.epoch_steps)
    is_complete = not own.step and _moved(recorded, start).is_complete
    if is_complete and (start.may_repeat or is_other_plan):
        return Finding(Role.SAME, "the trainer has reached its limit before, and takes no step")
    return Finding(Role.SAME)


def _role_before(recorded: Count, start: Start) -> Finding:
    """Returns the role of a trainer whose inferred stage is earlier than the recorded one.

    Either the script has begun at its first stage again, or it skips the finished stages itself.
    """
    own = start.own
    data = start.data
    has_same_limit = own.limit == recorded.limit
    # A count is shifted if an earlier stage has read the same data.
    has_recorded_data = data is Data.LATEST and not recorded.is_shifted
    if has_recorded_data and has_same_limit:
        if recorded.is_complete and not recorded.is_past(own):
            return Finding(Role.OTHER, _counts_again(recorded, "it seems to be of another script"))
        return Finding(Role.SAME)
    is_untrained = data is Data.NEW and recorded.stage - own.stage <= _KNOWN_STAGES
    if recorded.is_past(own) and not (has_recorded_data or is_untrained):
        if data is Data.EARLIER:
            # Between two stages, the next one may be meant to read earlier data again.
            doubt = "the trainer takes no step, because an earlier one has trained its data"
            return Finding(Role.PASSED, doubt if recorded.is_complete else "")
        doubt = (
            f"the script's trainer number {own.stage + 1} takes no step, because number "
            f"{recorded.stage + 1} had begun before the restart"
        )
        return Finding(Role.PASSED, "" if data is Data.LATEST and not has_same_limit else doubt)
    if has_same_limit and not recorded.is_complete and data not in (Data.NEW, Data.EARLIER):
        return Finding(
            Role.SAME,
            f"the script's trainer number {own.stage + 1} continues the count of number "
            f"{recorded.stage + 1}, because its data does not tell them apart",
        )
    doubt = _counts_again(recorded, "nothing proves that this one is done")
    return Finding(Role.OTHER, "" if own.step else doubt)


def _counts_again(recorded: Count, cause: str) -> str:
    """Returns the warning for a trainer that does not continue the record."""
    return (
        f"the last trainer had taken {recorded.step:,} steps, and this one counts from 0 again, "
        f"because {cause}"
    )


def continued(recorded: Count, start: Start, role: Role) -> Count:
    """Returns the count with which a trainer goes on in the run of its record."""
    own = start.own
    if role is Role.PASSED:
        return replace(own.after(own.limit - own.step), is_complete=True)
    if role is Role.OTHER:
        return replace(_anew(recorded, start), has_own_schedule=recorded.has_own_schedule)
    return _moved(recorded, start)


def is_fine_tuning(recorded: Count | None, start: Start) -> bool:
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


def begun(recorded: Count | None, start: Start, *, has_own_schedule: bool) -> Count:
    """Returns the count of a trainer that has no record, or only one from its branch's parent."""
    own = start.own
    anew = _anew(recorded, start)
    if has_own_schedule:
        return replace(anew, has_own_schedule=True)
    if recorded is not None:
        # The parent's steps must not keep a trainer from reaching the end of the run.
        needed = recorded.step + start.run_steps - start.fleet_steps
        is_short = start.run_steps <= own.limit < needed or 0 < own.limit <= recorded.step
        is_short |= recorded.is_complete and not own.limit  # It counts the epochs of a stream.
        if not is_short and (start.is_same_data or not start.counts_epochs):
            return _moved(replace(recorded, has_own_schedule=False), start)
    return replace(anew, late_steps=0 if own.step else start.fleet_steps)


def _anew(recorded: Count | None, start: Start) -> Count:
    return replace(start.own, is_shifted=recorded is not None and start.is_same_data)


def _moved(recorded: Count, start: Start) -> Count:
    """Returns the trainer's count at the recorded place, unless its checkpoint is further."""
    own = replace(
        start.own, has_own_schedule=recorded.has_own_schedule, late_steps=recorded.late_steps
    )
    if own.step > recorded.step and not (start.may_go_back and start.is_same_data):
        return replace(own, is_shifted=start.is_same_data)
    step = recorded.step
    batch = recorded.batch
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
        plateaus=recorded.plateaus,
        is_complete=0 < own.limit <= step,
        is_shifted=recorded.is_shifted or is_resized,
    )
