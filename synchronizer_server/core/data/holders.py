"""One incarnation's data leases in one source, and how much of them is merged."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.records import DataLease, DataRange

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

    def find_stop(self, lease_id: int, position: int) -> int:
        """Returns where its samples end that precede a position in this lease or a later one."""
        stop = self.lease.where.stop
        return max(min(position, stop), self.merged_to) if lease_id == self.lease.lease_id else stop


@dataclass(slots=True, kw_only=True)
class Holder:
    """One incarnation that has, or had, leases.

    Attributes:
        incarnation: the holder's incarnation.
        leases: its leases that are not merged, in order of their ids.
        in_use: id of the lease that it last reported training on. Until its first report, the
            leases that it claimed at Join count as trained.
        requests: the newest request ids and the leases granted for them.
        has_merged: whether any of its data was merged since its last lease.
        num_good_leases: its leases that followed such a merge, since its last trial of a suspect.
    """

    incarnation: Incarnation
    leases: dict[int, OpenLease] = field(default_factory=dict)
    in_use: int = 0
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

    def move_to(self, lease_id: int) -> bool:
        """Records the lease in use. Returns False if the holder cannot have reached it."""
        if not self.leases or lease_id > next(reversed(self.leases)):
            return False
        self.in_use = max(self.in_use, lease_id)
        return True

    def count_before(self, lease_id: int, position: int) -> int:
        """Returns the number of open samples before a position in a lease."""
        count = 0
        for own_id, open_lease in self.leases.items():
            if own_id > lease_id:
                break
            count += open_lease.find_stop(lease_id, position) - open_lease.merged_to
        return count

    def cut(self, lease_id: int, position: int) -> list[DataRange]:
        """Ends a lease at a position. Returns the range that this frees, if there is one."""
        open_lease = self.leases.get(lease_id)
        if open_lease is None or position >= open_lease.lease.where.stop:
            return []
        if position <= open_lease.merged_to:
            return [self.leases.pop(lease_id).rest]
        where = open_lease.lease.where
        open_lease.lease = DataLease(lease_id=lease_id, where=replace(where, stop=position))
        return [replace(where, start=position)]

    def advance_to(self, lease_id: int, position: int) -> Iterator[DataRange]:
        """Removes and yields the open samples before a position in a lease."""
        for own_id, open_lease in list(self.leases.items()):
            if own_id > lease_id:
                break
            where = open_lease.lease.where
            stop = open_lease.find_stop(lease_id, position)
            if stop > open_lease.merged_to:
                yield DataRange(where.epoch, open_lease.merged_to, stop)
                open_lease.merged_to = stop
            if stop == where.stop:
                del self.leases[own_id]
