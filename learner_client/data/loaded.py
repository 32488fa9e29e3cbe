"""The position with which a process begins, and the claims of its loaders on that position.

1. `load_state_dict` loads the record in the checkpoint, if there is one.
2. `join` learns the data shard, and drops a record that is of another shard.
3. `load_from_leader` replaces the record if the leader has a newer one.
4. Each loader that has the data of a recorded position `claim`s it. A loader that turns out to have
   served only an evaluation gives it back.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from decoupled_diloco.values.fingerprints import Opening
from learner_client.compat.data_records import BareCount
from learner_client.data.record import EncodedPosition, LoaderPosition, Place, Record
from learner_client.data.sources import SourceCounts
from learner_client.private_names import Warn


class JoinResult(NamedTuple):
    """The facts of a process's join that decide how its data resumes.

    Attributes:
        share: the index of this rank's part of the data, and the number of such parts in the run.
        has_checkpoints: whether the learner saves the script's state.
        restores_itself: whether the script has declared that it restores its state by itself.
        resumes: whether the service ``data_position`` is on.
    """

    local_step: int = 0
    shard: int = 0
    share: tuple[int, int] = (0, 1)
    run_uid: str = ""
    is_branch: bool = False
    has_checkpoints: bool = True
    restores_itself: bool = False
    resumes: bool = True


class LoadedPosition:
    """The part of `DataPosition` from which the loaders resume.

    Attributes:
        first_opening: a fingerprint of the first batches that this learner ever trained on, by
            which the leader notices a restart that repeats them.
        trainer: JSON values that a trainer's callback keeps in the record.
        sources: the counts of this library's own sources.
        joined: the result of this process's join.
        is_record_lost: whether the leader had a record that this process cannot read.
        loaded_record: the record of the process before this one.
        unclaimed: the positions of that record which no loader continues.
        bare_count: replaces the record if the checkpoint holds only a number of batches.
        has_stepped: whether this process has ended an inner step.
    """

    def __init__(self, warn: Warn) -> None:
        self.warn = warn
        self.first_opening: Opening | None = None
        self.trainer: dict[str, Any] = {}
        self.sources = SourceCounts(warn)
        self.joined = JoinResult()
        self.is_record_lost = False
        self.loaded_record = Record(positions=[], sources=None, trainer={})
        self.unclaimed: list[LoaderPosition] = []
        self.bare_count: BareCount | None = None
        self.has_stepped = False
        self._record_step = 0
        """The local step of the newest record."""

    def join(self, joined: JoinResult) -> None:
        """Stores the join's result. Call it between `load_state_dict` and `load_from_leader`."""
        self.joined = joined
        if self.loaded_record.shard not in (None, joined.shard):
            # A branch has given this learner another shard, so the positions are of other data.
            self._record_step = 0
            self._load(Record(positions=[], sources=None, trainer=self.trainer))
        self._load_sources()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads the record of a checkpoint. A loader moves only when its cursor begins."""
        if "opening" in state:
            self.first_opening = Opening(*state["opening"])
        self._record_step = state.get("local_step", 0)
        self.bare_count = BareCount.read(state)
        if "starts" not in state:
            return
        record = Record.read(EncodedPosition(state["starts"], state["places"]), self._record_step)
        # With leased data the record has no positions, so "states" may be the longer list.
        pairs = zip(record.positions, state["states"], strict=False)
        positions = [replace(x, state=saved and (saved[0], Place(*saved[1]))) for x, saved in pairs]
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
        except ValueError, TypeError, KeyError:  # A later release wrote it.
            self.is_record_lost = self._record_step == 0  # No checkpoint had a record either.
            return
        from_checkpoint = self.unclaimed
        positions = []
        self._record_step = local_step
        self.bare_count = None
        for position in record.positions:
            alike = (x for x in from_checkpoint if x.start.loader == position.start.loader)
            same = next(alike, None)
            from_checkpoint = [x for x in from_checkpoint if x is not same]
            state = None if same is None else same.state
            is_usable = state is not None and state[1] <= position.place
            positions.append(replace(position, state=state if is_usable else None))
        self._load(record._replace(positions=positions))

    def _load(self, record: Record) -> None:
        """Makes a record the one to resume from."""
        # This copy lasts as long as the process, so it must not keep the loaders' states alive.
        stateless = [replace(x, state=None) for x in record.positions]
        self.loaded_record = record._replace(positions=stateless)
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

    # -- for the loaders that resume -------------------------------------------------------

    def claim(self, position: LoaderPosition) -> None:
        """Removes a position from the unclaimed ones."""
        self.unclaimed = [x for x in self.unclaimed if x is not position]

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
