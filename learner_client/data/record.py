"""The record of how far one rank has read its data, and its JSON form.

Each rank makes a record after every inner step. Checkpoints and the leader store it, so that the
next process of the same data shard can continue there. The JSON keys are stored, and never change.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, NamedTuple, Self

from learner_client.compat.data_records import upgrade_record
from learner_client.core.reports import LoaderNotes

_RESTORED: Final = "restored"

SampleChecksums = list[list[int]]
"""For each tensor, number or string in some samples, its checksum followed by its shape."""


@dataclass(frozen=True, slots=True)
class LoaderKind:
    """The properties of a loader that are known without starting it, except for its batch size.

    Attributes:
        classes: the loader's class name, or the class names of its dataset and sampler.
        lengths: the length of each, or 0 if that is unknown.
        num_workers: a stream's number of workers, which determines its order; otherwise None.
    """

    classes: list[str]
    lengths: list[int]
    num_workers: int | None = None

    def __str__(self) -> str:
        pairs = zip(self.classes, self.lengths, strict=True)
        text = " with ".join(f"{name} of {length or 'any length'}" for name, length in pairs)
        return text if self.num_workers is None else f"{text} and {self.num_workers} workers"

    def has_classes_of(self, other: LoaderKind) -> bool:
        """Whether both have the same classes, and the same parts have a known length."""
        are_sized_alike = list(map(bool, self.lengths)) == list(map(bool, other.lengths))
        return self.classes == other.classes and are_sized_alike


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochStart:
    """How a loader began an epoch. It serves to recognize the data and to repeat the order.

    Attributes:
        loader: its classes and lengths.
        seeds: the seeds of its generators, and the script's ``shuffle_seed``.
        shuffle_seed: the seed with which this epoch was shuffled, if the script gave one.
        draws: by name, the earlier state of each random generator that the shuffle drew from.
        size: samples in the first batch.
        indices: checksum of their indices, if the loader is *indexed*, which means an ordinary
            ``DataLoader`` over a map-style data set.
        values: checksums of the first batch.
        row: checksums of its first row.
        samples: checksums of its first samples before collation. A stored record may lack this
            field and those below.
        share: the index of the rank's share, and the number of shares in the run.
        length: samples per epoch, or 0 if the loader does not show that.
        batch_size: the samples per batch that the loader states, or else 1.
        global_seed: the seed of PyTorch's global generator.
        batch: checksums and shapes of an indexed loader's first batch.
    """

    loader: LoaderKind
    seeds: list[int | None]
    shuffle_seed: int | None
    draws: dict[str, str]
    size: int
    indices: int = 0
    values: list[int] = field(default_factory=list)
    row: list[int] = field(default_factory=list)
    samples: SampleChecksums = field(default_factory=list)
    share: list[int] = field(default_factory=list)
    length: int = 0
    batch_size: int = 1
    global_seed: int = 0
    batch: SampleChecksums = field(default_factory=list)

    @property
    def is_shuffled_globally(self) -> bool:
        """Whether the order came from a global generator. A loader's own ones are numbered."""
        return not all(map(str.isdigit, self.draws))


class Place(NamedTuple):
    """How far a loader has been read.

    Attributes:
        num_samples: the samples that it has yielded in this epoch.
        num_batches: the batches that it has yielded in all epochs.
    """

    epoch: int = 0
    num_samples: int = 0
    num_batches: int = 0


@dataclass(frozen=True, slots=True)
class LoaderPosition:
    """A place in a loader, with all that is needed to recognize the loader and return there.

    Attributes:
        most_per_step: the most batches that one inner step has consumed from it.
        fewest_per_step: the fewest, or None if the position `is_idle`.
        state: a result of its ``state_dict``, with the place at which that was taken.
    """

    start: EpochStart
    place: Place
    most_per_step: int
    fewest_per_step: int | None = 0
    state: tuple[Any, Place] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether its loader no longer fed the training when the record was taken."""
        return self.fewest_per_step is None

    def as_idle(self) -> Self:
        """Returns a copy that `is_idle`."""
        return replace(self, fewest_per_step=None)


class SourceCount(NamedTuple):
    """The samples that one rank has consumed from a sampler or stream of this library.

    Attributes:
        name: tells the source from others.
        contents: a checksum of its files or parts, or 0 if they are unknown.
        num_shares: the number of shares into which the source was divided.
        per_step: the samples that a step usually consumed; 0 if the last step consumed none.
    """

    name: str
    contents: int
    num_shares: int
    num_samples: int
    per_step: int

    def per_share(self, num_shares: int) -> int:
        """Scales the count to a number of shares, so that the total of all ranks stays the same."""
        return self.num_samples * self.num_shares // num_shares

    def after(self, num_steps: int) -> Self:
        """Estimates the count after further steps of the usual size."""
        return self._replace(num_samples=max(self.num_samples + num_steps * self.per_step, 0))


class EncodedPosition(NamedTuple):
    """A `Record` as two JSON texts. ``starts`` changes once per epoch, ``places`` at each step."""

    starts: str = "[]"
    places: str = "[]"


_EMPTY: Final = EncodedPosition()


class Record(NamedTuple):
    """The position of one rank after an inner step.

    Attributes:
        positions: one for each of the script's own loaders.
        sources: the counts of this library's samplers and streams; None if they were not counted.
        trainer: JSON values that a trainer's callback keeps with the position.
        run_uid: the run in which the step was taken; empty if that is unknown.
        shard: the data shard; None if it is unknown.
        is_skipped_to: whether a restore with ``--skip-data`` has set the model back but kept this
            position, so that the data in between is not trained again.
        batches_per_step: the most batches of a divided loader that a step has taken.
    """

    positions: list[LoaderPosition]
    sources: list[SourceCount] | None
    trainer: dict[str, Any]
    run_uid: str = ""
    shard: int | None = None
    is_skipped_to: bool = False
    batches_per_step: int = 1

    @classmethod
    def read(cls, encoded: EncodedPosition, local_step: int = 0) -> Self:
        """Decodes the record that was taken after the learner's step number ``local_step``.

        Raises:
            ValueError, TypeError, KeyError: a later release has written it.
        """
        starts, places = map(json.loads, encoded)
        starts, places = upgrade_record(starts, places, local_step)
        positions = []
        by_loader = zip(starts["marks"], starts["details"], places["marks"], strict=True)
        for mark, details, row in by_loader:
            kind = LoaderKind(**details["loader"])
            start = EpochStart(**mark | {"loader": kind, "batch": details["batch"]})
            # A row holds the three fields of `Place`, then `most_per_step` and `fewest_per_step`.
            positions.append(LoaderPosition(start, Place(*row[:3]), *row[3:]))
        counts = places["sources"]
        sources = None if counts is None else [SourceCount(*x) for x in counts]
        trainer = places["trainer"]
        if trainer and places.get(_RESTORED):  # See `flag_skipped_data`.
            trainer |= {_RESTORED: places[_RESTORED]}
        return cls(
            positions,
            sources,
            trainer,
            run_uid=starts["run_uid"],
            shard=starts["shard"],
            is_skipped_to=_RESTORED in places,
            batches_per_step=places.get("batches_per_step", 1),
        )


class RecordEncoder:
    """Encodes the record of each step, and reuses the large ``starts`` until they change."""

    def __init__(self) -> None:
        self._starts_key: tuple[object, ...] = ()
        self._starts_json = ""

    def encode(self, record: Record) -> EncodedPosition:
        """Returns the record as JSON, without the loaders' ``state``."""
        accumulates = record.batches_per_step > 1
        if not (record.positions or record.sources or record.trainer or accumulates):
            return _EMPTY
        starts = [x.start for x in record.positions]
        if (starts, record.run_uid, record.shard) != self._starts_key:
            self._starts_key = starts, record.run_uid, record.shard
            # The stored form divides the fields of each `EpochStart` between two lists.
            marks = list(map(asdict, starts))
            details = [{name: mark.pop(name) for name in ("loader", "batch")} for mark in marks]
            stored = {"marks": marks, "details": details, "tallies": [], "run_uid": record.run_uid}
            self._starts_json = json.dumps(stored | {"shard": record.shard})
        places: dict[str, Any] = {
            "marks": [[*x.place, x.most_per_step, x.fewest_per_step] for x in record.positions],
            "sources": record.sources,
            "trainer": record.trainer,
        }
        if accumulates:
            places["batches_per_step"] = record.batches_per_step
        return EncodedPosition(self._starts_json, json.dumps(places))


def combine_ranks(local_step: int, by_rank: Sequence[EncodedPosition]) -> LoaderNotes | None:
    """Joins the positions of all ranks for a report to the leader; None if all are empty."""
    if by_rank.count(_EMPTY) == len(by_rank):
        return None
    starts, places = zip(*by_rank, strict=True)
    return LoaderNotes(local_step, starts, places)


def flag_skipped_data(places: str, at_snapshot: str) -> str:
    """Returns a rank's newest ``places`` with the flag that becomes `Record.is_skipped_to`.

    The flag's value is the trainer's count in the places ``at_snapshot``, to which a trainer may
    return after the restore.
    """
    if not places.startswith("{"):  # A bare list, such as the empty one, has no flags.
        return places
    before = json.loads(at_snapshot) if at_snapshot.startswith("{") else {}
    return json.dumps(json.loads(places) | {_RESTORED: before.get("trainer")})
