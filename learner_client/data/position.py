"""Records where a process is in its data shard, and continues there after a restart.

The record is taken at every inner step. It goes into the learner's checkpoints, and with each
report to the leader, which stores it and returns it to the shard's next process. See
docs/resuming-data.md for the rule.
"""

from __future__ import annotations

import itertools
import logging
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple, TypeVar

from decoupled_diloco.values.openings import Opening
from learner_client.data import loaders
from learner_client.data.reader import Reader
from learner_client.data.recognition import Match, is_alike
from learner_client.data.record import Mark, Note, NoteWriter, Place, Record, Tally

_LOG: Final = logging.getLogger("learner_client")

T = TypeVar("T")

_MAX_UNCLAIMED: Final = 16
"""Marks that are kept for loaders that this process has not opened, such as a later stage's."""
_MANY_STEPS: Final = 20
"""A ``GradScaler`` skips fewer steps in a row."""


class Arrival(NamedTuple):
    """The state in which a process has joined its run.

    Attributes:
        share: its ``rank_shard``.
        is_leased: whether the run leases its data, so that the leases hold the position.
        has_checkpoints: whether the learner saves the script's state.
        restores_itself: whether the script has declared that it does so.
    """

    local_step: int = 0
    shard: int = 0
    share: tuple[int, int] = (0, 1)
    run_uid: str = ""
    is_branch: bool = False
    is_leased: bool = False
    has_checkpoints: bool = True
    restores_itself: bool = False


class DataPosition:
    """The position of one process in all the data that its script or trainer reads.

    Attributes:
        first_opening: the first batches of the learner's first process, with or without a loader.
        note: the record as of the last inner step.
        trainer: see `Record`.
    """

    def __init__(self) -> None:
        self.first_opening: Opening | None = None
        self.note = Note()
        self.trainer: dict[str, Any] = {}
        self._arrival = Arrival()
        self._writer = NoteWriter()
        self._found = Record([], [], {})
        """The record of the process before this one."""
        self._local_step = 0
        """The local step of the newest record."""
        self._unclaimed: list[Mark] = []
        self._recorded: list[tuple[Mark, Any]] = []
        """The marks of the last inner step, each with its reader's `Epochs`."""
        self._tallies: list[Tally] = []
        self._of_0_3_0: dict[str, Any] = {}
        self._waiting: weakref.WeakValueDictionary[int, Reader[Any]] = weakref.WeakValueDictionary()
        self._numbers = itertools.count()
        self._open: list[Reader[Any]] = []
        self._has_stepped = False
        self._warnings: list[str] = []

    def join(self, arrival: Arrival) -> None:
        """Takes the result of the join. Call it after `load_state_dict`, and before `load_note`."""
        self._arrival = arrival
        if self._found.shard not in (None, arrival.shard) and not arrival.is_leased:
            self._local_step = 0  # A branch has given this id another shard.
            self._load(Record([], [], self.trainer))

    def add(
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None = None,
    ) -> Reader[T]:
        """Registers a `Reader`, without starting its loader."""
        reader = Reader(loader, start, shuffle_seed, batches_per_step)
        self._waiting[next(self._numbers)] = reader
        return reader

    def begin(self, reader: Reader[T]) -> None:
        """Takes a reader to its ``start``, or to where an earlier process was."""
        waiting = list(self._waiting.values())
        for each in waiting:
            each.epochs.share = list(self._arrival.share)
        if reader.start:
            self._skip(reader, reader.start)
        elif reader in waiting and self._may_resume(reader):
            self._waiting.clear()  # The readers of a zip must resume together.
            self._resume([x for x in waiting if self._may_resume(x)])
        if reader not in self._open:
            self._open.append(reader)

    def next_batch(self, reader: Reader[T], *, within_epoch: bool = False) -> T:
        """Returns the next batch of a reader that has begun. Raises what its loader raises."""
        if not (self._has_stepped or reader.is_rewound or reader.batches_per_step):
            self._undo_second_skip(reader)
        return reader.take(within_epoch=within_epoch)

    def samples_before(self, tally: Tally, local_step: int) -> int:
        """Returns the samples that this rank's share of a source has given up to a local step.

        Args:
            tally: describes the source, which is recorded from now on. Its offset is ignored.
            local_step: the current one.
        """
        earlier = [x for x in self._found.tallies if x.source == tally.source]
        if same := [x for x in (*self._tallies, *earlier) if x._replace(offset=0) == tally]:
            tally = same[0]
        elif len(earlier) == 1 and not self._has_stepped:
            [old] = earlier
            num_taken = (old.offset + local_step * old.per_step) * old.num_shares
            offset = num_taken // tally.num_shares - local_step * tally.per_step
            tally = tally._replace(offset=offset)
            if old.num_shares != tally.num_shares:
                self._warnings.append(
                    f"{tally.source} is divided into {tally.num_shares} shares instead of "
                    f"{old.num_shares}. It continues at its count of samples in another order, so "
                    "this epoch repeats some; data_mode = leases avoids that"
                )
        if tally not in self._tallies:
            self._tallies = [*self._tallies[-_MAX_UNCLAIMED:], tally]
        return max(tally.offset + local_step * tally.per_step, 0)

    def close(self, reader: Reader[T]) -> None:
        """Ends a reader. Idempotent."""
        reader.epochs.close()
        reader.is_closed = True
        # A loader with a state keeps its place from call to call, so it may feed this step.
        if reader in self._open and not loaders.has_state(reader.epochs.loader):
            self._open = [x for x in self._open if x is not reader]
            if reader.mark is not None and not reader.num_steps:  # It served an evaluation.
                idle = replace(reader.mark, fewest_per_step=None)
                self._unclaimed.insert(0, idle if self._has_stepped else reader.mark)

    def on_step(self, local_step: int) -> list[str]:
        """Records the loaders that feed the training, at the end of the step with this number.

        Returns:
            Warnings about the data after a restart. Only a process's first step has any.
        """
        warnings = [] if self._has_stepped else self._end_resuming()
        self._local_step = local_step
        self._recorded = [(mark, x.epochs) for x in self._open if (mark := x.end_step())]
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
        self._take_note()
        states = [
            (x.loader.state_dict(), x.place) if loaders.has_state(x.loader) else None
            for _, x in self._recorded
        ] + [mark.state for mark in self._idle_marks()]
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
        record = Record.read(Note(state["starts"], state["places"]))
        marks = [
            replace(mark, state=saved and (saved[0], Place(*saved[1])))
            for mark, saved in zip(record.marks, state["states"], strict=False)
        ]
        self._load(record._replace(marks=marks))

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
            record = Record.read(note)
        except (ValueError, TypeError, KeyError):  # A later release wrote it.
            return
        older = self._unclaimed
        marks = []
        self._local_step, self._of_0_3_0 = local_step, {}
        for mark in record.marks:
            same = next((x for x in older if x.start.loader == mark.start.loader), None)
            older = [x for x in older if x is not same]
            is_earlier = same and same.state and same.state[1] <= mark.place
            marks.append(replace(mark, state=same.state) if same and is_earlier else mark)
        self._load(record._replace(marks=marks))

    def _load(self, record: Record) -> None:
        self._found = record._replace(marks=[replace(x, state=None) for x in record.marks])
        self._unclaimed = record.marks
        self.trainer = record.trainer

    def _idle_marks(self) -> list[Mark]:
        """Returns the marks of earlier processes that no step of this one has replaced."""
        claimed = [x.mark for x in self._open if x.mark is not None and not self._has_stepped]
        return claimed + self._unclaimed[:_MAX_UNCLAIMED]

    def _take_note(self) -> None:
        marks = [mark for mark, _ in self._recorded] + self._idle_marks()
        arrival = self._arrival
        record = Record(
            [] if arrival.is_leased else marks,
            self._tallies,
            self.trainer,
            arrival.run_uid,
            arrival.shard,
        )
        if not self._has_stepped:
            record = self._found._replace(marks=marks)
        self.note = self._writer.write(record)

    # -- resuming --------------------------------------------------------------------------

    @property
    def _is_inherited(self) -> bool:
        """Whether the record that this process found is not of its own branch."""
        return self._arrival.is_branch and self._found.run_uid != self._arrival.run_uid

    @property
    def _num_later_steps(self) -> int:
        """The steps that earlier processes took after that record."""
        return max(self._arrival.local_step - self._local_step, 0)

    def _may_resume(self, reader: Reader[Any]) -> bool:
        """Whether the record positions a reader, and not the script."""
        arrival = self._arrival
        if arrival.is_leased or reader.start:
            return False
        if reader.batches_per_step:
            return reader.start is None
        if arrival.restores_itself:
            return False
        if reader.start == 0:  # In a branch, this discards only the parent's position.
            is_restart = arrival.is_branch and not (self._is_inherited or self._has_stepped)
            return is_restart and reader.is_restartable
        return arrival.has_checkpoints or reader.is_restartable

    def _fits(self, reader: Reader[Any], mark: Mark) -> bool:
        is_current = mark.fewest_per_step is not None
        if reader.start == 0 and not is_current:
            return False
        return reader.fits(mark, is_current=is_current, is_inherited=self._is_inherited)

    def _resume(self, readers: Sequence[Reader[Any]]) -> None:
        self._open += readers
        if self._of_0_3_0:
            self._resume_as_0_3_0(readers)
            return
        if not (self._found.marks or self._has_stepped):
            for reader in readers:
                self._resume_by_steps(reader)
        resumed = self._claim_marks(readers)
        for reader, mark in resumed.items():
            _LOG.warning(  # A script that has not set up logging shows nothing less.
                "%s continues after %d batches%s%s",
                mark.start.loader,
                mark.place.num_batches,
                "" if reader.epochs.is_indexed or mark.state else ", which it loads and drops",
                _advice(reader, "; to begin anew, pass start=0 to batches()"),
            )
            reader.resume(mark, self._num_later_steps)
        for reader, mark in resumed.items():  # A loader's own state may be past its mark.
            peers = (x for x in resumed if resumed[x].place.num_batches == mark.place.num_batches)
            reader.skip_to(max(x.num_skipped for x in peers))

    def _claim_marks(self, readers: Sequence[Reader[Any]]) -> dict[Reader[Any], Mark]:
        """Finds each reader's mark. Loaders that have not changed choose first."""
        found: dict[Reader[Any], Mark] = {}
        for wants_alike, reader in itertools.product((True, False), readers):
            marks = (x for x in self._unclaimed if is_alike(reader.epochs, x.start) == wants_alike)
            fitting = (x for x in marks if self._fits(reader, x))
            if reader not in found and (mark := next(fitting, None)) is not None:
                found[reader] = mark
                self._unclaimed = [x for x in self._unclaimed if x is not mark]
        # Loaders that gave equally many batches were read in step, and must stay so.
        behind = {x.place.num_batches for x in self._unclaimed if len(found) < len(readers)}
        for reader, mark in reversed(list(found.items())):
            if mark.place.num_batches in behind:
                reader.give_up()
                self._unclaimed.insert(0, found.pop(reader))
        return found

    def _resume_by_steps(self, reader: Reader[Any]) -> None:
        """Skips by the local step, if the record of those steps is lost."""
        arrival = self._arrival
        # Without checkpoints, or in a branch, the steps may well have had other data.
        is_lost = arrival.has_checkpoints and not (self._local_step or arrival.is_branch)
        may_skip = reader.batches_per_step or (is_lost and reader.is_restartable)
        if arrival.local_step and may_skip and not loaders.follows_local_step(reader.epochs.loader):
            self._skip(reader, arrival.local_step * (reader.batches_per_step or 1))
            reader.match = Match(reader.epochs.place, "no record of its position is left")

    def _resume_as_0_3_0(self, readers: Sequence[Reader[Any]]) -> None:
        """Continues by the count that 0.3.0 kept of its first loader, in that epoch's order."""
        saved, self._of_0_3_0 = self._of_0_3_0, {}
        count = saved["batches"] + self._num_later_steps
        _LOG.warning("batches() continues after %d batches; to begin anew, pass start=0", count)
        first = readers[0].epochs
        if "loader" in saved and loaders.has_state(first.loader):
            first.load(saved["loader"], Place(saved["epoch"]), {})
        elif saved["batches"]:
            first.skip(count, {}, saved.get("seed", readers[0].shuffle_seed))
            for other in readers[1:]:
                if loaders.length_of(other.epochs.loader) == loaders.length_of(first.loader) > 0:
                    other.epochs.skip(count, {}, other.shuffle_seed)
        for reader in readers:
            reader.match = Match(reader.epochs.place)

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
        reader.num_skipped = num_batches
        if num_left and not known and epochs.is_indexed and epochs.is_shuffled_globally:
            _LOG.warning(
                "batches() skips %d batches of an order that is drawn anew, so this epoch may "
                "repeat samples; pass shuffle_seed=learner.shard for an order that recurs",
                num_left,
            )

    def _undo_second_skip(self, reader: Reader[Any]) -> None:
        """Returns to the mark if the script has dropped as many batches as were skipped.

        It has not trained on them, so nothing is lost even if it had another reason to drop them.
        """
        if reader.match is None or isinstance(reader.epochs.loader, Iterator):
            return
        skipped = reader.num_skipped, reader.epochs.epoch_after(reader.num_skipped)[1]
        most_per_step = _MANY_STEPS if reader.mark is None else reader.mark.most_per_step
        if reader.num_given <= most_per_step or reader.num_given not in skipped:
            return
        if reader.has_dropped_batch or _has_skipped_too(reader):
            self._rewind(reader)
        else:  # It may accumulate more batches than before, or a GradScaler skips its steps.
            self._warnings.append(
                f"before its first step, the script computed on {reader.num_given} batches, as "
                "many as batches() had skipped. They count as trained; if the script only replays "
                "them to find its place, pass start=0"
            )

    def _rewind(self, reader: Reader[Any]) -> None:
        reader.epochs.rewind()
        reader.num_given = 0
        reader.is_rewound = True
        if reader.mark is None:
            self._skip(reader, reader.num_skipped)
        elif self._fits(reader, reader.mark):
            reader.resume(reader.mark, self._num_later_steps)

    def _end_resuming(self) -> list[str]:
        """Judges the readers at the process's first step, and returns the warnings."""
        for reader in self._open if self._arrival.local_step else ():
            if not loaders.follows_local_step(reader.epochs.loader):
                self._warnings += filter(None, [self._warning_of(reader)])
            if _has_skipped_too(reader) and reader.is_restartable:
                self._rewind(reader)
        self._unclaimed = [replace(x, fewest_per_step=None) for x in self._unclaimed]
        self._of_0_3_0 = {}
        self._has_stepped = True
        return self._warnings

    def _warning_of(self, reader: Reader[Any]) -> str:
        name = reader.epochs.description
        if reader.match is None:
            return self._warning_of_beginning(reader) if reader.num_given else ""
        if _has_skipped_too(reader):
            return (
                f"the script took {reader.num_given} batches before its first step, although "
                "batches() had resumed; if the script skips data by itself, pass start=0"
            )
        if reader.epochs.is_approximate:
            return (
                f"{name} continues at its count of samples, but draws random numbers within an "
                "epoch that cannot be repeated. If those choose the samples, some will come "
                "twice; draw them from a generator that is seeded for each epoch"
            ) + _advice(reader, ", or seed it with learner.seed() and pass start=0")
        if reader.match.doubt:
            epoch, num_samples, _ = reader.match.place
            return (
                f"{name} continues by count, at sample {num_samples} of epoch {epoch}, because "
                f"{reader.match.doubt}. If the order has changed, this epoch repeats some samples "
                "and leaves out others"
            ) + _advice(reader, ". For new data or another place, pass start to batches()")
        return ""

    def _warning_of_beginning(self, reader: Reader[Any]) -> str:
        """Returns the warning for a reader that the record has not positioned, if it needs one."""
        epochs = reader.epochs
        local_step = self._arrival.local_step
        began = f"after {local_step} inner steps, {epochs.description} begins at its first batch"
        if reader.start is None and self._may_resume(reader):
            found = ", ".join(
                f"{x.start.loader} after {x.place.num_batches} batches" for x in self._unclaimed
            )
            why = f"its samples are not those of {found}" if found else "it has no record"
            return f"{began}, because {why}" + _advice(
                reader,
                ". Pass start=0 to batches() if that is right, or start=learner.local_step times "
                "the batches per step to skip anyway",
            )
        is_repeated = epochs.start is not None and any(
            x.fewest_per_step
            and x.start.values == epochs.start.values != []
            and x.place.num_batches > _MANY_STEPS * epochs.place.num_batches
            for x in self._unclaimed
        )
        if is_repeated and not (self._is_inherited or self._arrival.restores_itself):
            return (
                f"{began}, and repeats data. To continue instead, give the learner checkpoints "
                "and call batches() without start"
            )
        return ""


def _has_skipped_too(reader: Reader[Any]) -> bool:
    """Whether the script took far more batches for its first step than for any step before."""
    if reader.mark is None or reader.batches_per_step:
        return False
    num_taken = reader.num_given * reader.epochs.batch_size
    usual = reader.mark.most_per_step * max(reader.mark.start.batch_size, reader.epochs.batch_size)
    return num_taken > _MANY_STEPS * usual


def _advice(reader: Reader[Any], text: str) -> str:
    """Returns advice on ``start``, unless a trainer reads the loader or it has been followed."""
    return text if reader.start is None and not reader.batches_per_step else ""
