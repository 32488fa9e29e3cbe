"""One rank's part of a data shard's position, and its form in checkpoints and reports."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple, Self

from learner_client.core.reports import LoaderNotes
from learner_client.data.samples import Prints


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochStart:
    """How a loader began an epoch. It serves to recognize the data and to repeat the order.

    Attributes:
        loader: see `loaders.describe`.
        seeds: the seeds of its generators, and the script's ``shuffle_seed``.
        shuffle_seed: the one in force for this epoch.
        draws: see `Draws.states`.
        size: samples in the first batch.
        indices: checksum of their indices, if the loader is indexed.
        values: checksums of the first batch.
        row: checksums of its first row.
        samples: the prints of its first samples. Release 0.4.0 lacks this field and those below.
        share: the rank's ``rank_shard``.
        length: samples per epoch, or 0 if the loader does not show that.
        batch_size: the samples per batch that the loader states, or else 1.
        global_seed: the seed of PyTorch's global generator.
    """

    loader: str
    seeds: list[int | None]
    shuffle_seed: int | None
    draws: dict[str, str]
    size: int
    indices: int = 0
    values: list[int] = field(default_factory=list)
    row: list[int] = field(default_factory=list)
    samples: Prints = field(default_factory=list)
    share: list[int] = field(default_factory=list)
    length: int = 0
    batch_size: int = 1
    global_seed: int = 0


class Place(NamedTuple):
    """An epoch from 0, the samples given in it, and the batches given in all epochs."""

    epoch: int = 0
    num_samples: int = 0
    num_batches: int = 0


@dataclass(frozen=True, slots=True)
class Mark:
    """A place in a loader.

    Attributes:
        most_per_step: the most batches that one inner step has taken from it.
        fewest_per_step: the fewest; None if the loader no longer fed the training.
        state: a result of its ``state_dict``, with the place at which that was taken.
    """

    start: EpochStart
    place: Place
    most_per_step: int
    fewest_per_step: int | None = 0
    state: tuple[Any, Place] | None = None


class Tally(NamedTuple):
    """The place of one of this library's sources, from which every step takes equally much.

    Attributes:
        source: names the source and its data.
        per_step: the samples that this rank takes per inner step.
        num_shares: the count of its ``rank_shard``.
        offset: its samples at a local step are this, plus that step times ``per_step``.
    """

    source: str
    per_step: int
    num_shares: int
    offset: int = 0


class Note(NamedTuple):
    """A record as JSON, in a part that changes per epoch and one that changes per step."""

    starts: str = "[]"
    places: str = "[]"


class Record(NamedTuple):
    """The position of one rank after an inner step.

    Attributes:
        marks: the places in the script's loaders.
        tallies: those of this library's sources.
        trainer: JSON values that a trainer's callback keeps with the position.
        run_uid: the run in which the step was taken; empty for release 0.4.0.
        shard: the data shard; None for that release.
    """

    marks: list[Mark]
    tallies: list[Tally]
    trainer: dict[str, Any]
    run_uid: str = ""
    shard: int | None = None

    @classmethod
    def read(cls, note: Note) -> Self:
        """Parses a note. Raises ValueError, TypeError or KeyError for that of a later release."""
        starts, places = map(json.loads, note)
        if isinstance(starts, list):  # Release 0.4.0 has only marks.
            return cls(_marks_from(starts, places), [], {})
        marks = _marks_from(starts["marks"], places["marks"])
        tallies = [Tally(*x) for x in starts["tallies"]]
        return cls(marks, tallies, places["trainer"], starts["run_uid"], starts["shard"])


class NoteWriter:
    """Turns the record of each step into a note, and encodes the large part only if it changes."""

    def __init__(self) -> None:
        self._starts: dict[str, object] = {}
        self._text = ""

    def write(self, record: Record) -> Note:
        """Returns the note, which lacks the marks' ``state``."""
        if not (record.marks or record.tallies or record.trainer):
            return Note()
        starts: dict[str, object] = {
            "marks": [x.start for x in record.marks],
            "tallies": record.tallies,
            "run_uid": record.run_uid,
            "shard": record.shard,
        }
        if starts != self._starts:
            self._starts = starts
            self._text = json.dumps(starts, default=asdict)
        places = [[*x.place, x.most_per_step, x.fewest_per_step] for x in record.marks]
        return Note(self._text, json.dumps({"marks": places, "trainer": record.trainer}))


def notes_of(local_step: int, notes: Sequence[Note]) -> LoaderNotes | None:
    """Joins the notes of all ranks for a report. Returns None if all are empty."""
    starts, places = zip(*notes, strict=True)
    return LoaderNotes(local_step, starts, places) if any(x != Note() for x in notes) else None


def _marks_from(starts: list[Any], places: list[Any]) -> list[Mark]:
    pairs = zip(starts, places, strict=True)
    return [Mark(EpochStart(**start), Place(*row[:3]), *row[3:]) for start, row in pairs]
