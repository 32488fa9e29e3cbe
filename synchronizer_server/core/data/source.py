"""The leases of one data source. Each of its samples is free, on lease or merged.

A sample moves between these states as follows:

- `SourceLeases.grant` puts free samples on lease. Returned ones come before fresh ones.
- `SourceLeases.settle` merges the samples that their holder has trained, or frees them if its steps
  reached no fragment. A holder's leases are settled in the order of their ids.
- `SourceLeases.give_back` frees all that a lost holder has, and `SourceLeases.take_back` frees the
  ends of leases that a holder no longer wants.
- `SourceLeases.skip` counts free samples as merged, because they are bad or a restore skips them.

Only a round records these changes, so a new leader may know less than its learners do. It may lack
their newest leases, or list ends that they have returned. When a learner rejoins,
`SourceLeases.why_lost` decides whether its claims are safe, and `SourceLeases.hand_over` then
makes the account agree with them.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Final

from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import MAX_BAD_RANGES, MAX_GROWTHS, DataSource
from decoupled_diloco.values.growth import LastGrowth
from decoupled_diloco.values.packed_places import PackedPlaces
from decoupled_diloco.values.shuffle_windows import find_window
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.free_ranges import FreeRanges, cut_out, parts_within
from synchronizer_server.core.data.holders import Holder, Places
from synchronizer_server.core.data.records import (
    DataLease,
    DataRange,
    DataTotals,
    LeaseWish,
    NamedSetAside,
    SetAside,
    SourceClaims,
    SourceRecord,
)
from synchronizer_server.core.data.suspects import Suspects

MAX_CLAIM_AHEAD: Final = 4096
"""Limit on the leases assumed to have been granted after the last record."""

ALL_POSITIONS: Final = range(MAX_COUNT)

_MAX_TRAINED_RANGES: Final = 1024


class SourceLeases:
    """The account of one source.

    Args:
        record: the state to resume from.

    Attributes:
        source: as the run has recorded it.
        holders: by learner id.
        free: the samples that are neither on lease nor merged.
        suspects: the samples on which scripts have failed, and that are not merged yet.
        num_merged_twice: samples of a named source that this leader has merged again, which is a
            fault. For the unnamed source, the report finds such samples from the journal's ranges.
    """

    def __init__(self, record: SourceRecord) -> None:
        self.source = record.source
        self._record: SourceRecord | None = None  # None whenever the state has changed
        self._epoch_length = record.source.epoch_length
        self.free = _free_ranges(record, record.returned)
        self._next_lease_id = record.next_lease_id
        self._num_merged = record.num_merged
        self._num_returned = record.num_returned
        self._trained = list(record.trained)
        self.suspects = Suspects()
        self.holders: dict[str, Holder] = {}
        for lease in sorted(record.leases, key=lambda x: x.lease_id):
            holder = Holder(lease.learner_id, lease.incarnation)
            self.holders.setdefault(lease.learner_id, holder).leases[lease.lease_id] = lease
        self.num_merged_twice = 0
        # Only a merge changes this set, so a mistake in moving or returning leases cannot hide.
        held = (lease.rest for lease in record.leases)
        self._unmerged = _free_ranges(record, (*record.returned, *held))

    @classmethod
    def begin(cls, source: DataSource) -> SourceLeases:
        """Returns the account of a source of which nothing has been leased."""
        recorded = replace(source, suspects=(), num_merged=0, may_grow=False)
        return cls(SourceRecord(source=recorded))

    # -- handing out -----------------------------------------------------------------------------

    def amend(self, source: DataSource) -> None:
        """Replaces what the run has recorded of the source, and keeps its account."""
        self.source = source
        self._record = None

    def grow(self, declared: DataSource) -> None:
        """Appends samples if a script declares more, and allows growth. No lease changes."""
        source = self.source
        is_longer = 0 < source.length < declared.length
        if not (declared.may_grow and is_longer and len(source.growth) < MAX_GROWTHS):
            return
        # Reserves that were given back may reach into the next epoch. The new samples precede them.
        position = max([self._find_end_of_use(), *(earlier for earlier, _ in source.growth)])
        growth = (*source.growth, (position, source.length))
        self.amend(replace(source, length=declared.length, growth=growth, fingerprint=""))

    def _find_end_of_use(self) -> int:
        """Returns the first position from which all later positions are free."""
        position = self._num_issued
        for free in map(self._count_through_epochs, reversed(self.free.returned)):
            if free.stop < position:
                break
            position = free.start
        return position

    def has_order_of(self, claimed: SourceClaims, *, may_claim: bool) -> bool:
        """Whether claimed leases hold the same samples here as for their learner.

        The source may have grown without the learner's knowledge. With ``may_claim``, the learner
        may also know of a growth that the previous leader did not get to record.
        """
        if (grown_at := self.source.find_growth_from(claimed.source)) is not None:
            return all(self._count_through_epochs(x.where).stop <= grown_at for x in claimed.leases)
        if (grown_at := claimed.source.find_growth_from(self.source)) is not None:
            return may_claim and self._find_end_of_use() <= grown_at
        return self.source.has_order_of(claimed.source)

    def adopt_growth(self, claimed: DataSource) -> None:
        """Records a growth that an earlier leader has granted. Check `has_order_of` first."""
        if claimed.find_growth_from(self.source) is not None:
            grown = replace(self.source, length=claimed.length, growth=claimed.growth)
            self.amend(replace(grown, fingerprint=claimed.fingerprint))

    def _count_through_epochs(self, where: DataRange) -> range:
        offset = where.epoch * self._epoch_length
        return range(offset + where.start, offset + where.stop)

    def grant(
        self, holder: Holder, length: int, within: range, *, is_fresh: bool
    ) -> DataLease | None:
        """Leases at most ``length`` samples ``within`` some positions; None if none is free."""
        if (where := self._choose_range(holder, length, within, is_fresh=is_fresh)) is None:
            return None
        self.free.carve(where)
        lease = DataLease(lease_id=self._next_lease_id, where=where)
        self._open(holder, lease)
        return lease

    def _choose_range(
        self, holder: Holder, length: int, within: range, *, is_fresh: bool
    ) -> DataRange | None:
        """Picks a suspect range that the holder may try, or else the next unsuspected range.

        With ``is_fresh``, it prefers positions that were never leased.
        """
        suspects = self.suspects
        if is_fresh and (fresh := next(self._clip([self.free.fresh_range], within), None)):
            return fresh.head(length)
        holder.num_good_leases += holder.has_merged
        holder.has_merged = False
        due = (x for bad in suspects.due(holder.num_good_leases) for x in self.free.common(bad))
        if trial := next(self._clip(due, within), None):
            holder.num_good_leases = 0
            return trial.head(length)
        free = self._clip(self.free.iterate(suspects.ranges), within)
        if (first := next(free, None)) is None:
            # At the end of a pass, the suspects cannot wait for further good leases.
            first = next(self._clip(self.free.iterate(), within), None)
            return first and first.head(length)
        if self.source.block_size:
            return choose_lease(self.source, [first, *free], holder, self.holders.values(), length)
        return first.head(length)

    def _clip(self, ranges: Iterable[DataRange], within: range) -> Iterator[DataRange]:
        """Yields the parts of ranges that lie within some positions, counted through all epochs."""
        for where in ranges:
            offset = where.epoch * self._epoch_length
            allowed = DataRange(where.epoch, within.start - offset, within.stop - offset)
            if part := where.common(allowed):
                yield part

    def _open(self, holder: Holder, lease: DataLease) -> None:
        holder.add(lease)
        self._next_lease_id = max(self._next_lease_id, lease.lease_id + 1)
        self._record = None

    def is_withheld_by(self, learner_id: str, wish: LeaseWish) -> bool:
        """Whether a learner holds samples that should go to another's wish before the free ones.

        That is so if none are free, or only those of a later epoch. A stream's epochs are unknown.
        """
        if not self.has_leases(learner_id):
            return False
        free = next(self._clip(self.free.iterate(), wish.positions), None)
        if free is None or self.source.is_endless:
            return True
        held = self.holders[learner_id].leases.values()
        first = min(self._find_epoch(lease.epoch, lease.merged_to) for lease in held)
        return first < self._find_epoch(free.epoch, free.head(wish.num_samples or 1).stop - 1)

    def _find_epoch(self, epoch: int, position: int) -> int:
        return epoch if self.source.leases_end_with_epoch else _epoch_at(self.source, position)

    def holder_for(self, learner_id: str, incarnation: Incarnation) -> Holder:
        """Returns the holder of an incarnation, which it adds if necessary."""
        holder = self.holders.get(learner_id)
        if holder is None or holder.incarnation != incarnation:
            assert holder is None or not holder.leases, "leases are moved or returned at Join"
            holder = self.holders[learner_id] = Holder(learner_id, incarnation)
        return holder

    # -- progress --------------------------------------------------------------------------------

    def failed(
        self, learner_id: str, incarnation: Incarnation, ranges: Sequence[DataRange], num_steps: int
    ) -> None:
        """Records that a holder's script raised on some samples. Only its own samples count."""
        holder = self.holders.get(learner_id)
        if holder is None or holder.incarnation != incarnation:
            return
        held = sorted(x.rest for x in holder.leases.values())
        for given in ranges:
            for failed in parts_within(held, given):
                self.suspects.add_failure(failed, num_steps)

    def settle(self, learner_id: str, place: Sequence[int], *, is_merged: bool) -> list[DataRange]:
        """Merges or frees a learner's samples before a place. Returns the merged ranges."""
        holder = self.holders.get(learner_id)
        if holder is None or place[0] >= self._next_lease_id:
            return []
        holder.move_to(place[0])
        if not (ranges := list(holder.advance_to(*place))):
            return []
        if not is_merged:
            self._free_trained(ranges)
            return []
        holder.has_merged = True
        self._count_as_merged(ranges)
        return ranges

    def set_aside(self) -> list[SetAside]:
        """Gives up the free samples on which scripts keep failing, and returns them."""
        bad = [x for suspect in self.suspects.bad for x in self.free.common(suspect)]
        self.skip(bad)
        if bad and self.source.length:  # Learners leave these samples out of later epochs.
            added = ((x.start, x.stop) for x in map(self._count_through_epochs, bad))
            set_aside = (*self.source.set_aside, *added)[-MAX_BAD_RANGES:]
            self.amend(replace(self.source, set_aside=set_aside))
        if self.source.leases_end_with_epoch:
            return [SetAside(x.epoch, x.start, x.stop) for x in bad]
        return [self._locate(x) for x in bad]

    def _locate(self, bad: DataRange) -> NamedSetAside:
        """Counts a named source's range from the start of its epoch, as the script does."""
        epoch, end = self.source.find_epoch(bad.start + 1)
        # That end counts the epoch at the length that the source had at this position.
        later = (length for position, length in self.source.growth if position > bad.start)
        start = bad.start - end + next(later, self.source.length)
        return NamedSetAside(epoch, start, start + bad.num_samples, self.source.name)

    def skip(self, ranges: Iterable[DataRange]) -> None:
        """Counts the free parts of some ranges as merged, so that their epoch leaves them out."""
        for skipped in ranges:
            for free in self.free.common(skipped):
                self.free.carve(free)
                self._count_as_merged([free])

    def _count_as_merged(self, ranges: Iterable[DataRange]) -> None:
        self._record = None
        for done in ranges:
            self._num_merged += done.num_samples
            if not self.source.leases_end_with_epoch:
                num_new = sum(x.num_samples for x in self._unmerged.common(done))
                self.num_merged_twice += done.num_samples - num_new
                self._unmerged.carve(done)
            if self.suspects.ranges:
                self.suspects.clear(done)
            if self._trained:
                cut_out(self._trained, done)

    # -- losing and reclaiming leases --------------------------------------------------------------

    def give_back(self, learner_id: str, place: Sequence[int] | None) -> int:
        """Frees a learner's leases, which it has trained up to a place. Returns their samples."""
        if (holder := self.holders.pop(learner_id, None)) is None:
            return 0
        trained = [] if place is None else list(holder.advance_to(*place))
        return self._free_trained(trained) + self._set_free(x.rest for x in holder.leases.values())

    def take_back(self, learner_id: str, ends: Iterable[DataLease]) -> None:
        """Frees the ends of some of a learner's leases. A repeated call changes nothing."""
        if (holder := self.holders.get(learner_id)) is not None:
            self._set_free(x for end in ends for x in holder.cut(end.lease_id, end.where.start))

    def _free_trained(self, ranges: Sequence[DataRange]) -> int:
        for trained in ranges:
            for new in trained.without(parts_within(self._trained, trained)):
                insort(self._trained, new)
        del self._trained[:-_MAX_TRAINED_RANGES]
        return self._set_free(ranges)

    def _set_free(self, ranges: Iterable[DataRange]) -> int:
        num_samples = 0
        for returned in ranges:
            self.free.give(returned)
            num_samples += returned.num_samples
        self._num_returned += num_samples
        self._record = None
        return num_samples

    def why_lost(
        self,
        learner_id: str,
        previous: Incarnation,
        claims: Sequence[DataLease],
        *,
        longest: int,
        has_missed: bool,
    ) -> str | None:
        """Does the part of `DataLeases.why_lost` that concerns this source.

        ``longest`` bounds the samples of a claimed lease that no record lists; 0 allows none.
        """
        own = self.holders.get(learner_id)
        own_leases = own.leases if own is not None and own.incarnation <= previous else {}
        others = sorted(
            x.rest
            for name, holder in self.holders.items()
            if name != learner_id or holder.incarnation > previous
            for x in holder.leases.values()
        )
        for claim in claims if has_missed else _unsettled(claims, own_leases):
            known = own_leases.get(claim.lease_id)
            if known is None:
                if (why := self._why_not(others, claim, longest, has_missed)) is not None:
                    return why
            # A claim is shorter if the learner gave back the lease's end after the last record.
            elif claim.where != replace(known.where, stop=min(claim.where.stop, known.stop)):
                return f"lease {claim.lease_id} covers a different range"
        return None

    def _why_not(
        self, rests: Sequence[DataRange], claim: DataLease, longest: int, has_missed: bool
    ) -> str | None:
        """Returns why an unknown lease cannot be claimed, or None if it can.

        A range that is neither free nor leased is merged. Claiming it is harmless if no other
        learner can have held it.
        """
        if parts_within(rests, claim.where):
            return f"another learner has a part of lease {claim.lease_id}"
        free = self.free.common(claim.where)
        # After a whole term without this learner, a merged part may be another learner's work.
        if has_missed and free != [claim.where]:
            return f"lease {claim.lease_id} may have been handed out again, and merged"
        if not free:
            return None
        # The previous leader granted this lease after its last record. Accepting it turns the fresh
        # data before it into returned ranges, so a claim must not lie implausibly far ahead.
        ahead = claim.lease_id - self._next_lease_id
        length = self._epoch_length
        longest = min(longest, length or longest)
        is_within = claim.where.stop <= length if length else not claim.where.epoch
        is_near = ahead < MAX_CLAIM_AHEAD and claim.where.num_samples <= longest and is_within
        is_near = is_near and self.free.ahead(claim.where) <= MAX_CLAIM_AHEAD * longest
        if is_near and len(free) == 1:
            return None
        return f"lease {claim.lease_id} is not known here"

    def hand_over(
        self,
        learner_id: str,
        claims: Sequence[DataLease],
        *,
        previous: Incarnation | None,
        to: Incarnation,
    ) -> None:
        """Moves the claimed leases to a new incarnation, and frees the learner's others."""
        before = self.holders.pop(learner_id, None)
        newest = max((x.lease_id for x in claims), default=0)
        holder = Holder(learner_id, to, in_use=newest)
        if before is not None:
            # From an incarnation older than `previous`, keep only the leases that are claimed.
            claimed = {x.lease_id for x in claims} if previous is not None else set()
            kept = before.incarnation == previous
            is_older = previous is not None and before.incarnation < previous
            # A lease beyond the newest claim was granted, but its answer never arrived.
            lost = [
                x for x in before.leases if x > newest or not (kept or (is_older and x in claimed))
            ]
            if kept or is_older:
                claims = _unsettled(claims, before.leases)
            self._set_free([before.leases.pop(x).rest for x in lost])
            # Free what the claims leave out. The learner has returned it, but no record says so.
            stops = {x.lease_id: x.where.stop for x in claims}
            oldest = min(claimed, default=0)
            for lease_id in [x for x in before.leases if x >= oldest]:
                self._set_free(before.cut(lease_id, stops.get(lease_id, 0)))
            holder.leases = {x.lease_id: replace(x, incarnation=to) for x in before.leases.values()}
        for claim in sorted(claims, key=lambda x: x.lease_id):
            if claim.lease_id in holder.leases:
                continue
            # No record lists this lease. Whatever part of it is not free is merged already.
            for free in self.free.common(claim.where):
                self.free.carve(free)
                self._open(holder, DataLease(lease_id=claim.lease_id, where=free))
        holder.leases = dict(sorted(holder.leases.items()))
        if holder.leases:
            self.holders[learner_id] = holder

    # -- queries -----------------------------------------------------------------------------------

    def has_leases(self, learner_id: str) -> bool:
        """Whether a learner holds unmerged samples."""
        return learner_id in self.holders and bool(self.holders[learner_id].leases)

    def list_recurring_suspects(self) -> tuple[tuple[int, int], ...]:
        """Returns the `DataSource.suspects` if they lie in several epochs, as a bad record may."""
        ranges = [self._count_through_epochs(x) for x in self.suspects.ranges[:MAX_BAD_RANGES]]
        if not (ranges and self.source.length):
            return ()
        first, last = (self.source.find_epoch(x.stop)[0] for x in (ranges[0], ranges[-1]))
        return tuple((x.start, x.stop) for x in ranges) if first < last else ()

    @property
    def record(self) -> SourceRecord:
        """The whole state, for a round record. It is the same object until the state changes."""
        if self._record is None:
            by_holder = (holder.leases.values() for _, holder in sorted(self.holders.items()))
            self._record = SourceRecord(
                source=self.source,
                epoch=self.free.epoch,
                position=self.free.position,
                next_lease_id=self._next_lease_id,
                num_merged=self._num_merged,
                num_returned=self._num_returned,
                returned=tuple(self.free.returned),
                leases=tuple(chain.from_iterable(by_holder)),
                trained=tuple(self._trained),
            )
        return self._record

    @property
    def _num_issued(self) -> int:
        return self.free.epoch * self._epoch_length + self.free.position

    def count_totals(self, merged_to: Mapping[str, PackedPlaces | Places]) -> DataTotals:
        """Returns the totals, as if each learner's leases were merged up to its given places."""
        free = sum(x.num_samples for x in self.free.returned)
        merged = self._num_merged
        for learner_id, places in merged_to.items():
            place = places.find(self.source.name)
            if place and learner_id in self.holders and place[0] < self._next_lease_id:
                merged += self.holders[learner_id].count_before(*place)
        num_open = sum(holder.count_open() for holder in self.holders.values())
        return DataTotals(
            length=self.source.length,
            issued=self._num_issued,
            merged=merged,
            leased=num_open - (merged - self._num_merged),
            free=free,
            returned=self._num_returned,
        )


def _free_ranges(record: SourceRecord, returned: Iterable[DataRange]) -> FreeRanges:
    free = FreeRanges(record.source.epoch_length, record.epoch, record.position)
    for found in returned:
        free.give(found)
    return free


def _unsettled(claims: Sequence[DataLease], open_ids: Iterable[int]) -> list[DataLease]:
    """Returns the claims from the holder's oldest open lease on.

    A learner also claims the leases that it has used up. Leases are settled in order, and the
    discarded samples of an older one may be free or have a new holder by now.
    """
    oldest = min(open_ids, default=0)
    return [x for x in claims if x.lease_id >= oldest]


# Keeps each learner in a shuffle window of its own, in a source that is shuffled by blocks.
#
# Reading even a few positions of a window needs all of its blocks. If leases simply followed each
# other, every learner would therefore read every block. Leases keep their usual length, and the
# rest of an opened window waits among the returned ranges. The choice has no state of its own, so a
# new leader continues where the last one stopped.


def choose_lease(
    source: DataSource,
    free: Sequence[DataRange],
    holder: Holder,
    holders: Iterable[Holder],
    length: int,
) -> DataRange:
    """Returns the free range that a holder gets next.

    The earliest epoch comes first, so learners share its last windows instead of repeating data.
    Within it, a learner finishes its own window, and then takes one with the fewest readers.

    Args:
        source: a named source with blocks.
        free: the ranges that may be leased, in order. The last one is the fresh data.
        holder: the learner that asks.
        holders: all holders of the source.
        length: the samples that it asks for. It gets less than twice as many.
    """
    where = _choose_entry(source, free, holder, holders)
    stop = where.start + length
    # A shorter rest of the window would be used up before the lease after it has arrived.
    if (border := _find_window(source, stop - 1).stop) < stop + length:
        stop = border
    return DataRange(0, where.start, min(stop, where.stop))


def _choose_entry(
    source: DataSource, free: Sequence[DataRange], holder: Holder, holders: Iterable[Holder]
) -> DataRange:
    epoch = _epoch_at(source, free[0].start)
    own = _find_newest_window(source, holder)
    if own is not None and _epoch_at(source, own.start) == epoch:
        for where in free:
            if rest := own.common(where):
                return DataRange(0, rest.start, where.stop)
    readers = Counter(_find_newest_window(source, x) for x in holders)
    choices = (x for x in _list_entries(source, free) if _epoch_at(source, x.start) == epoch)
    return min(choices, key=lambda x: readers[_find_window(source, x.start)])


def _list_entries(source: DataSource, free: Iterable[DataRange]) -> Iterator[DataRange]:
    """Yields each free range, and also its part beyond its first window."""
    for where in free:
        yield where
        if (border := _find_window(source, where.start).stop) < where.stop:
            yield DataRange(0, border, where.stop)


def _find_newest_window(source: DataSource, holder: Holder) -> DataRange | None:
    newest = next(reversed(holder.leases.values()), None)
    return None if newest is None else _find_window(source, newest.stop - 1)


def _epoch_at(source: DataSource, position: int) -> int:
    return source.find_epoch(position + 1)[0]


def _find_window(source: DataSource, position: int, origin: int = 0) -> DataRange:
    """Returns the window around a position. Both count through all epochs, from ``origin`` on."""
    if source.growth:
        return _find_window_after_growth(source, position)
    within = (position - origin) % source.length
    window = find_window(within, source.length, source.block_size * source.open_blocks)
    return DataRange(0, position - within + window.start, position - within + window.stop)


def _find_window_after_growth(source: DataSource, position: int) -> DataRange:
    """Where old and new samples alternate, the windows of the more frequent kind count."""
    growth = LastGrowth(source)
    mixed = growth.mixed
    if position >= growth.end:
        return _find_window(replace(source, growth=()), position, growth.end)
    if position in mixed and 2 * growth.num_new > len(mixed):
        count = growth.count_new
        part = replace(source, length=growth.num_new, growth=())
    else:
        count = growth.count_old
        part = growth.before
    window = _find_window(part, count(position))
    stretches = range(mixed.start), mixed, range(mixed.stop, growth.end)
    around = next(x for x in stretches if position in x)
    start, stop = (bisect_left(around, x, key=count) for x in (window.start, window.stop))
    return DataRange(0, around.start + start, around.start + stop)
