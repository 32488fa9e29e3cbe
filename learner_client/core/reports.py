"""Step reports. Reports that have not been sent yet are merged into one."""

from dataclasses import replace
from typing import NamedTuple

from decoupled_diloco.values.data_sources import LeasePlaces
from decoupled_diloco.values.fingerprints import Opening
from decoupled_diloco.values.frequent import frequent


class LoaderNotes(NamedTuple):
    """The record of the script's data loaders after a local step, as two texts for each rank."""

    local_step: int
    starts: tuple[str, ...]
    places: tuple[str, ...]


class Signals(NamedTuple):
    """The newest observations of the training loop. Every report carries them.

    Attributes:
        learning_rate: the highest rate of the last step, if it is known.
        opening: this process's opening, once it is known.
        first_opening: the opening of the learner's first process, if a checkpoint had it.
        loaders: None if the script has given ``batches`` no loader.
        epochs: passes over the data shard; 0 in the first one if its length is unknown.
        steps_left: the steps until the trainer's limit, if it has one.
        uses_muon: whether Muon or one of its kind trains most of the matrices.
    """

    learning_rate: float | None = None
    opening: Opening | None = None
    first_opening: Opening | None = None
    loaders: LoaderNotes | None = None
    epochs: float | None = None
    steps_left: int | None = None
    uses_muon: bool = False


@frequent
class StepReport:
    """A learner's report on one or more inner steps.

    Attributes:
        local_step: local step after them.
        num_steps: inner steps since the previous report.
        num_tokens: tokens trained in them.
        loss: loss of the newest step that had one, nats per token.
        step_s: mean duration of a step in the user's loop, seconds.
        overhead_s: mean time inside ``learner.step``, seconds.
        applied: global step of the version applied of each fragment, by index.
        data_places: see `LeaseProgress.places`, after the newest step.
    """

    local_step: int
    num_steps: int
    num_tokens: int
    loss: float | None
    step_s: float
    overhead_s: float
    applied: tuple[int, ...]
    data_places: LeasePlaces | None = None


def merge_reports(older: StepReport | None, newer: StepReport) -> StepReport:
    """Merges two reports by summing counts, averaging durations and keeping the newer state."""
    if older is None:
        return newer
    num_steps = older.num_steps + newer.num_steps

    def mean(a: float, b: float) -> float:
        return (a * older.num_steps + b * newer.num_steps) / num_steps

    return replace(
        newer,
        num_steps=num_steps,
        num_tokens=older.num_tokens + newer.num_tokens,
        loss=older.loss if newer.loss is None else newer.loss,
        step_s=mean(older.step_s, newer.step_s),
        overhead_s=mean(older.overhead_s, newer.overhead_s),
    )
