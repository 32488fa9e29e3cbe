"""One rank's part of a data shard's position, and its form in checkpoints and reports."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final, NamedTuple, Self

from learner_client.compat.data_records import arrange_starts, upgrade_record
from learner_client.core.reports import LoaderNotes

_RESTORED: Final = "restored"

Prints = list[list[int]]
"""For each value of some samples, its checksum followed by its shape."""


@dataclass(frozen=True, slots=True)
class LoaderKind:
    """What a loader shows without being started. The batch size plays no part.

    Attributes:
        classes: the names of its class, or of those of its data set and sampler.
        lengths: the length of each, or 0 if that is unknown.
        num_workers: those of a stream, whose order they determine; otherwise None.
    """

    classes: list[str]
    lengths: list[int]
    num_workers: int | None = None

    def __str__(self) -> str:
        pairs = zip(self.classes, self.lengths, strict=True)
        text = " with ".join(f"{name} of {length or 'any length'}" for name, length in pairs)
        return text if self.num_workers is None else f"{text} and {self.num_workers} workers"

    def has_classes_of(self, other: LoaderKind) -> bool:
        """Whether the two differ at most in their numbers."""
        are_sized_alike = list(map(bool, self.lengths)) == list(map(bool, other.lengths))
        return self.classes == other.classes and are_sized_alike


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochStart:
    """How a loader began an epoch. It serves to recognize the data and to repeat the order.

    Attributes:
        loader: its classes and lengths.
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
        batch: the prints of an indexed loader's first batch. Release 0.5.0 lacks them.
    """

    loader: LoaderKind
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
    batch: Prints = field(default_factory=list)


class Place(NamedTuple):
    """An epoch from 0, the samples given in it, and the batches given in all epochs."""

    epoch: int = 0
    num_samples: int = 0
    num_batches: int = 0


@dataclass(frozen=True, slots=True)
class LoaderPosition:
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


class SourceCount(NamedTuple):
    """The samples that one rank has consumed from one of this library's sources.

    Attributes:
        name: tells the source from others.
        contents: a checksum that does so too, or 0 if it is unknown.
        num_shares: the count of the rank's ``rank_shard``.
        per_step: the samples that a step usually took; 0 if the last step took none.
    """

    name: str
    contents: int
    num_shares: int
    num_samples: int
    per_step: int

    def after(self, num_steps: int) -> Self:
        """Returns the count that further steps have probably reached."""
        return self._replace(num_samples=max(self.num_samples + num_steps * self.per_step, 0))


class Note(NamedTuple):
    """A record as JSON, in a part that changes per epoch and one that changes per step."""

    starts: str = "[]"
    places: str = "[]"


class Record(NamedTuple):
    """The position of one rank after an inner step.

    Attributes:
        marks: the places in the script's loaders.
        sources: those of this library's sources; None if the release may have left some out.
        trainer: JSON values that a trainer's callback keeps with the position.
        run_uid: the run in which the step was taken; empty for release 0.4.0.
        shard: the data shard; None for that release.
        is_skipped_to: whether a restore has kept this position, to skip the data before it.
    """

    marks: list[LoaderPosition]
    sources: list[SourceCount] | None
    trainer: dict[str, Any]
    run_uid: str = ""
    shard: int | None = None
    is_skipped_to: bool = False

    @classmethod
    def read(cls, note: Note, local_step: int = 0) -> Self:
        """Parses the note of a local step.

        Raises:
            ValueError, TypeError, KeyError: a later release has written it.
        """
        starts, places = upgrade_record(
            json.loads(note.starts), json.loads(note.places), local_step
        )
        marks = []
        for fields, row in zip(starts["marks"], places["marks"], strict=True):
            start = EpochStart(**fields | {"loader": LoaderKind(**fields["loader"])})
            marks.append(LoaderPosition(start, Place(*row[:3]), *row[3:]))
        counts = places["sources"]
        sources = None if counts is None else [SourceCount(*x) for x in counts]
        trainer = places["trainer"]
        if trainer and places.get(_RESTORED):
            trainer |= {_RESTORED: places[_RESTORED]}
        return cls(marks, sources, trainer, starts["run_uid"], starts["shard"], _RESTORED in places)


class NoteWriter:
    """Turns the record of each step into a note, and encodes the large part only if it changes."""

    def __init__(self) -> None:
        self._encoded: tuple[object, ...] = ()
        self._text = ""

    def write(self, record: Record) -> Note:
        """Returns the note, which lacks the marks' ``state``."""
        if not (record.marks or record.sources or record.trainer):
            return Note()
        starts = [x.start for x in record.marks]
        if (starts, record.run_uid, record.shard) != self._encoded:
            self._encoded = starts, record.run_uid, record.shard
            self._text = _encode_starts(record)
        rows = [[*x.place, x.most_per_step, x.fewest_per_step] for x in record.marks]
        places = {"marks": rows, "sources": record.sources, "trainer": record.trainer}
        return Note(self._text, json.dumps(places))


def _encode_starts(record: Record) -> str:
    starts = arrange_starts((asdict(x.start), str(x.start.loader)) for x in record.marks)
    return json.dumps(starts | {"run_uid": record.run_uid, "shard": record.shard})


def notes_of(local_step: int, notes: Sequence[Note]) -> LoaderNotes | None:
    """Joins the notes of all ranks for a report. Returns None if all are empty."""
    starts, places = zip(*notes, strict=True)
    return LoaderNotes(local_step, starts, places) if any(x != Note() for x in notes) else None


def with_restored(places: str, at_snapshot: str) -> str:
    """Marks a rank's places as those after skipped data, and adds the trainer's count before it."""
    if not places.startswith("{"):  # The record is lost, or is a list that cannot hold a flag.
        return places
    before = json.loads(at_snapshot) if at_snapshot.startswith("{") else {}
    return json.dumps(json.loads(places) | {_RESTORED: before.get("trainer")})
