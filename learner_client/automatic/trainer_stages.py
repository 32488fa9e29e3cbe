"""Decides which of a script's trainers a record belongs to, where their data does not prove it.

A script may run several trainers in turn, and each is a *stage*. After a restart it begins with the
first again, while the run has recorded the step count of the last that trained. A starting
trainer's *role* is ``SAME`` if it continues that count, ``PASSED`` if it came earlier and takes no
step, and ``OTHER`` if it counts from 0. Its data fed the last recorded step (``LATEST``), only
earlier ones (``EARLIER``), or none (``NEW``).
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from decoupled_diloco.errors import Reason
from learner_client.core.trainer_count import Count, Data, Finding, Role, Start, counts_again
from learner_client.services.script import Guess
from learner_client.services.trainer_record import STAGE_ADVICE

_KNOWN_STAGES: Final = 16
"""The record of a data shard keeps the loaders of this many earlier trainers."""


class TrainerStages(Guess):
    """Recognizes a trainer by its number in the process, its limit and its schedule."""

    name = "trainer_stages"

    def revise(self, recorded: Count, start: Start, proven: Finding) -> Finding:
        """Returns the trainer's role, and warns if that is not the proven one."""
        guessed = guess_role(recorded, start, proven.role)
        if guessed.role is proven.role:
            return proven
        if guessed.doubt:
            self.warn(Reason.TRAINER_LENGTH, f"{guessed.doubt}; {STAGE_ADVICE}")
        return Finding(guessed.role)

    def count_without_record(self, start: Start, local_step: int) -> Count:
        """Credits a trainer with the steps that this learner took without recording a count."""
        self.warn(
            Reason.TRAINER_LENGTH,
            f"the data shard has {local_step:,} steps but no record of a trainer, so they count as "
            "this trainer's; to choose its step, resume from its checkpoint",
        )
        return replace(start.own, branch_step=0).after(local_step)


def guess_role(recorded: Count, start: Start, proven: Role) -> Finding:
    """Returns the likeliest role of a trainer whose stage the script has not stated."""
    own = start.own
    if recorded.is_past(own):  # The record is of a later stage of the same script.
        is_recorded_one = start.data is Data.LATEST and not recorded.is_shifted
        is_untrained = start.data is Data.NEW and recorded.stage - own.stage <= _KNOWN_STAGES
        if is_recorded_one or is_untrained:
            return Finding(proven)
        return Finding(
            Role.PASSED,
            f"the script's trainer number {own.stage + 1} takes no step, because number "
            f"{recorded.stage + 1} had begun before the restart",
        )
    if own.stage < recorded.stage and recorded.is_complete:
        return Finding(Role.OTHER, counts_again(recorded, "it seems to be of another script"))
    if own.stage != recorded.stage or own.step:
        return Finding(proven)
    if start.data not in (Data.NEW, Data.EARLIER):
        if recorded.is_complete and start.may_repeat:  # As in a chain of jobs.
            return Finding(Role.OTHER, counts_again(recorded, "that one was complete"))
        return Finding(proven)
    if recorded.is_complete or (recorded.limit != own.limit and start.counts_epochs):
        return Finding(proven)
    # Data that is only drawn in another order must not start the count again.
    return Finding(
        Role.SAME, f"the trainer continues at step {recorded.step:,}, although it has other data"
    )
