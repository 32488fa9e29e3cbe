"""Continues a script's own loaders at their recorded positions after a restart.

A *reader* wraps one loader of the script, and `LoadedPosition` keeps the record. A new process
resumes as follows:

1. All positions in the loaded record are *unclaimed* at first.
2. Before its first batch, each reader *claims* a position whose data it has, and moves there.
   Loaders have no names, so they are recognized by their first samples.
3. At the first step, a warning names each reader that may now repeat or leave out data.

A position has at most one reader. It consists of a ``place`` (epoch, samples and batches so far),
the epoch's ``start`` (its shuffle and checksums of its first batch), and perhaps the loader's own
``state``. A reader's ``start`` is unrelated: it is the script's argument, the batches to skip, or
None to resume. This library's own samplers and streams are *self-positioned* by a count.

See docs/checkpoints.md#resuming-data for the user's view.
"""

import itertools
import logging
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

from decoupled_diloco.errors import Reason
from learner_client.compat.data_records import BareCount
from learner_client.data.loaded import LoadedPosition
from learner_client.data.loaders import inspection
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.loaders.reader import MANY_STEPS, Reader
from learner_client.data.loaders.recognition import Continuation, is_alike
from learner_client.data.record import LoaderPosition, Place
from learner_client.private_names import Warn, private_name

_LOG: Final = logging.getLogger("learner_client")


class RecordedLoaders:
    """The script's own loaders, with the positions that they have claimed."""

    def __init__(self, position: LoadedPosition, warn: Warn) -> None:
        self._position = position
        self._warn = warn
        self._feeding: list[tuple[LoaderPosition, Epochs[Any]]] = []
        """The position and `Epochs` of each loader that fed the training at the last step."""
        self._waiting_readers: weakref.WeakValueDictionary[int, Reader[Any]] = (
            weakref.WeakValueDictionary()
        )
        """The readers that were added since the last resume, in order."""
        self._reader_ids = itertools.count()
        self._open_readers: list[Reader[Any]] = []

    def add[T](
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None = None,
    ) -> Reader[T]:
        """Registers a `Reader`, without starting its loader."""
        reader = _OwnedReader(loader, start, shuffle_seed, batches_per_step, self._warn)
        reader.owner = self
        self._waiting_readers[next(self._reader_ids)] = reader
        return reader

    def begin[T](self, reader: Reader[T]) -> None:
        """Skips the reader's ``start`` batches, or else resumes it if it may.

        The other waiting readers that may resume do so now too, because the script may zip() them.
        """
        waiting = list(self._waiting_readers.values())
        for other in waiting:
            other.epochs.share = list(self._position.joined.share)
        if reader.start:
            self.skip(reader, reader.start)
        elif reader in waiting and self._may_resume(reader):
            self._waiting_readers.clear()
            self._resume([x for x in waiting if self._may_resume(x)])
        if reader not in self._open_readers:
            self._open_readers.append(reader)

    def close[T](self, reader: Reader[T]) -> None:
        """Ends a reader, and frees its claimed position if no step has used it. Idempotent."""
        reader.epochs.close()
        reader.is_closed = True
        # A loader with a state keeps its place from call to call, so it may feed this step.
        if reader in self._open_readers and not inspection.has_state(reader.epochs.loader):
            self._open_readers = [x for x in self._open_readers if x is not reader]
            if reader.resumed_from is not None and not reader.num_steps:  # It served an evaluation.
                self._position.give_back(reader.resumed_from)

    def end_step(self) -> None:
        """Notes which loaders fed the step. At the first step, it warns if data may repeat."""
        for reader in self._open_readers if self._position.is_restarting else ():
            if reader.has_skipped_too and reader.is_restartable and not reader.is_closed:
                self._rewind(reader)
            if not reader.is_self_positioned and (warning := self._compose_warning(reader)):
                self._warn(Reason.DATA_NOT_RESUMED, warning)
        self._feeding = []
        for reader in self._open_readers:
            if position := reader.end_step():
                self._feeding.append((position, reader.epochs))
        self._open_readers = [x for x in self._open_readers if not x.is_closed]

    def list_positions(self, *, with_states: bool) -> list[LoaderPosition]:
        """Returns the positions of the loaders that fed the last step.

        Before the first step, they are the positions that the readers have claimed.
        """
        if not self._position.has_stepped:
            return [x.resumed_from for x in self._open_readers if x.resumed_from is not None]
        return [
            replace(position, state=(epochs.loader.state_dict(), epochs.place))
            if with_states and inspection.has_state(epochs.loader)
            else position
            for position, epochs in self._feeding
        ]

    @property
    def num_passes(self) -> float | None:
        """The epochs, with a fraction, of the least-read loader that feeds the training, if any."""
        return min((epochs.num_passes for _, epochs in self._feeding), default=None)

    # -- resuming --------------------------------------------------------------------------

    def _may_resume(self, reader: Reader[Any]) -> bool:
        """Whether the record may move a reader. If not, the script positions it."""
        joined = self._position.joined
        if reader.start or not joined.resumes:
            return False
        if reader.is_read_by_trainer:
            return reader.start is None
        if joined.restores_itself:
            return False
        if reader.start == 0:
            # In a branch, start=0 discards only the parent's position. A restart still resumes.
            is_new = self._position.is_inherited or self._position.has_stepped
            return joined.is_branch and not is_new and reader.is_restartable
        # Without our checkpoints, the script may have positioned an iterator or a stateful loader.
        return joined.has_checkpoints or reader.is_restartable

    def _try_match(self, reader: Reader[Any], position: LoaderPosition) -> bool:
        """Calls `Reader.try_match`, which may start the loader, if the position is eligible."""
        if reader.start == 0 and position.is_idle:
            return False  # It may be the parent run's position, which start=0 has discarded.
        has_counts = self._position.loaded_record.sources is not None
        if has_counts and reader.meter and self._position.sources.recorded(reader.meter) is None:
            return False  # The reader's source is new, so the position belongs to another.
        return reader.try_match(position, is_inherited=self._position.is_inherited)

    def _resume(self, readers: Sequence[Reader[Any]]) -> None:
        """Opens readers, and moves each to the position that it claims."""
        self._open_readers += readers
        if self._position.bare_count is not None:
            self._resume_by_count(readers, self._position.bare_count)
            return
        if self._position.is_restarting and not self._position.loaded_record.positions:
            for reader in readers:
                self._resume_by_steps(reader)
        resumed = self._claim_positions(readers)
        for reader, position in resumed.items():
            can_jump = reader.epochs.is_indexed or position.state
            _announce(
                f"{position.start.loader} continues after {position.place.num_batches} batches"
                + ("" if can_jump else ", which it loads and drops")
                + reader.filter_advice("; to begin anew, pass start=0 to batches()")
            )
            reader.resume(position, self._position.num_later_steps)
            self._warn_of_doubt(reader)
        # A loader's own state may have put it past its position. Loaders with equal recorded counts
        # were read together, as by zip(), so they all move to the furthest of them.
        for reader, position in resumed.items():
            num_batches = position.place.num_batches
            in_step = (x for x in resumed if resumed[x].place.num_batches == num_batches)
            reader.skip_to(max(x.num_skipped for x in in_step))

    def _resume_by_steps(self, reader: Reader[Any]) -> None:
        """Without a record, skips one batch for each earlier step, or a trainer's accumulation.

        A script's own loader is skipped only if its record is known to be lost. If the run never
        had a record, the script may position its data by itself.
        """
        joined = self._position.joined
        # Without checkpoints, or in a branch, the steps may well have had other data.
        is_lost = self._position.is_record_lost and joined.has_checkpoints and not joined.is_branch
        may_skip = reader.is_read_by_trainer or (is_lost and reader.is_restartable)
        if may_skip and not reader.is_self_positioned:
            self.skip(reader, joined.local_step * (reader.batches_per_step or 1))
            doubt = f"no record is left of its {joined.local_step} inner steps"
            reader.match = Continuation(reader.epochs.place, doubt)
            self._warn_of_doubt(reader)

    def _warn_of_doubt(self, reader: Reader[Any]) -> None:
        if (match := reader.match) is not None and match.doubt:
            self._warn(
                Reason.DATA_NOT_RESUMED,
                f"{reader.epochs.kind} continues by count, at sample {match.place.num_samples} of "
                f"epoch {match.place.epoch}, because {match.doubt}. If the order has changed, this "
                "epoch repeats some samples and leaves out others"
                + reader.filter_advice(". For new data or another place, pass start to batches()"),
            )

    def _claim_positions(self, readers: Sequence[Reader[Any]]) -> dict[Reader[Any], LoaderPosition]:
        """Assigns each reader an unclaimed position that matches it, if there is one.

        Loaders with the recorded classes, lengths and seeds choose first.
        """
        claims: dict[Reader[Any], LoaderPosition] = {}
        for wants_alike, reader in itertools.product((True, False), readers):
            if reader in claims:
                continue
            for position in self._position.unclaimed:
                is_for_this_pass = is_alike(reader.epochs, position.start) == wants_alike
                if is_for_this_pass and self._try_match(reader, position):
                    claims[reader] = position
                    self._position.claim(position)
                    break
        # Loaders that yielded equally many batches were read together, for example by zip(). If one
        # of them begins anew, the others must do so too.
        is_any_new = any(x not in claims and not x.is_self_positioned for x in readers)
        unclaimed_counts = {x.place.num_batches for x in self._position.unclaimed if is_any_new}
        for reader, position in reversed(list(claims.items())):
            if position.place.num_batches in unclaimed_counts:
                reader.give_up()
                self._position.unclaimed.insert(0, claims.pop(reader))
        return claims

    def _resume_by_count(self, readers: Sequence[Reader[Any]], saved: BareCount) -> None:
        """Continues the first loader, and others of its length, without comparing any samples.

        A `BareCount` describes no loader, so there is nothing to compare.
        """
        self._position.bare_count = None
        count = saved.num_batches + self._position.num_later_steps
        _announce(f"batches() continues after {count} batches; to begin anew, pass start=0")
        first = readers[0].epochs
        if saved.loader_state is not None and inspection.has_state(first.loader):
            state, epoch = saved.loader_state
            first.load(state, Place(epoch), draws={})
        elif saved.num_batches:
            first.skip(count, draws={}, shuffle_seed=saved.choose_seed(readers[0].shuffle_seed))
            length = inspection.length_of(first.loader)
            for other in readers[1:]:
                if length and inspection.length_of(other.loader) == length:
                    other.epochs.skip(count, draws={}, shuffle_seed=other.shuffle_seed)
        for reader in readers:
            reader.match = Continuation(reader.epochs.place)

    def skip(self, reader: Reader[Any], num_batches: int) -> None:
        """Starts a reader after ``num_batches``, counted over all epochs.

        If an unclaimed position is in the epoch that this reaches, the reader claims it, and
        repeats that epoch's recorded shuffle.
        """
        epochs = reader.epochs
        epoch, num_left = epochs.epoch_after(num_batches)
        wanted = epochs.kind, epochs.seeds, epoch
        known = None
        for position in self._position.unclaimed:
            if (position.start.loader, position.start.seeds, position.place.epoch) == wanted:
                known = position
                self._position.claim(position)
                break
        draws = known.start.draws if known else {}
        shuffle_seed = reader.shuffle_seed
        if self._position.bare_count is not None:
            shuffle_seed = self._position.bare_count.choose_seed(shuffle_seed)
        epochs.skip(num_batches, draws, shuffle_seed)
        reader.num_skipped = num_batches
        is_drawn_anew = not known and epochs.is_indexed and epochs.is_shuffled_globally
        if reader.start and num_left and is_drawn_anew:
            self._warn(
                Reason.DATA_NOT_RESUMED,
                f"batches() skips {num_left} batches of an order that is drawn anew, so this epoch "
                "may repeat samples; pass shuffle_seed=learner.shard for an order that recurs",
            )

    def undo_second_skip(self, reader: Reader[Any]) -> None:
        """Rewinds a resumed reader if the script has just skipped the trained batches as well.

        It is called before each batch. A first step may take as many batches by chance, when a
        GradScaler skips it, but then the script has computed on each of them.
        """
        if self._position.has_stepped or reader.match is None:
            return
        num_nodes = self._count_nodes()
        reader.has_dropped |= num_nodes is not None and num_nodes == reader.num_nodes
        reader.num_nodes = num_nodes
        if not reader.has_repeated_skip:
            return
        if not (reader.has_dropped or reader.has_skipped_too):
            self._warn(
                Reason.DATA_NOT_RESUMED,
                f"before its first step, the script computed on {reader.num_given} batches, as "
                "many as batches() had skipped. They count as trained; if the script only "
                "replays them to find its place, pass start=0",
            )
            return
        reader.is_rewound = True
        if not isinstance(reader.epochs.loader, Iterator):
            self._rewind(reader)
            return
        self._warn(
            Reason.DATA_NOT_RESUMED,
            f"before its first step, the script took {reader.num_given} batches of an iterator, as "
            "many as batches() had skipped; if the script skips data by itself, pass start=0",
        )

    @cached_property
    def _count_nodes(self) -> Callable[[], int | None]:
        """Counts the operations that autograd has recorded on this thread. It needs no hook."""
        without = "a script that drops a few trained batches by itself skips them twice"
        path = "torch:_C._autograd._get_sequence_nr"
        return private_name(path, without=without, warn=self._warn) or (lambda: None)

    def _rewind(self, reader: Reader[Any]) -> None:
        """Moves a reader back to where it had resumed. No step may have used it yet."""
        self._warn(
            Reason.DATA_NOT_RESUMED,
            f"the script took {reader.num_given} batches before its first step, so "
            f"{reader.epochs.kind} returns to the place at which it had resumed; if the script "
            "skips data by itself, pass start=0",
        )
        reader.epochs.rewind()
        reader.num_given = 0
        if reader.resumed_from is None:
            self.skip(reader, reader.num_skipped)
        elif self._try_match(reader, reader.resumed_from):
            reader.resume(reader.resumed_from, self._position.num_later_steps)

    def _compose_warning(self, reader: Reader[Any]) -> str:
        """Returns why a reader may repeat or leave out data after this restart, or else ""."""
        has_resumed = reader.match is not None
        if not has_resumed and self._may_miss_skip(reader):
            return (
                "the run was restored with --skip-data, but the script positions "
                f"{reader.epochs.kind} by itself, and may train on the skipped data; move it past "
                f"the data of {self._position.joined.local_step} inner steps"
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
        """Whether a reader that the script positions may read data that ``--skip-data`` skips.

        That flag sets the model back to a snapshot but keeps the newest record, so that the data in
        between is not trained again. A reader that began before that record defeats this.
        """
        record = self._position.loaded_record
        if not (record.is_skipped_to and reader.num_given) or self._may_resume(reader):
            return False
        feeding = (x for x in record.positions if not x.is_idle)
        return reader.num_skipped < min((x.place.num_batches for x in feeding), default=0)

    def _explain_fresh_start(self, reader: Reader[Any]) -> str:
        """Returns the warning for a reader that the record has not positioned, if it needs one."""
        epochs = reader.epochs
        local_step = self._position.joined.local_step
        began = f"after {local_step} inner steps, {epochs.kind} begins at its first batch"
        if reader.start is None and self._may_resume(reader):
            found = ", ".join(
                f"{position.start.loader} after {position.place.num_batches} batches"
                for position in self._position.unclaimed
            )
            why = (
                f"its samples are not known to be those of {found}" if found else "it has no record"
            )
            return f"{began}, because {why}" + reader.filter_advice(
                ". Pass start=0 to batches() if that is right, or start=learner.local_step times "
                "the batches per step to skip anyway"
            )
        is_repeated = any(_is_repeating(epochs, x) for x in self._position.unclaimed)
        if is_repeated and not (
            self._position.is_inherited or self._position.joined.restores_itself
        ):
            return (
                f"{began}, and repeats data. To continue instead, give the learner checkpoints, "
                "keep data_position in automatic, and call batches() without start"
            )
        return ""


class _OwnedReader[T](Reader[T]):
    """A reader whose calls as a `Cursor` go through the `RecordedLoaders` that added it."""

    owner: RecordedLoaders

    def begin(self) -> None:
        self.owner.begin(self)

    def next_batch(self, *, within_epoch: bool = False) -> T:
        self.owner.undo_second_skip(self)
        return self.take(within_epoch=within_epoch)

    def close(self) -> None:
        self.owner.close(self)


def _is_repeating(epochs: Epochs[Any], recorded: LoaderPosition) -> bool:
    """Whether a loader has restarted at the first batch of data that was trained much further."""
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
