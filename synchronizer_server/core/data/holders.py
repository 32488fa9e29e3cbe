"""One incarnation's data leases in one source, and the positions that it has reported in them."""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby, takewhile
from operator import itemgetter
from typing import Final, NamedTuple

from decoupled_diloco.values.data_sources import UNNAMED
from decoupled_diloco.values.packed_places import PackedPlaces
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.records import DataLease, DataRange, LeaseRecord, MarkRecord

_MAX_REQUESTS: Final = 8

_MAX_MARKS: Final = 4096
_MAX_PACKED_BYTES: Final = 1 << 23
_MAX_STORED_MARKS: Final = 32


@dataclass(slots=True)
class Holder:
    """One incarnation that has, or had, leases.

    Attributes:
        learner_id: the holder.
        incarnation: the holder's incarnation.
        leases: its leases that are not merged, in order of their ids.
        in_use: id of the lease that it last reported training on. Until its first report, the
            leases that it claimed at Join count as trained.
        requests: the newest request ids and the leases granted for them.
        has_merged: whether any of its data was merged since its last lease.
        num_good_leases: the leases granted to it after such a merge, counted since it last tried a
            suspect range.
    """

    learner_id: str
    incarnation: Incarnation
    leases: dict[int, LeaseRecord] = field(default_factory=dict)
    in_use: int = 0
    requests: OrderedDict[str, DataLease] = field(default_factory=OrderedDict)
    has_merged: bool = False
    num_good_leases: int = 0

    @property
    def num_untrained(self) -> int:
        """The number of leases that it has not started, according to its reports."""
        return len(self.leases) - len(self._up_to(self.in_use))

    def add(self, lease: DataLease) -> None:
        """Adds a lease of which nothing is merged."""
        self.leases[lease.lease_id] = LeaseRecord(
            learner_id=self.learner_id,
            incarnation=self.incarnation,
            lease_id=lease.lease_id,
            epoch=lease.where.epoch,
            start=lease.where.start,
            stop=lease.where.stop,
            merged_to=lease.where.start,
        )

    def answered(self, request_id: str, lease: DataLease) -> None:
        """Remembers the lease granted for a request."""
        self.requests[request_id] = lease
        while len(self.requests) > _MAX_REQUESTS:
            self.requests.popitem(last=False)

    def move_to(self, lease_id: int) -> bool:
        """Records the lease in use. Returns False if the holder cannot have reached it."""
        if not self.leases or lease_id > next(reversed(self.leases)):
            return False
        self.in_use = max(self.in_use, lease_id)
        return True

    def count_open(self) -> int:
        """Returns the number of its samples that are not merged. Every round asks for it."""
        return sum([lease.stop - lease.merged_to for lease in self.leases.values()])

    def count_before(self, lease_id: int, position: int) -> int:
        """Returns the number of open samples before a position in a lease."""
        return sum(x.find_stop(lease_id, position) - x.merged_to for x in self._up_to(lease_id))

    def cut(self, lease_id: int, position: int) -> list[DataRange]:
        """Ends a lease at a position. Returns the range that this frees, if there is one."""
        lease = self.leases.get(lease_id)
        if lease is None or position >= lease.stop:
            return []
        if position <= lease.merged_to:
            return [self.leases.pop(lease_id).rest]
        self.leases[lease_id] = replace(lease, stop=position)
        return [DataRange(lease.epoch, position, lease.stop)]

    def advance_to(self, lease_id: int, position: int) -> Iterator[DataRange]:
        """Removes and yields the open samples before a position in a lease."""
        for lease in self._up_to(lease_id):
            stop = lease.find_stop(lease_id, position)
            if stop > lease.merged_to:
                yield DataRange(lease.epoch, lease.merged_to, stop)
            if stop == lease.stop:
                del self.leases[lease.lease_id]
            elif stop > lease.merged_to:
                self.leases[lease.lease_id] = replace(lease, merged_to=stop)

    def _up_to(self, lease_id: int) -> list[LeaseRecord]:
        return list(takewhile(lambda x: x.lease_id <= lease_id, self.leases.values()))


class Places(NamedTuple):
    """The lease in use and the first untrained position in it, in each source that has one."""

    unnamed: tuple[int, int] | None = None
    named: PackedPlaces | None = None

    def find(self, name: str) -> tuple[int, int] | None:
        """Returns the place in a source."""
        if name == UNNAMED:
            return self.unnamed
        return None if self.named is None else self.named.find(name)


@dataclass(slots=True)
class Marks:
    """A mark is a local step with the places in all sources after it.

    Attributes:
        incarnation: the reporting incarnation.
        unsettled: the marks, in order.
    """

    incarnation: Incarnation
    unsettled: list[tuple[int, Places]] = field(default_factory=list)

    @property
    def newest(self) -> Places:
        """The places of the last unsettled mark; empty without one."""
        return self.unsettled[-1][1] if self.unsettled else Places()

    def is_new(self, local_step: int) -> bool:
        """Whether a step comes after all marks."""
        return not self.unsettled or local_step > self.unsettled[-1][0]

    def add(self, local_step: int, places: Places) -> None:
        """Adds the mark of a new step."""
        marks = self.unsettled
        marks.append((local_step, places))
        num_bytes = 0 if places.named is None else len(marks) * len(places.named.packed)
        if len(marks) > _MAX_MARKS or num_bytes > _MAX_PACKED_BYTES:
            # Dropping a mark only delays merging; it never counts untrained data as merged.
            del marks[1 : len(marks) // 2 : 2]

    def settle(self, coverage: Coverage, num_fragments: int) -> list[tuple[bool, Places]]:
        """Removes the marks whose steps can reach no further fragment.

        Returns:
            For each run of steps that are all merged or all lost, whether they are merged, and the
            places after them. The samples of one report cannot be told apart, so all its steps must
            be merged.
        """
        count = bisect_right(self.unsettled, coverage.closed_step(num_fragments), key=itemgetter(0))
        runs = groupby(self.unsettled[:count], lambda mark: coverage.settle(mark[0]))
        del self.unsettled[:count]
        return [(is_merged, list(marks)[-1][1]) for is_merged, marks in runs]

    def to_records(self, coverage: Coverage) -> tuple[MarkRecord, ...]:
        """Returns the marks with which a later leader settles the same samples as this one.

        Of consecutive steps that have reached a fragment, only the last is needed. Beyond the
        limit, the later leader treats all further steps as one report. The newest mark is always
        there, because a restore that skips data reads from it how far the learner has trained.
        """
        records: list[MarkRecord] = []
        index = step = 0
        while index < len(self.unsettled):
            stop = bisect_right(self.unsettled, coverage.reached_from(step), key=itemgetter(0))
            is_last = len(records) + 1 == _MAX_STORED_MARKS
            index = len(self.unsettled) if is_last else max(stop, index + 1)
            has_reached = stop >= index
            step, places = self.unsettled[index - 1]
            lease_id, position = places.unnamed or (0, 0)
            records.append(MarkRecord(step, lease_id, position, has_reached, places.named))
        return tuple(records)
