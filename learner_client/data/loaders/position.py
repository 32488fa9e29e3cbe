"""Records how far a process has read its data, and continues there after a restart.

A *reader* wraps one loader of the script. After every inner (optimizer) step, the positions of all
readers form a *record*. It goes into the learner's checkpoints, and with each report to the leader,
which returns it to the next process of this data shard. That process resumes as follows:

1. It loads the checkpoint's record, and then the leader's if that is newer. All positions in the
   record are *unclaimed* at first.
2. Before its first batch, each reader *claims* a position whose data it has, and moves there.
   Loaders have no names, so they are recognized by their first samples.
3. At the first step, a warning names each reader that may now repeat or leave out data.

A position has at most one reader. Unclaimed positions stay in later records, because the script may
yet open their loaders. They are then *idle*.

A *position* consists of a ``place`` (epoch, samples and batches so far), the epoch's ``start`` (its
shuffle and checksums of its first batch), and perhaps the loader's own ``state``. A reader's
``start`` is unrelated: it is the script's argument, the batches to skip, or None to resume.
*Sources* are this library's own samplers and streams, which are *self-positioned* by a count.

See docs/checkpoints.md#resuming-data for the user's view.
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
from learner_client.data.loaders import inspection
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.loaders.reader import MANY_STEPS, Reader
from learner_client.data.loaders.recognition import Continuation, Similarity, is_alike
from learner_client.data.record import EncodedPosition, LoaderPosition, Place, Record, RecordEncoder
from learner_client.data.sources import SourceCounts
from learner_client.private_names import Warn, log_warning

_LOG: Final = logging.getLogger("learner_client")

T = TypeVar("T")

_MAX_UNCLAIMED: Final = 16
"""Positions that are kept for loaders that this process has not opened, such as a later stage's."""


class JoinResult(NamedTuple):
    """The state in which a process has joined its run, that is, registered with the leader.

    Attributes:
        share: the index of this rank's part of the data, and the number of such parts in the run.
        is_leased: whether the run leases its data, so that the leases hold the position.
        has_checkpoints: whether the learner saves the script's state.
        restores_itself: whether the script has declared that it restores its state by itself.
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

    By itself, it continues only the loaders that verifiably have the recorded data. The optional
    guesses in ``automatic`` extend that by setting `similarity`, `without_record` and `take`.

    Args:
        warn: raises a warning in the run.

    Attributes:
        first_opening: a fingerprint of the first batches that this learner ever trained on, by
            which the leader notices a restart that repeats them.
        encoded: the record as of the last inner step.
        trainer: JSON values that a trainer's callback keeps in the record.
        sources: the counts of this library's own sources.
        joined: the state in which this process has joined.
        is_record_lost: whether the leader had a record that this process cannot read.
        similarity: matches loaders that cannot be verified.
        without_record: may position a reader after earlier steps that have left no record.
        take: takes each batch from its reader.
    """

    def __init__(self, warn: Warn = log_warning) -> None:
        self.first_opening: Opening | None = None
        self.encoded = EncodedPosition()
        self.trainer: dict[str, Any] = {}
        self.sources = SourceCounts(warn)
        self.joined = JoinResult()
        self.is_record_lost = False
        self.similarity: Similarity | None = None
        self.without_record: Callable[[Reader[Any]], None] | None = None
        self.take: Callable[..., Any] = Reader.take
        self._warn = warn
        self._encoder = RecordEncoder()
        self._loaded_record = Record(positions=[], sources=None, trainer={})
        """The record of the process before this one."""
        self._record_step = 0
        """The local step of the newest record."""
        self._unclaimed: list[LoaderPosition] = []
        self._feeding: list[tuple[LoaderPosition, Any]] = []
        """The position and `Epochs` of each loader that fed the training at the last step."""
        self._bare_count: BareCount | None = None
        """Replaces the record if an earlier release's checkpoint holds only a number of batches."""
        self._waiting_readers: weakref.WeakValueDictionary[int, Reader[Any]] = (
            weakref.WeakValueDictionary()
        )
        """The readers that were added since the last resume, in order."""
        self._reader_ids = itertools.count()
        self._open_readers: list[Reader[Any]] = []
        self._has_stepped = False

    def join(self, joined: JoinResult) -> None:
        """Stores the join's result. Call it between `load_state_dict` and `load_from_leader`."""
        self.joined = joined
        if self._loaded_record.shard not in (None, joined.shard) and not joined.is_leased:
            # A branch has given this learner another shard, so the positions are of other data.
            self._record_step = 0
            self._load(Record(positions=[], sources=None, trainer=self.trainer))
        self._load_sources()

    def add(
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None = None,
    ) -> Reader[T]:
        """Registers a `Reader`, without starting its loader.

        Args:
            loader: any iterable of batches.
            start: the batches that the script asks to skip; None lets the record decide.
            shuffle_seed: makes each epoch's order depend only on this seed and the epoch.
            batches_per_step: as a trainer states it; None for a script's own loop.
        """
        reader = Reader(loader, start, shuffle_seed, batches_per_step, self._warn)
        self._waiting_readers[next(self._reader_ids)] = reader
        return reader

    def begin(self, reader: Reader[T]) -> None:
        """Skips the reader's ``start`` batches, or else resumes it if it may.

        The other waiting readers that may resume do so now too, because the script may zip() them.
        """
        waiting = list(self._waiting_readers.values())
        for other in waiting:
            other.epochs.share = list(self.joined.share)
        if reader.start:
            self.skip(reader, reader.start)
        elif reader in waiting and self._may_resume(reader):
            self._waiting_readers.clear()
            self._resume([x for x in waiting if self._may_resume(x)])
        if reader not in self._open_readers:
            self._open_readers.append(reader)

    def next_batch(self, reader: Reader[T], *, within_epoch: bool = False) -> T:
        """Returns the next batch of a reader that has begun. Raises what its loader raises."""
        batch: T = self.take(reader, within_epoch=within_epoch)
        return batch

    def close(self, reader: Reader[T]) -> None:
        """Ends a reader, and frees its claimed position if no step has used it. Idempotent."""
        reader.epochs.close()
        reader.is_closed = True
        # A loader with a state keeps its place from call to call, so it may feed this step.
        if reader in self._open_readers and not inspection.has_state(reader.epochs.loader):
            self._open_readers = [x for x in self._open_readers if x is not reader]
            if reader.resumed_from is not None and not reader.num_steps:  # It served an evaluation.
                idle = reader.resumed_from.as_idle()
                self._unclaimed.insert(0, idle if self._has_stepped else reader.resumed_from)

    def on_step(self, local_step: int) -> None:
        """Records the data that feeds the training, at the end of the step with this number."""
        if not self._has_stepped:
            self._end_resuming()
        self._record_step = local_step
        self._feeding = []
        for reader in self._open_readers:
            if position := reader.end_step():
                self._feeding.append((position, reader.epochs))
        self._open_readers = [x for x in self._open_readers if not x.is_closed]
        if not self.joined.is_leased:
            self.sources.on_step()
        self._encode_record()

    @property
    def num_passes(self) -> float | None:
        """The epochs, with a fraction, of the least-read loader that feeds the training, if any."""
        return min((epochs.num_passes for _, epochs in self._feeding), default=None)

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the record, with the state of each loader that has one."""
        self._encode_record()
        loader_states: list[Any] = []  # For each position of the record, [state, place] or None.
        for _, epochs in self._feeding:
            has_state = inspection.has_state(epochs.loader)
            loader_states.append(
                [epochs.loader.state_dict(), list(epochs.place)] if has_state else None
            )
        for position in self._list_idle_positions():
            if position.state is None:
                loader_states.append(None)
            else:
                loader_state, place = position.state
                loader_states.append([loader_state, list(place)])
        state = self.encoded._asdict() | {"local_step": self._record_step, "states": loader_states}
        opening = {} if self.first_opening is None else {"opening": list(self.first_opening)}
        return (state if self._bare_count is None else self._bare_count.stored) | opening

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the record of a checkpoint. No loader moves before `begin`."""
        if "opening" in state:
            self.first_opening = Opening(*state["opening"])
        self._record_step = state.get("local_step", 0)
        if "starts" not in state:  # An earlier release stored no record, at most a count.
            self._bare_count = BareCount.read(state)
            return
        record = Record.read(EncodedPosition(state["starts"], state["places"]), self._record_step)
        # With leased data the record has no positions, so "states" may be the longer list.
        positions = [
            replace(position, state=_decode_loader_state(saved))
            for position, saved in zip(record.positions, state["states"], strict=False)
        ]
        self._load(record._replace(positions=positions))

    def forget_loader_state(self) -> None:
        """Drops the loaders' own states, because another rank saved them."""
        self._unclaimed = [replace(position, state=None) for position in self._unclaimed]
        if self._bare_count is not None:
            self._bare_count = self._bare_count.for_other_rank()

    def load_from_leader(self, local_step: int, encoded: EncodedPosition) -> None:
        """Loads the record that the leader kept, if it is newer than the checkpoint's.

        The leader stores no ``state_dict`` of a loader. The checkpoint's is kept unless it is past
        the newer position, because the loader can read on from there.
        """
        if local_step <= self._record_step:
            return
        try:
            record = Record.read(encoded, local_step)
        except (ValueError, TypeError, KeyError):  # A later release wrote it.
            self.is_record_lost = self._record_step == 0  # No checkpoint has given one either.
            return
        from_checkpoint = self._unclaimed
        positions = []
        self._record_step = local_step
        self._bare_count = None
        for position in record.positions:
            same = next(
                (x for x in from_checkpoint if x.start.loader == position.start.loader), None
            )
            from_checkpoint = [x for x in from_checkpoint if x is not same]
            usable_state = None
            if same is not None and same.state is not None:
                _, saved_at = same.state
                if saved_at <= position.place:
                    usable_state = same.state
            positions.append(replace(position, state=usable_state))
        self._load(record._replace(positions=positions))

    def _load(self, record: Record) -> None:
        """Makes a record the one to resume from."""
        # This copy lasts as long as the process, so it must not keep the loaders' states alive.
        self._loaded_record = record._replace(
            positions=[replace(x, state=None) for x in record.positions]
        )
        self._unclaimed = record.positions
        self.trainer = record.trainer
        self._load_sources()

    def _load_sources(self) -> None:
        """Gives `sources` the recorded counts, extrapolated to the local step of the join."""
        local_step = self.joined.local_step
        counts = self._loaded_record.sources  # None if the earlier steps have left no counts.
        self.sources.load(
            [x.after(local_step - self._record_step) for x in counts or ()],
            unrecorded_steps=local_step if counts is None else 0,
        )

    def _list_idle_positions(self) -> list[LoaderPosition]:
        """Returns the positions of earlier processes that no step of this one has replaced."""
        claimed = [] if self._has_stepped else [x.resumed_from for x in self._open_readers]
        return [x for x in claimed if x is not None] + self._unclaimed[:_MAX_UNCLAIMED]

    def _encode_record(self) -> None:
        """Renews `encoded`. Until the first step, it restates the previous process's record."""
        positions = [position for position, _ in self._feeding] + self._list_idle_positions()
        joined = self.joined
        record = Record(
            positions=[] if joined.is_leased else positions,
            sources=self.sources.to_record(),
            trainer=self.trainer,
            run_uid=joined.run_uid,
            shard=joined.shard,
        )
        if not self._has_stepped:
            record = self._loaded_record._replace(positions=positions)
        self.encoded = self._encoder.encode(record)

    # -- resuming --------------------------------------------------------------------------

    @property
    def _is_inherited(self) -> bool:
        """Whether this run is a branch, and the loaded record is still that of its parent."""
        return self.joined.is_branch and self._loaded_record.run_uid != self.joined.run_uid

    @property
    def _num_later_steps(self) -> int:
        """The steps that earlier processes took after the loaded record."""
        return max(self.joined.local_step - self._record_step, 0)

    def _may_resume(self, reader: Reader[Any]) -> bool:
        """Whether the record may move a reader. If not, the script or the leases position it."""
        joined = self.joined
        if joined.is_leased or reader.start or not joined.resumes:
            return False
        if reader.is_read_by_trainer:
            return reader.start is None
        if joined.restores_itself:
            return False
        if reader.start == 0:
            # In a branch, start=0 discards only the parent's position. A restart still resumes.
            is_restart = joined.is_branch and not (self._is_inherited or self._has_stepped)
            return is_restart and reader.is_restartable
        # Without our checkpoints, the script may have positioned an iterator or a stateful loader.
        return joined.has_checkpoints or reader.is_restartable

    def _try_match(self, reader: Reader[Any], position: LoaderPosition) -> bool:
        """Calls `Reader.try_match`, which may start the loader, if the position is eligible."""
        if reader.start == 0 and position.is_idle:
            return False  # It may be the parent run's position, which start=0 has discarded.
        has_counts = self._loaded_record.sources is not None  # Earlier releases may store none.
        if has_counts and reader.meter and self.sources.recorded(reader.meter) is None:
            return False  # The reader's source is new, so the position belongs to another.
        return reader.try_match(position, self.similarity, is_inherited=self._is_inherited)

    def _resume(self, readers: Sequence[Reader[Any]]) -> None:
        """Opens readers, and moves each to the position that it claims."""
        self._open_readers += readers
        if self._bare_count is not None:
            self._resume_by_count(readers, self._bare_count)
            return
        is_restarting = self.joined.local_step > 0 and not self._has_stepped
        if is_restarting and not self._loaded_record.positions:
            for reader in readers:
                if self.without_record is not None and not reader.is_self_positioned:
                    self.without_record(reader)
        resumed = self._claim_positions(readers)
        for reader, position in resumed.items():
            can_jump = reader.epochs.is_indexed or position.state
            _announce(
                f"{position.start.loader} continues after {position.place.num_batches} batches"
                + ("" if can_jump else ", which it loads and drops")
                + reader.filter_advice("; to begin anew, pass start=0 to batches()")
            )
            reader.resume(position, self._num_later_steps)
            if self.similarity is not None and reader.match and reader.match.doubt:
                self.similarity.on_resumed(reader, reader.match)
        # A loader's own state may have put it past its position. Loaders with equal recorded counts
        # were read together, as by zip(), so they all move to the furthest of them.
        for reader, position in resumed.items():
            num_batches = position.place.num_batches
            in_step = (x for x in resumed if resumed[x].place.num_batches == num_batches)
            reader.skip_to(max(x.num_skipped for x in in_step))

    def _claim_positions(self, readers: Sequence[Reader[Any]]) -> dict[Reader[Any], LoaderPosition]:
        """Takes a matching position out of the unclaimed ones for each reader that has one.

        Loaders with the recorded classes, lengths and seeds choose first.
        """
        claims: dict[Reader[Any], LoaderPosition] = {}
        for wants_alike, reader in itertools.product((True, False), readers):
            if reader in claims:
                continue
            for position in self._unclaimed:
                is_for_this_pass = is_alike(reader.epochs, position.start) == wants_alike
                if is_for_this_pass and self._try_match(reader, position):
                    claims[reader] = position
                    self._unclaimed = [x for x in self._unclaimed if x is not position]
                    break
        # Loaders that gave equally many batches were read in step, as by zip(). If one of them
        # begins anew, the others must do so too.
        is_any_new = any(x not in claims and not x.is_self_positioned for x in readers)
        unclaimed_counts = {x.place.num_batches for x in self._unclaimed if is_any_new}
        for reader, position in reversed(list(claims.items())):
            if position.place.num_batches in unclaimed_counts:
                reader.give_up()
                self._unclaimed.insert(0, claims.pop(reader))
        return claims

    def _resume_by_count(self, readers: Sequence[Reader[Any]], saved: BareCount) -> None:
        """Continues the first loader, and others of its length, without comparing any samples.

        This serves checkpoints of an earlier release, which counted only that loader's batches.
        """
        self._bare_count = None
        count = saved.num_batches + self._num_later_steps
        _announce(f"batches() continues after {count} batches; to begin anew, pass start=0")
        first = readers[0].epochs
        if saved.loader_state is not None and inspection.has_state(first.loader):
            state, epoch = saved.loader_state
            first.load(state, Place(epoch), draws={})
        elif saved.num_batches:
            first.skip(count, draws={}, shuffle_seed=saved.choose_seed(readers[0].shuffle_seed))
            for other in readers[1:]:
                if (
                    inspection.length_of(other.epochs.loader)
                    == inspection.length_of(first.loader)
                    > 0
                ):
                    other.epochs.skip(count, draws={}, shuffle_seed=other.shuffle_seed)
        for reader in readers:
            reader.match = Continuation(reader.epochs.place)

    def skip(self, reader: Reader[Any], num_batches: int) -> None:
        """Starts a reader after ``num_batches``, counted over all epochs.

        If an unclaimed position lies in the epoch that this reaches, it is used up to repeat that
        epoch's shuffle.
        """
        epochs = reader.epochs
        epoch, num_left = epochs.epoch_after(num_batches)
        wanted = epochs.kind, epochs.seeds, epoch
        known = None
        for position in self._unclaimed:
            if (position.start.loader, position.start.seeds, position.place.epoch) == wanted:
                known = position
                break
        draws = known.start.draws if known else {}
        self._unclaimed = [x for x in self._unclaimed if x is not known]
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
        """Moves a reader back to where it had resumed. No step may have used it yet."""
        reader.epochs.rewind()
        reader.num_given = 0
        if reader.resumed_from is None:
            self.skip(reader, reader.num_skipped)
        elif self._try_match(reader, reader.resumed_from):
            reader.resume(reader.resumed_from, self._num_later_steps)

    def _end_resuming(self) -> None:
        """At the first step, warns of doubtful readers, and makes all unclaimed positions idle."""
        is_restart = self.joined.local_step > 0
        for reader in self._open_readers if is_restart else ():
            if not reader.is_self_positioned and (warning := self._compose_warning(reader)):
                self._warn(Reason.DATA_NOT_RESUMED, warning)
        self._unclaimed = [x.as_idle() for x in self._unclaimed]
        self._bare_count = None
        self._has_stepped = True

    def _compose_warning(self, reader: Reader[Any]) -> str:
        """Returns why a reader may repeat or leave out data after this restart, or else ""."""
        has_resumed = reader.match is not None
        if not has_resumed and self._may_miss_skip(reader):
            return (
                "the run was restored with --skip-data, but the script positions "
                f"{reader.epochs.kind} by itself, and may train on the skipped data; move it past "
                f"the data of {self.joined.local_step} inner steps"
            )
        if not has_resumed:
            return self._explain_fresh_start(reader) if reader.num_given else ""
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
            ) + reader.filter_advice(", or seed it with learner.seed() and pass start=0")
        return ""

    def _may_miss_skip(self, reader: Reader[Any]) -> bool:
        """Whether a reader that the script positions may be in data that ``--skip-data`` skips.

        That flag sets the model back to a snapshot but keeps the newest record, so that the data in
        between is not trained again. A reader that began before that record defeats this.
        """
        if not (self._loaded_record.is_skipped_to and reader.num_given) or self._may_resume(reader):
            return False
        feeding = (x for x in self._loaded_record.positions if not x.is_idle)
        return reader.num_skipped < min((x.place.num_batches for x in feeding), default=0)

    def _explain_fresh_start(self, reader: Reader[Any]) -> str:
        """Returns the warning for a reader that the record has not positioned, if it needs one."""
        epochs = reader.epochs
        local_step = self.joined.local_step
        began = f"after {local_step} inner steps, {epochs.kind} begins at its first batch"
        if reader.start is None and self._may_resume(reader):
            found = ", ".join(
                f"{position.start.loader} after {position.place.num_batches} batches"
                for position in self._unclaimed
            )
            why = (
                f"its samples are not known to be those of {found}" if found else "it has no record"
            )
            return f"{began}, because {why}" + self._suggest_remedy(reader)
        is_repeated = any(_is_repeating(epochs, x) for x in self._unclaimed)
        if is_repeated and not (self._is_inherited or self.joined.restores_itself):
            return (
                f"{began}, and repeats data. To continue instead, give the learner checkpoints, "
                "keep data_position in automatic, and call batches() without start"
            )
        return ""

    def _suggest_remedy(self, reader: Reader[Any]) -> str:
        """Returns the ways to continue a reader that has begun anew."""
        remedy = reader.filter_advice(
            ". Pass start=0 to batches() if that is right, or start=learner.local_step times the "
            "batches per step to skip anyway"
        )
        if self._unclaimed and self.similarity is None:
            return f"{remedy}. With +similar_data in automatic, such data may continue by count"
        if reader.is_read_by_trainer and not self._unclaimed and self.without_record is None:
            return ". With +data_by_steps in automatic, it continues by the number of steps"
        return remedy


def _decode_loader_state(saved: Sequence[Any] | None) -> tuple[Any, Place] | None:
    """Returns a loader's own stored ``state_dict``, with the place at which it was taken."""
    if saved is None:
        return None
    loader_state, place = saved
    return loader_state, Place(*place)


def _is_repeating(epochs: Epochs[Any], recorded: LoaderPosition) -> bool:
    """Whether a loader began with the same batch as one that had been trained far further."""
    fed_every_step = bool(recorded.fewest_per_step)
    if epochs.start is None or not epochs.start.values or not fed_every_step:
        return False
    is_far_behind = recorded.place.num_batches > MANY_STEPS * epochs.place.num_batches
    return is_far_behind and recorded.start.values == epochs.start.values


def _announce(message: str) -> None:
    """Logs a resume. A script that has not set up logging would show only warnings."""
    if _LOG.hasHandlers():
        _LOG.info("%s", message)
    else:
        sys.stderr.write(f"{message}\n")
