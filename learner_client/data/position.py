"""Records where a process is in its data shard, and continues there after a restart.

The record is taken at every inner step. It goes into the learner's checkpoints, and with each
report to the leader, which stores it and returns it to the shard's next process. See
docs/checkpoints.md#resuming-data for the rule.
"""

from __future__ import annotations

import itertools
import logging
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple, TypeVar

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.openings import Opening
from learner_client.compat.data_records import BareCount
from learner_client.data import loaders
from learner_client.data.reader import MANY_STEPS, Reader
from learner_client.data.recognition import Continuation, Similarity, is_alike
from learner_client.data.record import LoaderPosition, Note, NoteWriter, Place, Record
from learner_client.data.sources import SourceCounts
from learner_client.private_names import Warn, log_warning

_LOG: Final = logging.getLogger("learner_client")

T = TypeVar("T")

_MAX_UNCLAIMED: Final = 16
"""Positions that are kept for loaders that this process has not opened, such as a later stage's."""


class JoinResult(NamedTuple):
    """The state in which a process has joined its run.

    Attributes:
        share: its ``rank_shard``.
        is_leased: whether the run leases its data, so that the leases hold the position.
        has_checkpoints: whether the learner saves the script's state.
        restores_itself: whether the script has declared that it does so.
        resumes: whether the service ``data_position`` is on.
    """

    local_step: int = 0
    shard: int = 0
    share: tuple[int, int] = (0, 1)
    run_uid: str = ""
    is_branch: bool = False
    is_leased: bool = False
    has_checkpoints: bool = True
    restores_itself: bool = False
    resumes: bool = True


class DataPosition:
    """The position of one process in all the data that its script or trainer reads.

    By itself, it continues only the loaders that verifiably have the recorded data. Guesses add to
    that through `similarity`, `without_record` and `take`.

    Args:
        warn: raises a warning in the run.

    Attributes:
        first_opening: the first batches of the learner's first process, with or without a loader.
        note: the record as of the last inner step.
        trainer: see `Record`.
        sources: the counts of this library's own sources.
        joined: the state in which this process has joined.
        is_record_lost: whether the leader had a record that this process cannot read.
        similarity: matches loaders that cannot be verified.
        without_record: may position a reader after earlier steps that have left no record.
        take: takes each batch from its reader.
    """

    def __init__(self, warn: Warn = log_warning) -> None:
        self.first_opening: Opening | None = None
        self.note = Note()
        self.trainer: dict[str, Any] = {}
        self.sources = SourceCounts(warn)
        self.joined = JoinResult()
        self.is_record_lost = False
        self.similarity: Similarity | None = None
        self.without_record: Callable[[Reader[Any]], None] | None = None
        self.take: Callable[..., Any] = Reader.take
        self._warn = warn
        self._writer = NoteWriter()
        self._found = Record([], None, {})
        """The record of the process before this one."""
        self._local_step = 0
        """The local step of the newest record."""
        self._unclaimed: list[LoaderPosition] = []
        self._recorded: list[tuple[LoaderPosition, Any]] = []
        """The marks of the last inner step, each with its reader's `Epochs`."""
        self._bare_count: BareCount | None = None
        """Replaces the record if the checkpoint holds only a number of batches."""
        self._waiting: weakref.WeakValueDictionary[int, Reader[Any]] = weakref.WeakValueDictionary()
        self._numbers = itertools.count()
        self._open: list[Reader[Any]] = []
        self._has_stepped = False

    def join(self, joined: JoinResult) -> None:
        """Takes the result of the join. Call it after `load_state_dict`, and before `load_note`."""
        self.joined = joined
        if self._found.shard not in (None, joined.shard) and not joined.is_leased:
            self._local_step = 0  # A branch has given this id another shard.
            self._load(Record([], None, self.trainer))
        self._load_sources()

    def add(
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None = None,
    ) -> Reader[T]:
        """Registers a `Reader`, without starting its loader."""
        reader = Reader(loader, start, shuffle_seed, batches_per_step, self._warn)
        self._waiting[next(self._numbers)] = reader
        return reader

    def begin(self, reader: Reader[T]) -> None:
        """Takes a reader to its ``start``, or to where an earlier process was."""
        waiting = list(self._waiting.values())
        for each in waiting:
            each.epochs.share = list(self.joined.share)
        if reader.start:
            self.skip(reader, reader.start)
        elif reader in waiting and self._may_resume(reader):
            self._waiting.clear()  # The readers of a zip must resume together.
            self._resume([x for x in waiting if self._may_resume(x)])
        if reader not in self._open:
            self._open.append(reader)

    def next_batch(self, reader: Reader[T], *, within_epoch: bool = False) -> T:
        """Returns the next batch of a reader that has begun. Raises what its loader raises."""
        batch: T = self.take(reader, within_epoch=within_epoch)
        return batch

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

    def on_step(self, local_step: int) -> None:
        """Records the data that feeds the training, at the end of the step with this number."""
        if not self._has_stepped:
            self._end_resuming()
        self._local_step = local_step
        self._recorded = [(mark, x.epochs) for x in self._open if (mark := x.end_step())]
        self._open = [x for x in self._open if not x.is_closed]
        if not self.joined.is_leased:
            self.sources.on_step()
        self._take_note()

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
        return (state if self._bare_count is None else self._bare_count.stored) | opening

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes the record of a checkpoint."""
        if "opening" in state:
            self.first_opening = Opening(*state["opening"])
        self._local_step = state.get("local_step", 0)
        if "starts" not in state:
            self._bare_count = BareCount.read(state)
            return
        record = Record.read(Note(state["starts"], state["places"]), self._local_step)
        marks = [
            replace(mark, state=saved and (saved[0], Place(*saved[1])))
            for mark, saved in zip(record.marks, state["states"], strict=False)
        ]
        self._load(record._replace(marks=marks))

    def forget_loader_state(self) -> None:
        """Drops the loaders' own states, because another rank saved them."""
        self._unclaimed = [replace(mark, state=None) for mark in self._unclaimed]
        if self._bare_count is not None:
            self._bare_count = self._bare_count.for_other_rank()

    def load_note(self, local_step: int, note: Note) -> None:
        """Takes the record that the leader kept, if it is newer than the checkpoint's."""
        if local_step <= self._local_step:
            return
        try:
            record = Record.read(note, local_step)
        except (ValueError, TypeError, KeyError):  # A later release wrote it.
            self.is_record_lost = not self._local_step
            return
        older = self._unclaimed
        marks = []
        self._local_step = local_step
        self._bare_count = None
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
        self._load_sources()

    def _load_sources(self) -> None:
        local_step = self.joined.local_step
        counts = self._found.sources
        self.sources.load(
            [x.after(local_step - self._local_step) for x in counts or ()],
            unrecorded_steps=local_step if counts is None else 0,
        )

    def _idle_marks(self) -> list[LoaderPosition]:
        """Returns the marks of earlier processes that no step of this one has replaced."""
        claimed = [x.mark for x in self._open if x.mark is not None and not self._has_stepped]
        return claimed + self._unclaimed[:_MAX_UNCLAIMED]

    def _take_note(self) -> None:
        marks = [mark for mark, _ in self._recorded] + self._idle_marks()
        joined = self.joined
        record = Record(
            [] if joined.is_leased else marks,
            self.sources.to_record(),
            self.trainer,
            joined.run_uid,
            joined.shard,
        )
        if not self._has_stepped:
            record = self._found._replace(marks=marks)
        self.note = self._writer.write(record)

    # -- resuming --------------------------------------------------------------------------

    @property
    def _is_inherited(self) -> bool:
        """Whether the record that this process found is not of its own branch."""
        return self.joined.is_branch and self._found.run_uid != self.joined.run_uid

    @property
    def _num_later_steps(self) -> int:
        """The steps that earlier processes took after that record."""
        return max(self.joined.local_step - self._local_step, 0)

    def _may_resume(self, reader: Reader[Any]) -> bool:
        """Whether the record positions a reader, and not the script."""
        joined = self.joined
        if joined.is_leased or reader.start or not joined.resumes:
            return False
        if reader.batches_per_step:
            return reader.start is None
        if joined.restores_itself:
            return False
        if reader.start == 0:  # In a branch, this discards only the parent's position.
            is_restart = joined.is_branch and not (self._is_inherited or self._has_stepped)
            return is_restart and reader.is_restartable
        return joined.has_checkpoints or reader.is_restartable

    def _fits(self, reader: Reader[Any], mark: LoaderPosition) -> bool:
        if reader.start == 0 and mark.fewest_per_step is None:
            return False
        is_counted = self._found.sources is not None
        if is_counted and reader.meter and self.sources.recorded(reader.meter) is None:
            return False  # The mark's state is that of another source.
        return reader.fits(mark, self.similarity, is_inherited=self._is_inherited)

    def _resume(self, readers: Sequence[Reader[Any]]) -> None:
        self._open += readers
        if self._bare_count is not None:
            self._resume_by_count(readers, self._bare_count)
            return
        if self.joined.local_step and not (self._found.marks or self._has_stepped):
            for reader in readers:
                if self.without_record is not None and not reader.is_self_positioned:
                    self.without_record(reader)
        resumed = self._claim_marks(readers)
        for reader, mark in resumed.items():
            _announce(
                f"{mark.start.loader} continues after {mark.place.num_batches} batches"
                + ("" if reader.epochs.is_indexed or mark.state else ", which it loads and drops")
                + reader.advice("; to begin anew, pass start=0 to batches()")
            )
            reader.resume(mark, self._num_later_steps)
            if self.similarity is not None and reader.match and reader.match.doubt:
                self.similarity.on_resumed(reader, reader.match)
        for reader, mark in resumed.items():  # A loader's own state may be past its mark.
            peers = (x for x in resumed if resumed[x].place.num_batches == mark.place.num_batches)
            reader.skip_to(max(x.num_skipped for x in peers))

    def _claim_marks(self, readers: Sequence[Reader[Any]]) -> dict[Reader[Any], LoaderPosition]:
        """Finds each reader's mark. Loaders that have not changed choose first."""
        found: dict[Reader[Any], LoaderPosition] = {}
        for wants_alike, reader in itertools.product((True, False), readers):
            marks = (x for x in self._unclaimed if is_alike(reader.epochs, x.start) == wants_alike)
            fitting = (x for x in marks if self._fits(reader, x))
            if reader not in found and (mark := next(fitting, None)) is not None:
                found[reader] = mark
                self._unclaimed = [x for x in self._unclaimed if x is not mark]
        # Loaders that gave equally many batches were read in step, and must stay so.
        is_any_new = any(x not in found and not x.is_self_positioned for x in readers)
        behind = {x.place.num_batches for x in self._unclaimed if is_any_new}
        for reader, mark in reversed(list(found.items())):
            if mark.place.num_batches in behind:
                reader.give_up()
                self._unclaimed.insert(0, found.pop(reader))
        return found

    def _resume_by_count(self, readers: Sequence[Reader[Any]], saved: BareCount) -> None:
        """Continues the first loader, and others of its length, without comparing any samples."""
        self._bare_count = None
        count = saved.num_batches + self._num_later_steps
        _announce(f"batches() continues after {count} batches; to begin anew, pass start=0")
        first = readers[0].epochs
        if saved.loader_state is not None and loaders.has_state(first.loader):
            state, epoch = saved.loader_state
            first.load(state, Place(epoch), {})
        elif saved.num_batches:
            first.skip(count, {}, saved.choose_seed(readers[0].shuffle_seed))
            for other in readers[1:]:
                if loaders.length_of(other.epochs.loader) == loaders.length_of(first.loader) > 0:
                    other.epochs.skip(count, {}, other.shuffle_seed)
        for reader in readers:
            reader.match = Continuation(reader.epochs.place)

    def skip(self, reader: Reader[Any], num_batches: int) -> None:
        """Skips batches, in the order that their last epoch had before, if that is recorded."""
        epochs = reader.epochs
        epoch, num_left = epochs.epoch_after(num_batches)
        wanted = epochs.kind, epochs.seeds, epoch
        known = [
            x for x in self._unclaimed if (x.start.loader, x.start.seeds, x.place[0]) == wanted
        ]
        draws = known[0].start.draws if known else {}
        self._unclaimed = [x for x in self._unclaimed if not known or x is not known[0]]
        shuffle_seed = reader.shuffle_seed
        if self._bare_count is not None:
            shuffle_seed = self._bare_count.choose_seed(shuffle_seed)
        epochs.skip(num_batches, draws, shuffle_seed)
        reader.num_skipped = num_batches
        is_drawn_anew = not known and epochs.is_indexed and epochs.is_shuffled_globally
        if reader.start and num_left and is_drawn_anew:
            self._warn(
                Reason.DATA_NOT_RESUMED,
                f"batches() skips {num_left} batches of an order that is drawn anew, so this epoch "
                "may repeat samples; pass shuffle_seed=learner.shard for an order that recurs",
            )

    def rewind(self, reader: Reader[Any]) -> None:
        """Takes a reader that has resumed back to that place. No step may have used it yet."""
        reader.epochs.rewind()
        reader.num_given = 0
        if reader.mark is None:
            self.skip(reader, reader.num_skipped)
        elif self._fits(reader, reader.mark):
            reader.resume(reader.mark, self._num_later_steps)

    def _end_resuming(self) -> None:
        """Judges the readers at the process's first step."""
        for reader in self._open if self.joined.local_step else ():
            if not reader.is_self_positioned and (warning := self._warning_of(reader)):
                self._warn(Reason.DATA_NOT_RESUMED, warning)
        self._unclaimed = [replace(x, fewest_per_step=None) for x in self._unclaimed]
        self._bare_count = None
        self._has_stepped = True

    def _warning_of(self, reader: Reader[Any]) -> str:
        if reader.match is None and self._may_miss_skip(reader):
            return (
                "the run was restored with --skip-data, but the script positions "
                f"{reader.epochs.kind} by itself, and may train on the skipped data; move it past "
                f"the data of {self.joined.local_step} inner steps"
            )
        if reader.match is None:
            return self._warning_of_beginning(reader) if reader.num_given else ""
        if reader.has_skipped_too:
            return (
                f"the script took {reader.num_given} batches before its first step, although "
                "batches() had resumed; if the script skips data by itself, pass start=0"
            )
        if reader.epochs.is_approximate:
            return (
                f"{reader.epochs.kind} continues at its count, but draws random numbers within an "
                "epoch that cannot be repeated. If those choose the samples, some will come "
                "twice; draw them from a generator that is seeded for each epoch"
            ) + reader.advice(", or seed it with learner.seed() and pass start=0")
        return ""

    def _may_miss_skip(self, reader: Reader[Any]) -> bool:
        """Whether a reader that the script positions is not known to be past skipped data."""
        if not (self._found.is_skipped_to and reader.num_given) or self._may_resume(reader):
            return False
        feeding = (x for x in self._found.marks if x.fewest_per_step is not None)
        return reader.num_skipped < min((x.place.num_batches for x in feeding), default=0)

    def _warning_of_beginning(self, reader: Reader[Any]) -> str:
        """Returns the warning for a reader that the record has not positioned, if it needs one."""
        epochs = reader.epochs
        local_step = self.joined.local_step
        began = f"after {local_step} inner steps, {epochs.kind} begins at its first batch"
        if reader.start is None and self._may_resume(reader):
            found = ", ".join(
                f"{x.start.loader} after {x.place.num_batches} batches" for x in self._unclaimed
            )
            why = (
                f"its samples are not known to be those of {found}" if found else "it has no record"
            )
            return f"{began}, because {why}" + self._remedy(reader)
        is_repeated = epochs.start is not None and any(
            x.fewest_per_step
            and x.start.values == epochs.start.values != []
            and x.place.num_batches > MANY_STEPS * epochs.place.num_batches
            for x in self._unclaimed
        )
        if is_repeated and not (self._is_inherited or self.joined.restores_itself):
            return (
                f"{began}, and repeats data. To continue instead, give the learner checkpoints, "
                "keep data_position in automatic, and call batches() without start"
            )
        return ""

    def _remedy(self, reader: Reader[Any]) -> str:
        """Returns the ways to continue a reader that has begun anew."""
        remedy = reader.advice(
            ". Pass start=0 to batches() if that is right, or start=learner.local_step times the "
            "batches per step to skip anyway"
        )
        if self._unclaimed and self.similarity is None:
            return f"{remedy}. With +similar_data in automatic, such data may continue by count"
        if reader.batches_per_step and not self._unclaimed and self.without_record is None:
            return ". With +data_by_steps in automatic, it continues by the number of steps"
        return remedy


def _announce(message: str) -> None:
    """Logs a resume. A script that has not set up logging would show only warnings."""
    if _LOG.hasHandlers():
        _LOG.info("%s", message)
    else:
        sys.stderr.write(f"{message}\n")
