"""Records where a script is in each of its loaders, and continues there after a restart.

The record is taken at every inner step. It goes into the learner's checkpoints, and with each
report to the leader, which returns it at the next join. A loader is skipped only after it has shown
the recorded beginning again.
"""

from __future__ import annotations

import itertools
import json
import logging
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final, Generic, NamedTuple, TypeVar

from decoupled_diloco.values.openings import Opening
from learner_client.core.reports import LoaderNotes
from learner_client.data import loaders
from learner_client.data.epochs import Epochs, EpochStart, Place

_LOG: Final = logging.getLogger("learner_client")

T = TypeVar("T")

_MAX_UNCLAIMED: Final = 16
"""Marks that are kept for loaders that this process has not opened, such as a later stage's."""
_MANY_STEPS: Final = 20
"""A ``GradScaler`` skips fewer steps in a row."""


class Note(NamedTuple):
    """One rank's record as JSON, in a part that changes per epoch and one that changes per step."""

    starts: str = "[]"
    places: str = "[]"


@dataclass(frozen=True, slots=True)
class Mark:
    """A place in a loader.

    Attributes:
        most_per_step: the most batches that one inner step has taken from it.
        state: a result of its ``state_dict``, with the place at which that was taken.
    """

    start: EpochStart
    place: Place
    most_per_step: int
    state: tuple[Any, Place] | None = None


class Reader(Generic[T]):
    """One call of ``batches``.

    Attributes:
        start: the number of batches that the script asked to skip, if it did.
        mark: the mark at which it resumed.
        num_given: batches since the last inner step.
        num_steps: inner steps that took batches from it.
        ended_at: the local step at which it last told the script to stop.
    """

    def __init__(self, loader: Iterable[T], start: int | None, shuffle_seed: int | None) -> None:
        self.epochs = Epochs(loader, shuffle_seed)
        self.start, self.shuffle_seed = start, shuffle_seed
        self.mark: Mark | None = None
        self.num_given = self.num_steps = self.most_per_step = 0
        self.has_begun = self.is_closed = self.is_rewound = False
        self.ended_at: int | None = None

    def fits(self, mark: Mark) -> bool:
        """Whether a mark is of this loader. If so, `resume` or ``give_up`` must follow."""
        epochs = self.epochs
        if mark.start.loader != epochs.description:
            return False
        if mark.state is not None and loaders.has_state(epochs.loader):
            return True  # The state includes the loader's generators.
        if mark.start.seeds != epochs.seeds:
            return False
        if not (is_same := epochs.verify(mark.start, mark.place)):
            epochs.give_up()
        return is_same

    def resume(self, mark: Mark) -> None:
        """Goes to a mark that `fits`."""
        if mark.state is not None and loaders.has_state(self.epochs.loader):
            state, place = mark.state
            self.epochs.load(state, place, mark.start.draws if place[0] == mark.place[0] else {})
        self.epochs.advance(mark.start, mark.place)
        self.most_per_step = mark.most_per_step


class DataPosition:
    """The position of one process in all loaders that its script gives to ``batches``.

    Attributes:
        first_opening: the first batches of the learner's first process, with or without a loader.
        note: the record as of the last inner step.
    """

    def __init__(self) -> None:
        self.first_opening: Opening | None = None
        self.note = Note()
        self._local_step = 0
        """The local step of the record."""
        self._unclaimed: list[Mark] = []
        self._recorded: list[tuple[Mark, Any]] = []
        """The marks of the last inner step, each with its reader's `Epochs`."""
        self._starts: list[EpochStart] = []
        self._of_0_3_0: dict[str, Any] = {}
        self._waiting: weakref.WeakValueDictionary[int, Reader[Any]] = weakref.WeakValueDictionary()
        self._numbers = itertools.count()
        self._open: list[Reader[Any]] = []
        self._has_stepped = False
        self._resumes_at: int | None = None
        """The local step from which loaders resume, until this process takes its first step."""

    def add(self, loader: Iterable[T], start: int | None, shuffle_seed: int | None) -> Reader[T]:
        """Registers a call of ``batches``, without starting its loader."""
        reader = self._waiting[next(self._numbers)] = Reader(loader, start, shuffle_seed)
        return reader

    def begin(self, reader: Reader[T], local_step: int, *, may_resume: bool) -> None:
        """Takes a reader to its ``start``, or to where an earlier process was."""
        if reader.start:
            self._skip(reader, reader.start)
        elif may_resume and reader.start is None and reader in self._waiting.values():
            self._resume_waiting(local_step)
        if reader not in self._open:
            self._open.append(reader)

    def next_batch(self, reader: Reader[T]) -> T:
        """Returns the next batch of a reader that has begun. Raises what its loader raises."""
        if not (self._has_stepped or reader.is_rewound):
            self._undo_second_skip(reader)
        batch = next(reader.epochs)
        reader.num_given += 1
        return batch

    def close(self, reader: Reader[T]) -> None:
        """Ends a reader. Idempotent."""
        reader.epochs.close()
        reader.is_closed = True
        # A loader with a state keeps its place from call to call, so it may feed this step.
        if reader in self._open and not loaders.has_state(reader.epochs.loader):
            self._open = [x for x in self._open if x is not reader]
            if reader.mark is not None and not reader.num_steps:  # It served an evaluation.
                self._unclaimed.insert(0, reader.mark)

    def on_step(self, local_step: int) -> list[str]:
        """Records the loaders that feed the training, at the end of the step with this number.

        Returns:
            Warnings about the data after a restart. Only a process's first step has any.
        """
        warnings = [] if self._resumes_at is None else self._warnings(self._resumes_at)
        self._local_step, self._resumes_at, self._of_0_3_0 = local_step, None, {}
        self._recorded, self._has_stepped = [], True
        for reader in self._open:
            reader.num_steps += bool(reader.num_given)
            reader.most_per_step = max(reader.most_per_step, reader.num_given)
            # An evaluation's iterator may be left open, but serves no later step.
            is_feeding = reader.num_given or reader.num_steps > 1 or reader.mark is not None
            if is_feeding and (start := reader.epochs.start) is not None:
                mark = Mark(start, reader.epochs.place, reader.most_per_step)
                self._recorded.append((mark, reader.epochs))
            reader.num_given = 0
        self._open = [x for x in self._open if not x.is_closed]
        self._take_note()
        return warnings

    @property
    def num_passes(self) -> float | None:
        """The fewest `Epochs.num_passes` of the loaders that fed the last step, if any did."""
        return min((epochs.num_passes for _, epochs in self._recorded), default=None)

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the record, with the state of each loader that has one."""
        states = [
            (x.loader.state_dict(), x.place) if loaders.has_state(x.loader) else None
            for _, x in self._recorded
        ] + [mark.state for mark in self._unclaimed[:_MAX_UNCLAIMED]]
        self._take_note()
        state = self.note._asdict() | {
            "local_step": self._local_step,
            "states": [x and [x[0], list(x[1])] for x in states],
        }
        opening = {} if self.first_opening is None else {"opening": list(self.first_opening)}
        return (self._of_0_3_0 or state) | opening

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes the record of a checkpoint."""
        if "opening" in state:
            self.first_opening = Opening(*state["opening"])
        self._local_step = state.get("local_step", 0)
        if "starts" not in state:
            self._of_0_3_0 = dict(state) if "batches" in state else {}
            return
        marks = _marks_in(Note(state["starts"], state["places"]))
        self._unclaimed = [
            replace(mark, state=saved and (saved[0], Place(*saved[1])))
            for mark, saved in zip(marks, state["states"], strict=True)
        ]

    def forget_loader_state(self) -> None:
        """Drops the loaders' own states, because another rank saved them."""
        self._unclaimed = [replace(mark, state=None) for mark in self._unclaimed]
        for name in ("loader", "seed"):
            self._of_0_3_0.pop(name, None)

    def load_note(self, local_step: int, note: Note) -> None:
        """Takes the record that the leader kept, if it is newer than the checkpoint's."""
        if local_step <= self._local_step:
            return
        try:
            marks = _marks_in(note)
        except (ValueError, TypeError):  # A later release wrote it.
            return
        older, self._unclaimed = self._unclaimed, []
        self._local_step, self._of_0_3_0 = local_step, {}
        for mark in marks:
            same = next((x for x in older if x.start.loader == mark.start.loader), None)
            older = [x for x in older if x is not same]
            is_earlier = same and same.state and same.state[1] <= mark.place
            self._unclaimed.append(replace(mark, state=same.state) if same and is_earlier else mark)

    def _take_note(self) -> None:
        marks = [mark for mark, _ in self._recorded] + self._unclaimed[:_MAX_UNCLAIMED]
        starts, text = [x.start for x in marks], self.note.starts
        if starts != self._starts:
            self._starts, text = starts, json.dumps([asdict(x) for x in starts])
        self.note = Note(text, str([[*x.place, x.most_per_step] for x in marks]))

    # -- resuming --------------------------------------------------------------------------

    def _resume_waiting(self, local_step: int) -> None:
        """Resumes all readers that have not begun, since those of a ``zip`` must do so together."""
        readers = [x for x in self._waiting.values() if x.start is None]
        self._waiting.clear()
        if local_step and not self._has_stepped:
            self._resumes_at = local_step
        if self._of_0_3_0:
            self._resume_as_0_3_0(readers, local_step)
            return
        found: dict[Reader[Any], Mark] = {}
        for reader in readers:
            if (mark := next(filter(reader.fits, self._unclaimed), None)) is not None:
                found[reader] = mark
                self._unclaimed.remove(mark)
        # Loaders that gave equally many batches were read in step, and must stay so.
        behind = {x.place.num_batches for x in self._unclaimed if len(found) < len(readers)}
        for reader, mark in reversed(found.items()):
            if mark.place.num_batches in behind:
                reader.epochs.give_up()
                self._unclaimed.insert(0, mark)
            else:
                reader.mark = mark
        resumed = {x: mark for x, mark in found.items() if x.mark is not None}
        self._open += readers
        for reader, mark in resumed.items():
            _LOG.warning(  # A script that has not set up logging shows nothing less.
                "batches() continues %s after %d batches%s; to begin anew, pass start=0",
                mark.start.loader,
                mark.place.num_batches,
                "" if reader.epochs.is_indexed or mark.state else ", which it loads and drops",
            )
            reader.resume(mark)
        for reader, mark in resumed.items():  # A loader's own state may be past its mark.
            peers = (x for x in resumed if resumed[x].place.num_batches == mark.place.num_batches)
            furthest = max(x.epochs.place.num_batches for x in peers)
            while reader.epochs.place.num_batches < furthest:
                next(reader.epochs)

    def _resume_as_0_3_0(self, readers: Sequence[Reader[Any]], local_step: int) -> None:
        """Continues by the count that 0.3.0 kept of its first loader, in that epoch's order."""
        saved, self._of_0_3_0, self._resumes_at = self._of_0_3_0, {}, None
        count = saved["batches"] + max(local_step - saved["local_step"], 0)
        _LOG.warning("batches() continues after %d batches; to begin anew, pass start=0", count)
        first = readers[0].epochs
        if "loader" in saved and loaders.has_state(first.loader):
            first.load(saved["loader"], Place(saved["epoch"]), {})
        elif saved["batches"]:
            first.skip(count, {}, saved.get("seed", readers[0].shuffle_seed))
            for other in readers[1:]:
                if loaders.length_of(other.epochs.loader) == loaders.length_of(first.loader) > 0:
                    other.epochs.skip(count, {}, other.shuffle_seed)

    def _skip(self, reader: Reader[Any], num_batches: int) -> None:
        """Skips as the script asks, in the order that the epoch had before, if that is recorded."""
        epochs = reader.epochs
        epoch, num_left = epochs.epoch_after(num_batches)
        wanted = epochs.description, epochs.seeds, epoch
        known = [
            x for x in self._unclaimed if (x.start.loader, x.start.seeds, x.place[0]) == wanted
        ]
        draws = known[0].start.draws if known else {}
        self._unclaimed = [x for x in self._unclaimed if not known or x is not known[0]]
        epochs.skip(num_batches, draws, self._of_0_3_0.get("seed", reader.shuffle_seed))
        if num_left and not known and epochs.is_indexed and epochs.is_shuffled_globally:
            _LOG.warning(
                "batches() skips %d batches of an order that is drawn anew, so this epoch may "
                "repeat samples; pass shuffle_seed=learner.shard for an order that recurs",
                num_left,
            )

    def _undo_second_skip(self, reader: Reader[Any]) -> None:
        """Returns to the mark if the script has taken as many batches as were skipped.

        It has not trained on them, so nothing is lost even if it had another reason to drop them.
        """
        if (mark := reader.mark) is None or isinstance(reader.epochs.loader, Iterator):
            return
        skipped = mark.place.num_batches, reader.epochs.epoch_after(mark.place.num_batches)[1]
        if reader.num_given > mark.most_per_step and reader.num_given in skipped:
            reader.epochs.rewind()
            reader.num_given, reader.is_rewound = 0, True
            if reader.fits(mark):
                reader.resume(mark)

    def _warnings(self, local_step: int) -> list[str]:
        found = ", ".join(
            f"{x.start.loader} after {x.place.num_batches} batches" for x in self._unclaimed
        )
        warnings = []
        for reader in self._open:
            if reader.start is not None or loaders.follows_local_step(reader.epochs.loader):
                continue
            if reader.mark is None and reader.num_given:
                why = f"it does not match the record ({found})" if found else "no record is left"
                warnings.append(
                    f"after {local_step} inner steps, {reader.epochs.description} begins at its "
                    f"first batch, because {why}. Pass start=0 to batches() if that is right, or "
                    "start=learner.local_step times the batches per step to skip anyway"
                )
            elif reader.epochs.is_approximate:
                warnings.append(
                    f"{reader.epochs.description} continues at its count of samples, but draws "
                    "random numbers within an epoch that cannot be repeated. If those choose the "
                    "samples, some will come twice; draw them from a generator that is seeded for "
                    "each epoch, or seed it with learner.seed() and pass start=0"
                )
            elif reader.mark and reader.num_given > _MANY_STEPS * reader.mark.most_per_step:
                warnings.append(
                    f"the script took {reader.num_given} batches before its first step, although "
                    "batches() had resumed; if the script skips data by itself, pass start=0"
                )
        return warnings


def notes_of(local_step: int, notes: Sequence[Note]) -> LoaderNotes | None:
    """Joins the notes of all ranks for a report. Returns None if none of them has a loader."""
    starts, places = zip(*notes, strict=True)
    return LoaderNotes(local_step, starts, places) if any(x != Note() for x in notes) else None


def _marks_in(note: Note) -> list[Mark]:
    pairs = zip(json.loads(note.starts), json.loads(note.places), strict=True)
    return [Mark(EpochStart(**start), Place(*place), most) for start, (*place, most) in pairs]
