"""One incarnation's data leases, its position in them, and how much is merged."""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Final

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.records import DataLease, DataRange, MarkRecord

_MAX_MARKS: Final = 4096
_MAX_STORED_MARKS: Final = 32
_MAX_REQUESTS: Final = 8


@dataclass(slots=True, kw_only=True)
class OpenLease:
    """A lease whose samples from ``merged_to`` on are neither merged nor returned."""

    lease: DataLease
    merged_to: int

    @property
    def rest(self) -> DataRange:
        """The unmerged remainder."""
        where = self.lease.where
        return DataRange(where.epoch, self.merged_to, where.stop)


@dataclass(slots=True, kw_only=True)
class Holder:
    """One incarnation that has, or had, leases.

    Attributes:
        incarnation: the holder's incarnation.
        leases: its leases that are not merged, in order of their ids.
        in_use: id of the lease that it last reported training on. Until its first report, the
            leases that it claimed at Join count as trained.
        marks: (local step, lease in use, position in it) as reported, in order.
        requests: the newest request ids and the leases granted for them.
        has_merged: whether any of its data was merged since its last lease.
        num_good_leases: its leases that followed such a merge, since its last trial of a suspect.
    """

    incarnation: Incarnation
    leases: dict[int, OpenLease] = field(default_factory=dict)
    in_use: int = 0
    marks: list[tuple[int, int, int]] = field(default_factory=list)
    requests: OrderedDict[str, DataLease] = field(default_factory=OrderedDict)
    has_merged: bool = False
    num_good_leases: int = 0

    @property
    def num_untrained(self) -> int:
        """The number of leases that it has not started, according to its reports."""
        return sum(lease_id > self.in_use for lease_id in self.leases)

    def answered(self, request_id: str, lease: DataLease) -> None:
        """Remembers the lease granted for a request."""
        self.requests[request_id] = lease
        while len(self.requests) > _MAX_REQUESTS:
            self.requests.popitem(last=False)

    def mark(self, local_step: int, lease_id: int, position: int) -> None:
        """Records the position at a local step, ignoring impossible values."""
        if not self.leases or lease_id > next(reversed(self.leases)):
            return
        mark = (local_step, lease_id, position)
        if self.marks and (local_step <= self.marks[-1][0] or mark[1:] < self.marks[-1][1:]):
            return
        self.in_use = max(self.in_use, lease_id)
        self.marks.append(mark)
        if len(self.marks) > _MAX_MARKS:
            # Dropping a mark only delays merging; it never counts untrained data as merged.
            del self.marks[1 : _MAX_MARKS // 2 : 2]

    def settle(
        self, coverage: Coverage, num_fragments: int
    ) -> tuple[list[DataRange], list[DataRange]]:
        """Removes the samples that can reach no further fragment from the leases.

        Returns:
            The ranges that are merged, and those whose work was discarded. The samples of one
            report cannot be told apart, so they are merged only if all its steps are.
        """
        count = bisect_right(self.marks, coverage.closed_step(num_fragments), key=itemgetter(0))
        merged: list[DataRange] = []
        discarded: list[DataRange] = []
        for is_merged, marks in groupby(self.marks[:count], lambda x: coverage.settle(x[0])):
            _, lease_id, position = max(marks)
            (merged if is_merged else discarded).extend(self._advance_to(lease_id, position))
        del self.marks[:count]
        self.has_merged |= bool(merged)
        return merged, discarded

    def mark_records(self, coverage: Coverage) -> tuple[MarkRecord, ...]:
        """Returns the marks with which a later leader settles the same samples as this one.

        Of consecutive steps that have reached a fragment, only the last is needed. Beyond the
        limit, the later leader takes all further steps for one report.
        """
        records: list[MarkRecord] = []
        index = step = 0
        while index < len(self.marks) and len(records) < _MAX_STORED_MARKS:
            stop = bisect_right(self.marks, coverage.reached_from(step), key=itemgetter(0))
            has_reached = stop > index
            index = max(stop, index + 1)
            step, lease_id, position = self.marks[index - 1]
            records.append(MarkRecord(step, lease_id, position, has_reached))
        return tuple(records)

    def _advance_to(self, lease_id: int, position: int) -> Iterator[DataRange]:
        """Removes and yields the open samples before a position in a lease."""
        for own_id, open_lease in list(self.leases.items()):
            if own_id > lease_id:
                break
            where = open_lease.lease.where
            stop = min(position, where.stop) if own_id == lease_id else where.stop
            if stop > open_lease.merged_to:
                yield DataRange(where.epoch, open_lease.merged_to, stop)
                open_lease.merged_to = stop
            if stop == where.stop:
                del self.leases[own_id]
