"""Records how far a process has read its data, and opens the script's loaders.

After every inner (optimizer) step, a process has a *record*: the positions of the script's own
loaders, the counts of this library's samplers and streams, and a trainer's values. The record goes
into the learner's checkpoints, and with each report to the leader. The next process of this data
shard loads the checkpoint's record, and then the leader's if that is newer.

A position that no loader of this process claims stays in later records, because the script may yet
open its loader. It is then *idle*.

In a run with data leases the leader holds the position. Its loaders are read by a `LeasedCursor`,
and the code that recognizes and resumes loaders is not even imported.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from decoupled_diloco.values.openings import Opening
from learner_client.compat.data_records import BareCount
from learner_client.data.cursor import Cursor, LeasedCursor
from learner_client.data.record import EncodedPosition, LoaderPosition, Place, Record, RecordEncoder
from learner_client.data.sources import SourceCounts
from learner_client.private_names import Warn, log_warning

if TYPE_CHECKING:
    from learner_client.data.loaders.resuming import RecordedLoaders

T = TypeVar("T")

_MAX_UNCLAIMED: Final = 16
"""Positions that are kept for loaders that this process has not opened, such as a later stage's."""


class JoinResult(NamedTuple):
    """The facts of a process's join that decide how its data resumes.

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

    Args:
        warn: raises a warning in the run.

    Attributes:
        first_opening: a fingerprint of the first batches that this learner ever trained on, by
            which the leader notices a restart that repeats them.
        encoded: the record as of the last inner step.
        trainer: JSON values that a trainer's callback keeps in the record.
        sources: the counts of this library's own sources.
        joined: the result of this process's join.
        is_record_lost: whether the leader had a record that this process cannot read.
        loaded_record: the record of the process before this one.
        unclaimed: the positions of that record which no loader continues.
        bare_count: replaces the record if an old checkpoint holds only a number of batches.
        has_stepped: whether this process has ended an inner step.
    """

    def __init__(self, warn: Warn = log_warning) -> None:
        self.first_opening: Opening | None = None
        self.encoded = EncodedPosition()
        self.trainer: dict[str, Any] = {}
        self.sources = SourceCounts(warn)
        self.joined = JoinResult()
        self.is_record_lost = False
        self.loaded_record = Record(positions=[], sources=None, trainer={})
        self.unclaimed: list[LoaderPosition] = []
        self.bare_count: BareCount | None = None
        self.has_stepped = False
        self._warn = warn
        self._encoder = RecordEncoder()
        self._record_step = 0
        """The local step of the newest record."""
        self._loaders: RecordedLoaders | None = None
        self._leased_cursors: list[LeasedCursor[Any]] = []

    def join(self, joined: JoinResult) -> None:
        """Stores the join's result. Call it between `load_state_dict` and `load_from_leader`."""
        self.joined = joined
        if self.loaded_record.shard not in (None, joined.shard) and not joined.is_leased:
            # A branch has given this learner another shard, so the positions are of other data.
            self._record_step = 0
            self._load(Record(positions=[], sources=None, trainer=self.trainer))
        self._load_sources()

    @property
    def loaders(self) -> RecordedLoaders:
        """The loaders whose positions are recorded. The first use imports their code."""
        if self._loaders is None:
            from learner_client.data.loaders.resuming import RecordedLoaders  # noqa: PLC0415

            self._loaders = RecordedLoaders(self, self._warn)
        return self._loaders

    def open(self, loader: Iterable[T], start: int | None, shuffle_seed: int | None) -> Cursor[T]:
        """Returns the cursor for a call of ``batches``, which has not started the loader yet."""
        if not self.joined.is_leased or start or shuffle_seed is not None:
            return self.loaders.add(loader, start, shuffle_seed)
        cursor = LeasedCursor(loader)
        self._leased_cursors = [x for x in self._leased_cursors if not x.is_closed] + [cursor]
        return cursor

    def on_step(self, local_step: int) -> None:
        """Records the data that feeds the training, at the end of the step with this number."""
        self._record_step = local_step
        if self._loaders is not None:
            self._loaders.end_step()
        is_leased = self.joined.is_leased
        if is_leased and self.has_stepped and not self.trainer:
            return  # With leases, only a trainer's values change the record after the first step.
        if not self.has_stepped:
            self.unclaimed = [x.as_idle() for x in self.unclaimed]
            self.bare_count = None
            self.has_stepped = True
        if not is_leased:
            self.sources.on_step()
        self._encode_record()

    @property
    def num_passes(self) -> float | None:
        """The epochs of the least-read recorded loader that feeds the training, if any."""
        return None if self._loaders is None else self._loaders.num_passes

    @property
    def is_fed_by_loader(self) -> bool:
        """Whether a loader that was given to the learner feeds the training."""
        is_reading = (x.has_begun and not x.is_closed for x in self._leased_cursors)
        return any(is_reading) or self.num_passes is not None

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the record, with the state of each loader that has one."""
        self._encode_record()
        # For each position of the record, [state, place] or None.
        loader_states = [
            x.state and [x.state[0], list(x.state[1])]
            for x in self._list_positions(with_states=True)
        ]
        state = self.encoded._asdict() | {"local_step": self._record_step, "states": loader_states}
        opening = {} if self.first_opening is None else {"opening": list(self.first_opening)}
        return (state if self.bare_count is None else self.bare_count.stored) | opening

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the record of a checkpoint. A loader moves only when its cursor begins."""
        if "opening" in state:
            self.first_opening = Opening(*state["opening"])
        self._record_step = state.get("local_step", 0)
        if "starts" not in state:  # Releases up to 0.3.0 stored at most a count.
            self.bare_count = BareCount.read(state)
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
        self.unclaimed = [replace(position, state=None) for position in self.unclaimed]
        if self.bare_count is not None:
            self.bare_count = self.bare_count.for_other_rank()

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
            self.is_record_lost = self._record_step == 0  # No checkpoint had a record either.
            return
        from_checkpoint = self.unclaimed
        positions = []
        self._record_step = local_step
        self.bare_count = None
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
        self.loaded_record = record._replace(
            positions=[replace(x, state=None) for x in record.positions]
        )
        self.unclaimed = record.positions
        self.trainer = record.trainer
        self._load_sources()

    def _load_sources(self) -> None:
        """Loads the recorded counts into `sources`, extrapolated to the join's local step."""
        local_step = self.joined.local_step
        counts = self.loaded_record.sources  # None if the earlier steps have left no counts.
        self.sources.load(
            [x.after(local_step - self._record_step) for x in counts or ()],
            unrecorded_steps=local_step if counts is None else 0,
        )

    def _list_positions(self, *, with_states: bool = False) -> list[LoaderPosition]:
        """Returns the positions of this process's loaders, and then the unclaimed ones."""
        own = [] if self._loaders is None else self._loaders.list_positions(with_states=with_states)
        return own + self.unclaimed[:_MAX_UNCLAIMED]

    def _encode_record(self) -> None:
        """Renews `encoded`. Until the first step, it restates the previous process's record."""
        joined = self.joined
        if self.has_stepped:
            positions = [] if joined.is_leased else self._list_positions()
            counts = self.sources.to_record()
            record = Record(positions, counts, self.trainer, joined.run_uid, joined.shard)
        else:
            record = self.loaded_record._replace(positions=self._list_positions())
        self.encoded = self._encoder.encode(record)

    # -- for the loaders that resume -------------------------------------------------------

    def claim(self, position: LoaderPosition) -> None:
        """Removes a position from the unclaimed ones."""
        self.unclaimed = [x for x in self.unclaimed if x is not position]

    def give_back(self, position: LoaderPosition) -> None:
        """Undoes `claim` for a loader that no step has used."""
        self.unclaimed.insert(0, position.as_idle() if self.has_stepped else position)

    @property
    def is_restarting(self) -> bool:
        """Whether earlier processes have trained steps, and this one has not."""
        return self.joined.local_step > 0 and not self.has_stepped

    @property
    def is_inherited(self) -> bool:
        """Whether this run is a branch, and the loaded record is still its parent's."""
        return self.joined.is_branch and self.loaded_record.run_uid != self.joined.run_uid

    @property
    def num_later_steps(self) -> int:
        """The steps that earlier processes took after the loaded record."""
        return max(self.joined.local_step - self._record_step, 0)


def _decode_loader_state(saved: Sequence[Any] | None) -> tuple[Any, Place] | None:
    """Returns a loader's own stored ``state_dict``, with the place at which it was taken."""
    if saved is None:
        return None
    loader_state, place = saved
    return loader_state, Place(*place)
