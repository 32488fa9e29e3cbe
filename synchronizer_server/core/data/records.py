"""The data sources and their leases, as events and round records hold them.

A round changes few of a run's leases and sources, so consecutive round records share the others.
Each of these objects keeps its JSON text. The leader thus encodes it once, and a standby checks it
once.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from decoupled_diloco.values.canonical import canonical_json
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.packed_places import PackedPlaces
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.strict_json import Count, corrupt, form_of_fields


@dataclass(frozen=True, slots=True, order=True)
class DataRange:
    """Positions ``start`` to ``stop`` (exclusive) in one epoch of the data.

    Attributes:
        epoch: the epoch, from 0.
        start: first position.
        stop: one past the last position.
    """

    epoch: int
    start: int
    stop: int

    @property
    def num_samples(self) -> int:
        """The number of positions in the range."""
        return self.stop - self.start

    def head(self, most: int) -> DataRange:
        """Returns the first ``most`` positions, or all if there are fewer."""
        return DataRange(self.epoch, self.start, min(self.start + most, self.stop))

    def common(self, other: DataRange) -> DataRange | None:
        """Returns the intersection, or None if it is empty."""
        start = max(self.start, other.start)
        stop = min(self.stop, other.stop)
        if self.epoch != other.epoch or start >= stop:
            return None
        return DataRange(self.epoch, start, stop)

    def without(self, others: Iterable[DataRange]) -> list[DataRange]:
        """Returns the parts that lie outside some ranges, which are sorted and disjoint."""
        parts = []
        start = self.start
        for gap in filter(None, map(self.common, others)):
            parts.append(DataRange(self.epoch, start, gap.start))
            start = gap.stop
        parts.append(DataRange(self.epoch, start, self.stop))
        return [x for x in parts if x.num_samples > 0]


@dataclass(frozen=True, slots=True)
class SetAside(DataRange):
    """A range that counts as merged without having been trained on, because scripts fail on it."""


@dataclass(frozen=True, slots=True)
class NamedSetAside(SetAside):
    """The same in a named source."""

    source: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DataLease:
    """A range as it was leased, or as its holder claims it after rejoining.

    Attributes:
        lease_id: increasing id of the lease.
        where: the range.
    """

    lease_id: int
    where: DataRange


@dataclass(frozen=True, slots=True)
class SourceClaims:
    """The leases of one source that a learner claims, or the parts that it gives back."""

    source: DataSource
    leases: tuple[DataLease, ...]


@dataclass(frozen=True, slots=True)
class LeaseWish:
    """A request for one lease.

    Attributes:
        source: with the run's seed if the learner knows it, and otherwise with the script's.
        num_samples: the wanted length; 0 leaves it to the settings.
        script_seed: the seed that the script has given; empty if the learner states none.
        first: the first position that the learner can take, counted through all epochs.
        stop: the position at which its script's passes end; 0 if they do not.
    """

    source: DataSource
    num_samples: int = 0
    script_seed: str = ""
    first: int = 0
    stop: int = 0

    @property
    def positions(self) -> range:
        """The positions that the learner can take."""
        return range(self.first, self.stop or MAX_COUNT)


@dataclass(frozen=True)
class LeaseRecord:
    """A range of data leased to one incarnation, until all its samples are merged or returned.

    Attributes:
        learner_id: the holder.
        incarnation: the holder's incarnation.
        epoch: pass over the data.
        start: first position of the range.
        stop: one past the last position.
        merged_to: position up to which the range is merged into the model.
    """

    learner_id: str
    incarnation: Incarnation
    lease_id: int
    epoch: int
    start: int
    stop: int
    merged_to: int

    @property
    def where(self) -> DataRange:
        """The whole range."""
        return DataRange(self.epoch, self.start, self.stop)

    @property
    def rest(self) -> DataRange:
        """The unmerged remainder."""
        return DataRange(self.epoch, self.merged_to, self.stop)

    def find_stop(self, lease_id: int, position: int) -> int:
        """Returns how far this lease is used up at a position in this lease or a later one."""
        if lease_id != self.lease_id:
            return self.stop
        return max(min(position, self.stop), self.merged_to)

    @cached_property
    def text(self) -> str:
        """Its canonical JSON."""
        return canonical_json(self.write_json())

    def write_json(self) -> object:
        """Returns an object with one key per field."""
        return form_of_fields(LeaseRecord).write(self)

    @classmethod
    def read_json(cls, value: object, where: str) -> LeaseRecord:
        """Reads what `write_json` returned. Raises ``STORE_CORRUPT``, naming ``where``."""
        try:
            spelling = msgspec.json.encode(value)  # Unlike equality, it tells 1 from 1.0 and true.
        except (RecursionError, UnicodeError) as error:
            raise corrupt(where, f"it is no lease ({error})") from None
        if (lease := _IN_USE.get(spelling)) is None:
            lease = _IN_USE[spelling] = form_of_fields(LeaseRecord).read(value, where)
        return lease


_IN_USE: Final[WeakValueDictionary[bytes, LeaseRecord]] = WeakValueDictionary()
"""The checked leases, for as long as a round record refers to them."""


@dataclass(frozen=True, slots=True)
class MarkRecord:
    """A holder's reported position at a step whose samples are not settled yet.

    Attributes:
        lease_id: the lease in use of the unnamed source.
        position: the first untrained position in it.
        has_reached: whether every step since the mark before has reached a fragment.
        named: the places in the named sources, if it has any.
    """

    local_step: int
    lease_id: int
    position: int
    has_reached: bool
    named: PackedPlaces | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WentBack:
    """The most recent snapshot restore, which invalidates earlier data leases.

    Attributes:
        snapshot: its name.
        term: the first term after the restore. Leases from earlier terms can be claimed only by
            learners that resume from this snapshot.
        awaited: incarnation at the cut of every learner in the snapshot that is not back yet.
    """

    snapshot: str
    term: int
    awaited: Mapping[str, Incarnation]


class SourceRow(NamedTuple):
    """The JSON list that stands for a named source, whose ranges all have epoch 0.

    Attributes:
        counts: ``position``, ``next_lease_id``, ``num_merged`` and ``num_returned``.
        returned, trained: the epoch, start and stop of each range.
        leases: by holder, its incarnation and then a row for each lease. That row has the lease's
            id, its start, its number of samples, and how many of them are merged.
    """

    name: str
    length: Count
    seed: str
    counts: tuple[Count, Count, Count, Count]
    returned: list[tuple[Count, Count, Count]]
    trained: list[tuple[Count, Count, Count]]
    leases: dict[str, list[tuple[Count, ...]]]


@dataclass(frozen=True, kw_only=True)
class SourceRecord:
    """Everything that a round record stores about one source.

    Attributes:
        source: its name, length and order.
        epoch: epoch of the first sample that was never leased; see `DataSource.epoch_length`.
        position: that sample's position.
        num_merged: samples merged into the model, skipped by a restore or set aside.
        num_returned: samples that were reclaimed, over all epochs.
        returned: reclaimed ranges and the rests of shuffle windows, which wait for a holder, in
            order.
        leases: its leases that are not merged.
        trained: ranges that were returned after a learner had trained them, and are not merged
            since, in order. A restore that skips data needs them.
    """

    source: DataSource
    epoch: int = 0
    position: int = 0
    next_lease_id: int = 1
    num_merged: int = 0
    num_returned: int = 0
    returned: tuple[DataRange, ...] = ()
    leases: tuple[LeaseRecord, ...] = ()
    trained: tuple[DataRange, ...] = ()

    @property
    def num_issued(self) -> int:
        """Samples that were ever leased, each counted once per epoch."""
        return self.epoch * self.source.epoch_length + self.position

    def skipped_to(self, num_issued: int) -> SourceRecord:
        """Returns the state in which the first ``num_issued`` samples are done and none is open."""
        length = self.source.epoch_length
        epoch, position = divmod(num_issued, length) if length else (0, num_issued)
        emptied = replace(self, returned=(), leases=(), trained=())
        return replace(emptied, epoch=epoch, position=position, num_merged=num_issued)

    @cached_property
    def text(self) -> str:
        """The canonical JSON of its `SourceRow`."""
        leases: dict[str, list[tuple[int, ...]]] = {}
        for lease in self.leases:
            start = lease.start
            row = (lease.lease_id, start, lease.stop - start, lease.merged_to - start)
            leases.setdefault(lease.learner_id, [lease.incarnation]).append(row)
        return canonical_json(
            SourceRow(
                name=self.source.name,
                length=self.source.length,
                seed=self.source.seed,
                counts=(self.position, self.next_lease_id, self.num_merged, self.num_returned),
                returned=rows_of(self.returned),
                trained=rows_of(self.trained),
                leases=leases,
            )
        )

    @cached_property
    def details_text(self) -> str:
        """The canonical JSON of its length and `DataSource.details`; empty without any details."""
        details = self.source.details
        return canonical_json({"length": self.source.length, **details}) if details else ""

    def check(self, where: str) -> None:
        """Checks that every issued sample is merged, leased or free, and only one of these.

        Raises:
            DilocoError: ``STORE_CORRUPT``, naming ``where``.
        """
        length = self.source.epoch_length
        for index, lease in enumerate(self.leases):
            if not lease.start <= lease.merged_to < lease.stop:
                why = "merged_to lies outside the range, or the range is merged"
                raise corrupt(f"{where}.leases[{index}]", why)
        for index, returned in enumerate(self.returned):
            if returned.start >= returned.stop:
                raise corrupt(f"{where}.returned[{index}]", "the range is empty")
        if (length and self.position >= length) or (not length and self.epoch):
            raise corrupt(where, f"position {self.position} of epoch {self.epoch} is out of range")
        # Thousands of tuples are built and sorted several times faster than as many `DataRange`.
        ranges = [(lease.epoch, lease.merged_to, lease.stop) for lease in self.leases]
        ranges += rows_of(self.returned)
        ranges.sort()
        for (epoch, _, stop), after in pairwise(ranges):
            if after < (epoch, stop):
                raise corrupt(where, f"{DataRange(*after)} overlaps another range")
        for epoch, start, stop in ranges:
            whole = epoch < self.epoch and stop <= length
            if not whole and not (epoch == self.epoch and stop <= self.position):
                raise corrupt(where, f"{DataRange(epoch, start, stop)} was never leased")
        num_open = sum(stop - start for _, start, stop in ranges)
        if num_open + self.num_merged != self.num_issued:
            raise corrupt(
                where,
                f"{self.num_issued} samples were leased, {self.num_merged} are merged and "
                f"{num_open} open: that does not add up",
            )


def rows_of(ranges: Iterable[DataRange]) -> list[tuple[int, int, int]]:
    """Returns the epoch, start and stop of each range."""
    return [(where.epoch, where.start, where.stop) for where in ranges]


@dataclass(frozen=True, slots=True, kw_only=True)
class DataRecord:
    """The state of a run's training data. With fixed shards, only ``went_back`` is used.

    Attributes:
        sources: all sources. The first is the unnamed one, which every run has.
        merged_to: by learner id, the places up to which its leases of named sources are merged. The
            leases in ``sources`` may lag behind these.
        seeds_agree: for each nameless source, whether all scripts gave the same seed.
        lost: incarnations whose leases were taken back, by learner id.
        went_back: the most recent snapshot restore; None if there was none.
    """

    sources: tuple[SourceRecord, ...] = (SourceRecord(source=DataSource(UNNAMED, 0)),)
    merged_to: Mapping[str, PackedPlaces] = field(default_factory=dict)
    seeds_agree: Mapping[str, bool] = field(default_factory=dict)
    lost: Mapping[str, Incarnation] = field(default_factory=dict)
    went_back: WentBack | None = None

    @property
    def length(self) -> int:
        """The ``data_length`` of the run: the unnamed source's first length, or 0."""
        return self.sources[0].source.first_length


@dataclass(frozen=True, slots=True, kw_only=True)
class DataTotals:
    """Totals of the leased data, in samples.

    Attributes:
        length: samples per epoch; 0 for endless data.
        issued: samples ever leased, each once per epoch; the sum of the next three.
        merged: samples merged into the model.
        leased: samples on lease and not merged.
        free: samples that wait for a holder; see `SourceRecord.returned`.
        returned: samples that were ever reclaimed.
    """

    length: int
    issued: int
    merged: int
    leased: int
    free: int
    returned: int
