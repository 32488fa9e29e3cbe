"""Data leases: ranges of the training data that are assigned to incarnations.

Each epoch is handed out once, in ranges. A sample is settled once its step can reach no further
fragment. It is merged if the account of work says that the step has reached one, and is otherwise
returned and leased again. So is the remainder of a holder that dies. No sample is skipped or listed
as merged twice. The exception is samples on which scripts keep raising; see `suspects`.

Merged positions advance only with committed rounds, so they agree with the round records. After a
restart, holders claim the leases granted since the last record. No new lease is granted during this
claim period.

A training learner never waits for merges, because a merge may need its next step. Its number of
leases is still bounded. Beyond 512 unmerged leases, new ones grow longer. At `MAX_OPEN_LEASES`, all
are reclaimed and the learner continues with new ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.free_ranges import FreeRanges, overlapping
from synchronizer_server.core.data.holders import Holder, OpenLease
from synchronizer_server.core.data.records import (
    DataLease,
    DataRange,
    DataRecord,
    DataTotals,
    LeaseRecord,
    MarkRecord,
    SetAside,
)
from synchronizer_server.core.data.returning import Returning
from synchronizer_server.core.data.suspects import Suspects

MAX_UNTRAINED_LEASES: Final = 512
"""Limit on an incarnation's unstarted leases. It must train on them to get more."""

MAX_OPEN_LEASES: Final = 1024
"""Limit on an incarnation's unmerged leases. At this number all are reclaimed."""

MAX_CLAIM_AHEAD: Final = 4096
"""Limit on the leases assumed to have been granted after the last record."""

_USUAL_LEASES: Final = 512
_DOUBLED_EVERY: Final = 64
_MOST_DOUBLED: Final = (MAX_OPEN_LEASES - _USUAL_LEASES) // _DOUBLED_EVERY


class DataLeases:
    """All data leases of a run.

    Args:
        length: samples per epoch; 0 for endless data.
        lease_length: the usual number of samples in a lease.
        record: the state to resume from; a new run by default.
        leases: the leases of that record.

    Attributes:
        returning: learners expected to resume from a restored snapshot.
    """

    def __init__(
        self,
        *,
        length: int,
        lease_length: int,
        record: DataRecord | None = None,
        leases: Sequence[LeaseRecord] = (),
    ) -> None:
        record = record or DataRecord(length=length)
        assert record.length == length, "checked where it was loaded"
        self._length = length
        self._lease_length = lease_length
        self._free = FreeRanges(
            length, epoch=record.epoch, position=record.position, returned=record.returned
        )
        self._next_lease_id = record.next_lease_id
        self._num_merged = record.num_merged
        self._num_returned = record.num_returned
        self._lost: dict[str, Incarnation] = dict(record.lost)
        self.returning = Returning(record.went_back)
        self._suspects = Suspects()
        self._holders: dict[str, Holder] = {}
        for lease in sorted(leases, key=lambda x: x.lease_id):
            holder = self._holders.setdefault(
                lease.learner_id, Holder(incarnation=lease.incarnation)
            )
            where = DataRange(lease.epoch, lease.start, lease.stop)
            holder.leases[lease.lease_id] = OpenLease(
                lease=DataLease(lease_id=lease.lease_id, where=where), merged_to=lease.merged_to
            )

    # -- handing out -----------------------------------------------------------------------------

    def grant(self, learner_id: str, incarnation: Incarnation, request_id: str) -> DataLease | None:
        """Leases the next range; a repeated request gets the same lease again.

        Returns:
            None if this incarnation has reached a limit on its leases.
        """
        holder = self._holder(learner_id, incarnation)
        known = holder.requests.get(request_id)
        if known is not None:
            return known
        num_open = len(holder.leases)
        if holder.num_untrained >= MAX_UNTRAINED_LEASES or num_open >= MAX_OPEN_LEASES:
            return None
        above = num_open - _USUAL_LEASES
        length = self._lease_length << (above // _DOUBLED_EVERY + 1 if above >= 0 else 0)
        lease = DataLease(lease_id=self._next_lease_id, where=self._next_range(holder, length))
        self._open(holder, lease)
        holder.answered(request_id, lease)
        return lease

    def _next_range(self, holder: Holder, length: int) -> DataRange:
        """Takes a suspect that the holder may try, or else the next range without any."""
        holder.num_good_leases += holder.has_merged
        holder.has_merged = False
        for suspect in self._suspects.due(holder.num_good_leases):
            if free := self._free.common(suspect):
                holder.num_good_leases = 0
                return self._free.take_from(free[0], length)
        return self._free.take(length, self._suspects.ranges)

    def is_full(self, learner_id: str, incarnation: Incarnation) -> bool:
        """Whether an incarnation has reached `MAX_OPEN_LEASES`."""
        holder = self._holders.get(learner_id)
        if holder is None or holder.incarnation != incarnation:
            return False
        return len(holder.leases) >= MAX_OPEN_LEASES

    def _open(self, holder: Holder, lease: DataLease) -> None:
        holder.leases[lease.lease_id] = OpenLease(lease=lease, merged_to=lease.where.start)
        self._next_lease_id = max(self._next_lease_id, lease.lease_id + 1)

    def _holder(self, learner_id: str, incarnation: Incarnation) -> Holder:
        holder = self._holders.get(learner_id)
        if holder is None or holder.incarnation != incarnation:
            assert holder is None or not holder.leases, "leases are moved or returned at Join"
            holder = self._holders[learner_id] = Holder(incarnation=incarnation)
        return holder

    # -- progress --------------------------------------------------------------------------------

    def reported(
        self,
        learner_id: str,
        incarnation: Incarnation,
        *,
        local_step: int,
        lease_id: int,
        position: int,
    ) -> None:
        """Records a holder's position at a local step, ignoring impossible values."""
        holder = self._holders.get(learner_id)
        if holder is not None and holder.incarnation == incarnation:
            holder.mark(local_step, lease_id, position)

    def failed(
        self, learner_id: str, incarnation: Incarnation, ranges: Sequence[DataRange], num_steps: int
    ) -> None:
        """Records that a holder's script raised on some samples. Only those that it holds count."""
        holder = self._holders.get(learner_id)
        if holder is None or holder.incarnation != incarnation:
            return
        held = sorted(x.rest for x in holder.leases.values())
        for given in ranges:
            first, last = overlapping(held, given)
            for failed in filter(None, map(given.common, held[first:last])):
                self._suspects.add_failure(failed, num_steps)

    def settle(
        self, coverage_of: Callable[[str], Coverage], num_fragments: int
    ) -> tuple[DataRange, ...]:
        """Settles samples as a round is committed, and frees those whose work was discarded.

        Args:
            coverage_of: returns a learner's coverage, which includes the round.
            num_fragments: P.

        Returns:
            The ranges that are merged from now on, and those that are `SetAside` with this round.
        """
        merged: list[DataRange] = []
        for learner_id, holder in sorted(self._holders.items()):
            if holder.leases and holder.marks:
                reached, discarded = holder.settle(coverage_of(learner_id), num_fragments)
                merged += reached
                self._set_free(discarded)
        for bad in (x for suspect in self._suspects.bad for x in self._free.common(suspect)):
            self._free.carve(bad)
            merged.append(SetAside(bad.epoch, bad.start, bad.stop))
        for done in merged:
            self._suspects.clear(done)
        self._num_merged += sum(x.num_samples for x in merged)
        return tuple(merged)

    def mark_records(self, learner_id: str, coverage: Coverage) -> tuple[MarkRecord, ...]:
        """Returns a learner's unsettled positions, for a round record."""
        holder = self._holders.get(learner_id)
        return holder.mark_records(coverage) if holder is not None and holder.leases else ()

    def restore_marks(self, learner_id: str, marks: Sequence[MarkRecord]) -> None:
        """Takes a learner's unsettled positions from the record that gave the leases."""
        if (holder := self._holders.get(learner_id)) is not None:
            for mark in marks:
                holder.mark(mark.local_step, mark.lease_id, mark.position)

    # -- restoring a snapshot ----------------------------------------------------------------------

    def restore_snapshot(
        self, snapshot: str, term: int, participants: Mapping[str, Incarnation]
    ) -> None:
        """Restores a snapshot. This object must have been built from the snapshot's record.

        Leases of learners that are not in the snapshot are freed.

        Args:
            snapshot: its name.
            term: the first term after it.
            participants: incarnation at the cut of every learner in it.
        """
        for learner_id, holder in self._holders.items():
            if participants.get(learner_id) != holder.incarnation:
                self._return(holder, list(holder.leases))
        self.returning.begin(snapshot, term, participants)

    # -- losing and reclaiming leases --------------------------------------------------------------

    def holders(self) -> list[str]:
        """Ids of learners that have leases that are not merged."""
        return [learner_id for learner_id, holder in self._holders.items() if holder.leases]

    def give_back(self, learner_id: str, incarnation: Incarnation) -> int:
        """Reclaims an incarnation's unmerged data, and returns the number of samples.

        The incarnation has then lost its leases, and none of its work may be merged any more.
        """
        holder = self._holders.get(learner_id)
        if holder is None or holder.incarnation != incarnation or not holder.leases:
            return 0
        self._lost[learner_id] = incarnation
        self.returning.settled(learner_id)
        return self._return(holder, list(holder.leases))

    def _return(self, holder: Holder, lease_ids: Iterable[int]) -> int:
        return self._set_free([holder.leases.pop(x).rest for x in lease_ids])

    def _set_free(self, ranges: Iterable[DataRange]) -> int:
        num_samples = 0
        for returned in ranges:
            self._free.give(returned)
            num_samples += returned.num_samples
        self._num_returned += num_samples
        return num_samples

    def why_lost(
        self,
        learner_id: str,
        previous: Incarnation | None,
        current: Incarnation | None,
        claims: Sequence[DataLease],
        *,
        may_claim: bool,
        has_missed: bool = False,
        snapshot: str = "",
    ) -> str | None:
        """Returns why a rejoining process has lost the leases it claims, or None.

        Args:
            learner_id: its id.
            previous: the incarnation under which it got them.
            current: newest known incarnation of this id; None if the id is unknown.
            claims: the lease in use, and all others that are not known to be merged.
            may_claim: True during the claim period.
            has_missed: True if leases granted after its term's last record may since have been
                granted to another learner and merged.
            snapshot: the snapshot that the process resumes from; empty for none.
        """
        if not claims:
            return None
        is_older = previous is not None and current is not None and previous < current
        if previous is None or (is_older and not snapshot):
            return "another process has taken over this learner id"
        why = self.returning.why_not(learner_id, previous, snapshot)
        if why is not None:
            return why
        if self._lost.get(learner_id) == previous:
            return "it was silent for too long or held too much unmerged data"
        own = self._holders.get(learner_id)
        own_leases = own.leases if own is not None and own.incarnation <= previous else {}
        others = self._rests_of_others(learner_id, previous)
        for claim in claims if has_missed else _unsettled(claims, own_leases):
            known = own_leases.get(claim.lease_id)
            if known is not None and known.lease.where != claim.where:
                return f"lease {claim.lease_id} covers a different range"
            if known is None:
                why = self._why_not(others, claim, may_claim, has_missed)
                if why is not None:
                    return why
        return None

    def _rests_of_others(self, learner_id: str, previous: Incarnation) -> list[DataRange]:
        """The unmerged ranges that others hold, in order."""
        return sorted(
            x.rest
            for name, holder in self._holders.items()
            if name != learner_id or holder.incarnation > previous
            for x in holder.leases.values()
        )

    def _why_not(
        self, rests: Sequence[DataRange], claim: DataLease, may_claim: bool, has_missed: bool
    ) -> str | None:
        """Returns why an unknown lease cannot be claimed, or None if it can.

        A range that is neither free nor leased is merged. Claiming it is harmless if no other
        learner can have held it.
        """
        first, last = overlapping(rests, claim.where)
        if first < last:
            return f"another learner has a part of lease {claim.lease_id}"
        free = self._free.common(claim.where)
        if has_missed and free != [claim.where]:
            return f"lease {claim.lease_id} may have been handed out again, and merged"
        if not free:
            return None
        ahead = claim.lease_id - self._next_lease_id
        longest = self._lease_length << _MOST_DOUBLED
        longest = min(longest, self._length) if self._length else longest
        is_within = claim.where.stop <= self._length if self._length else not claim.where.epoch
        is_near = ahead < MAX_CLAIM_AHEAD and claim.where.num_samples <= longest and is_within
        is_near = is_near and self._free.ahead(claim.where) <= MAX_CLAIM_AHEAD * longest
        if may_claim and is_near and len(free) == 1:
            return None
        return f"lease {claim.lease_id} is not known here"

    def joined(
        self,
        learner_id: str,
        incarnation: Incarnation,
        previous: Incarnation | None,
        claims: Sequence[DataLease],
        *,
        keeps_marks: bool = True,
    ) -> int:
        """Gives a new incarnation the leases that it claims. Check ``why_lost`` first.

        The learner's other leases are reclaimed. Used-up leases older than the newest claim stay
        with it and need not be claimed. With ``keeps_marks``, so do the positions that it reported.

        Returns:
            The number of samples reclaimed.
        """
        before = self._holders.pop(learner_id, None)
        self._lost.pop(learner_id, None)
        self.returning.settled(learner_id)
        newest = max((x.lease_id for x in claims), default=0)
        num_returned = 0
        holder = Holder(incarnation=incarnation, in_use=newest)
        if before is not None:
            # From an incarnation older than `previous`, keep only the leases that are claimed.
            claimed = {x.lease_id for x in claims} if previous is not None else set()
            kept = before.incarnation == previous
            is_older = previous is not None and before.incarnation < previous
            lost = [
                x for x in before.leases if x > newest or not (kept or (is_older and x in claimed))
            ]
            if kept or is_older:
                claims = _unsettled(claims, before.leases)
            num_returned = self._return(before, lost)
            holder.leases = before.leases
            if kept and keeps_marks and holder.leases:
                holder.marks = before.marks
        for claim in sorted(claims, key=lambda x: x.lease_id):
            if claim.lease_id in holder.leases:
                continue
            for free in self._free.common(claim.where):
                self._free.carve(free)
                self._open(holder, DataLease(lease_id=claim.lease_id, where=free))
        holder.leases = dict(sorted(holder.leases.items()))
        if holder.leases:
            self._holders[learner_id] = holder
        return num_returned

    # -- queries -----------------------------------------------------------------------------------

    @property
    def length(self) -> int:
        """Samples per epoch; 0 for endless data."""
        return self._length

    @property
    def record(self) -> DataRecord:
        """The state of the data, for a round record."""
        epoch, position = self._free.fresh
        return DataRecord(
            length=self._length,
            epoch=epoch,
            position=position,
            next_lease_id=self._next_lease_id,
            num_merged=self._num_merged,
            num_returned=self._num_returned,
            returned=self._free.returned,
            lost=dict(self._lost),
            went_back=self.returning.record,
        )

    @property
    def leases(self) -> tuple[LeaseRecord, ...]:
        """The leases that are not merged, for a round record."""
        return tuple(
            LeaseRecord(
                learner_id=learner_id,
                incarnation=holder.incarnation,
                lease_id=x.lease.lease_id,
                epoch=x.lease.where.epoch,
                start=x.lease.where.start,
                stop=x.lease.where.stop,
                merged_to=x.merged_to,
            )
            for learner_id, holder in sorted(self._holders.items())
            for x in holder.leases.values()
        )

    @property
    def totals(self) -> DataTotals:
        """The totals, in samples."""
        epoch, position = self._free.fresh
        holders = self._holders.values()
        return DataTotals(
            length=self._length,
            issued=epoch * self._length + position,
            merged=self._num_merged,
            leased=sum(x.rest.num_samples for h in holders for x in h.leases.values()),
            free=sum(x.num_samples for x in self._free.returned),
            returned=self._num_returned,
        )

    def positions(self) -> Mapping[str, tuple[int, int]]:
        """By learner id: the last reported position in the current lease, and its end."""
        found = {}
        for learner_id, holder in self._holders.items():
            if not holder.leases:
                continue
            lease_id, position = holder.marks[-1][1:] if holder.marks else (0, 0)
            in_use = holder.leases.get(lease_id) or next(iter(holder.leases.values()))
            where = in_use.lease.where
            found[learner_id] = (min(max(position, where.start), where.stop), where.stop)
        return found


def _unsettled(claims: Sequence[DataLease], open_ids: Iterable[int]) -> list[DataLease]:
    """Returns the claims from the holder's oldest open lease on.

    A learner also claims the leases that it has used up. Leases are settled in order, and the
    discarded samples of an older one may be free or have a new holder by now.
    """
    oldest = min(open_ids, default=0)
    return [x for x in claims if x.lease_id >= oldest]
