"""Records how far a process has read its data, and opens the script's loaders.

After every inner (optimizer) step, a process has a *record*: the positions of the script's own
loaders, the counts of this library's samplers and streams, and a trainer's values. The record goes
into the learner's checkpoints, and with each report to the leader. The next process of this data
shard begins with it; see `loaded`.

A `Reader` wraps each of the script's loaders. Before its first batch, it *claims* a loaded position
whose data it has, and moves there. Loaders have no names, so they are recognized by their first
samples. A position has at most one reader. One that stays unclaimed remains in later records,
because the script may yet open its loader. It is then *idle*.

The leader holds the position of leased data, so that is not in the record. See
docs/checkpoints.md#resuming-data for the user's view.
"""

import itertools
import weakref
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from learner_client.compat.data_records import BareCount
from learner_client.data.loaded import LoadedPosition
from learner_client.data.loaders import inspection
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.loaders.reader import Reader, announce
from learner_client.data.loaders.recognition import Continuation, is_alike
from learner_client.data.record import EncodedPosition, LoaderPosition, Place, Record, RecordEncoder
from learner_client.data.sources import files_of
from learner_client.private_names import Warn, log_warning

_MAX_UNCLAIMED: Final = 16
"""Positions that are kept for loaders that this process has not opened, such as a later stage's."""


class DataPosition(LoadedPosition):
    """The position of one process in all the data that its script or trainer reads.

    Attributes:
        encoded: the record as of the last inner step.
        has_new_data: whether a branch's first step read only data that its parent has not; None
            before that step, and in any other run.
        batches_per_step: for the records of this process; see `Record`.
    """

    def __init__(self, warn: Warn = log_warning) -> None:
        super().__init__(warn)
        self.encoded = EncodedPosition()
        self.has_new_data: bool | None = None
        self.batches_per_step = 1
        self._encoder = RecordEncoder()
        self._feeding: list[tuple[LoaderPosition, Epochs[Any]]] = []
        """The position and `Epochs` of each loader that fed the training at the last step."""
        self._waiting = weakref.WeakValueDictionary[int, Reader[Any]]()
        """The readers that were added since the last resume, in order."""
        self._reader_ids = itertools.count()
        self._open: list[Reader[Any]] = []

    @property
    def num_passes(self) -> float | None:
        """The epochs, with a fraction, of the least-read loader that feeds the training, if any."""
        return min((epochs.num_passes for _, epochs in self._feeding), default=None)

    def add_reader[T](
        self,
        loader: Iterable[T],
        start: int | None,
        shuffle_seed: int | None,
        batches_per_step: int | None = None,
    ) -> Reader[T]:
        """Registers a `Reader`, without starting its loader."""
        reader = Reader(
            loader,
            start,
            shuffle_seed,
            batches_per_step,
            loaded=self,
            on_begin=self._begin,
            on_close=self._close,
        )
        self._waiting[next(self._reader_ids)] = reader
        return reader

    def on_step(self, local_step: int) -> None:
        """Records the data that feeds the training, at the end of the step with this number."""
        self._record_step = local_step
        self._feeding = [(at, reader.epochs) for reader in self._open if (at := reader.end_step())]
        self._open = [reader for reader in self._open if not reader.is_closed]
        if not self.has_stepped:
            self.unclaimed = [x.as_idle() for x in self.unclaimed]
            self.bare_count = None
            self.has_stepped = True
        self.sources.on_step()
        self._encode_record()

    # -- resuming --------------------------------------------------------------------------

    def _begin(self, reader: Reader[Any]) -> None:
        """Skips the reader's ``start`` batches, or else resumes it if it may.

        The other waiting readers that may resume do so now too, because the script may zip() them.
        """
        waiting = list(self._waiting.values())
        for other in waiting:
            other.epochs.share = list(self.joined.share)
        if reader.start:
            reader.skip(reader.start)
        elif reader in waiting and reader.may_resume:
            self._waiting.clear()
            self._resume([x for x in waiting if x.may_resume])
        if reader not in self._open:
            self._open.append(reader)

    def _close(self, reader: Reader[Any]) -> None:
        """Forgets a reader, and frees its claimed position if it has served only an evaluation."""
        # A loader with a state keeps its place from call to call, so it may feed this step.
        if reader in self._open and not inspection.has_state(reader.loader):
            self._open = [x for x in self._open if x is not reader]
            if (position := reader.resumed_from) is not None and not reader.num_steps:
                self.unclaimed.insert(0, position.as_idle() if self.has_stepped else position)

    def _resume(self, readers: Sequence[Reader[Any]]) -> None:
        """Opens readers, and moves each to the position that it claims."""
        self._open += readers
        if self.bare_count is not None:
            self._resume_by_count(readers, self.bare_count)
            return
        if self.is_restarting and not self.loaded_record.positions:
            for reader in readers:
                reader.resume_by_steps()
        resumed = self._claim_positions(readers)
        for reader, position in resumed.items():
            reader.resume(position)
        # A loader's own state may have put it past its position. Loaders with equal recorded counts
        # were read together, as by zip(), so they all move to the furthest of them.
        for reader, position in resumed.items():
            num_batches = position.place.num_batches
            in_step = (x for x in resumed if resumed[x].place.num_batches == num_batches)
            reader.skip_to(max(x.num_skipped for x in in_step))

    def _claim_positions(self, readers: Sequence[Reader[Any]]) -> dict[Reader[Any], LoaderPosition]:
        """Assigns each reader an unclaimed position that matches it, if there is one.

        Loaders with the recorded classes, lengths and seeds choose first.
        """
        claims: dict[Reader[Any], LoaderPosition] = {}
        for wants_alike, reader in itertools.product((True, False), readers):
            offered = (x for x in self.unclaimed if is_alike(reader.epochs, x.start) == wants_alike)
            if reader not in claims and (position := next(filter(reader.try_match, offered), None)):
                claims[reader] = position
                self.claim(position)
        # Loaders that yielded equally many batches were read together, for example by zip(). If one
        # of them begins anew, the others must do so too.
        is_any_new = any(x not in claims and not x.is_self_positioned for x in readers)
        unclaimed_counts = {x.place.num_batches for x in self.unclaimed if is_any_new}
        for reader, position in reversed(list(claims.items())):
            if position.place.num_batches in unclaimed_counts:
                reader.give_up()
                self.unclaimed.insert(0, claims.pop(reader))
        return claims

    def _resume_by_count(self, readers: Sequence[Reader[Any]], saved: BareCount) -> None:
        """Continues the first loader, and others of its length, without comparing any samples.

        A `BareCount` describes no loader, so there is nothing to compare.
        """
        self.bare_count = None
        count = saved.num_batches + self.num_later_steps
        announce(f"batches() continues after {count} batches; to begin anew, pass start=0")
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

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the record, with the state of each loader that has one."""
        self._encode_record()
        positions = self._list_positions(with_states=True)
        # For each position of the record, [state, place] or None.
        loader_states = [x.state and [x.state[0], list(x.state[1])] for x in positions]
        state = self.encoded._asdict() | {"local_step": self._record_step, "states": loader_states}
        opening = {} if self.first_opening is None else {"opening": list(self.first_opening)}
        return (state if self.bare_count is None else self.bare_count.stored) | opening

    def _list_positions(self, *, with_states: bool = False) -> list[LoaderPosition]:
        """Returns the positions of the loaders that fed the last step, and then the unclaimed ones.

        Before the first step, the positions that the readers have claimed come first.
        """
        own = [
            replace(position, state=(epochs.loader.state_dict(), epochs.place))
            if with_states and inspection.has_state(epochs.loader)
            else position
            for position, epochs in self._feeding
        ]
        if not self.has_stepped:
            own = [x.resumed_from for x in self._open if x.resumed_from is not None]
        return own + self.unclaimed[:_MAX_UNCLAIMED]

    def _encode_record(self) -> None:
        """Renews `encoded`. Until the first step, it restates the previous process's record."""
        joined = self.joined
        if self.has_stepped:
            positions = self._list_positions()
            counts = self.sources.to_record()
            record = Record(positions, counts, self.trainer, joined.run_uid, joined.shard)
            record = record._replace(batches_per_step=self.batches_per_step)
            if self.has_new_data is None and self.is_inherited:
                self.has_new_data = has_only_new_data(record, self.loaded_record)
        else:
            record = self.loaded_record._replace(positions=self._list_positions())
        self.encoded = self._encoder.encode(record)


def has_only_new_data(own: Record, of_parent: Record) -> bool:
    """Whether all the data that fed the step of ``own`` differs from all that the parent read.

    Only clear evidence counts, because a cool-down that is taken for a fine-tuning would warm up
    again. Another seed, order or number of shares is no such evidence.
    """
    read = [count for count in own.sources or () if count.per_step]
    sources, known = (
        {files_of(x.contents) or x.name.partition(" with seed")[0] for x in counts}
        for counts in (read, of_parent.sources or ())
    )
    if sources:
        return bool(known) and sources.isdisjoint(known)
    starts = [position.start for position in own.positions if not position.is_idle]
    earlier = [position.start for position in of_parent.positions]
    # A script that divides its data by itself has other lengths with another number of shares.
    if not (starts and earlier) or starts[0].share[1:] != earlier[0].share[1:]:
        return False
    lengths, before = ({start.loader.lengths[0] for start in each} for each in (starts, earlier))
    return 0 not in lengths | before and lengths.isdisjoint(before)
