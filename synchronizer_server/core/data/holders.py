"""One incarnation's data leases, its position in them, and how much is merged."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.records import DataLease, DataRange

_MAX_MARKS: Final = 4096
_MAX_REQUESTS: Final = 8


@dataclass(slots=True, kw_only=True)
class OpenLease:
    """A lease that is not completely merged."""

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
        contributed: highest local step of a committed contribution, by fragment.
        requests: the newest request ids and the leases granted for them.
        has_merged: whether any of its data was merged since its last lease.
        num_good_leases: its leases that followed such a merge, since its last trial of a suspect.
    """

    incarnation: Incarnation
    leases: dict[int, OpenLease] = field(default_factory=dict)
    in_use: int = 0
    marks: list[tuple[int, int, int]] = field(default_factory=list)
    contributed: dict[int, int] = field(default_factory=dict)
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

    def roll(self) -> list[DataRange]:
        """Marks as merged, and returns, the data that has now reached every fragment."""
        floor = min(self.contributed.values())
        reached = None
        while self.marks and self.marks[0][0] <= floor:
            reached = self.marks.pop(0)
        if reached is None:
            return []
        _, lease_id, position = reached
        merged = []
        for open_lease in list(self.leases.values()):
            where = open_lease.lease.where
            if open_lease.lease.lease_id > lease_id:
                break
            in_use = open_lease.lease.lease_id == lease_id
            merged_to = min(max(position, open_lease.merged_to), where.stop)
            merged_to = merged_to if in_use else where.stop
            if merged_to > open_lease.merged_to:
                merged.append(DataRange(where.epoch, open_lease.merged_to, merged_to))
                open_lease.merged_to, self.has_merged = merged_to, True
            if merged_to == where.stop:
                del self.leases[open_lease.lease.lease_id]
        return merged
