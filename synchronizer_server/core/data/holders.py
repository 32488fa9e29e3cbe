"""One incarnation's data leases in one source, and how much of them is merged."""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Final

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.records import DataLease, DataRange, LeaseRecord

_MAX_REQUESTS: Final = 8


@dataclass(slots=True, kw_only=True)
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
