"""The unleased data: ranges that were returned, and data that was never leased."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from decoupled_diloco.values.counts import MAX_COUNT
from synchronizer_server.core.data.records import DataRange


@dataclass(slots=True)
class FreeRanges:
    """Keeps the returned ranges in order of epoch and position, and the start of the fresh data.

    Attributes:
        length: samples per epoch; 0 for endless data.
        epoch, position: the first that were never handed out.
        returned: the returned ranges in order, with adjacent ones joined.
    """

    length: int
    epoch: int
    position: int
    returned: list[DataRange] = field(default_factory=list)

    @property
    def fresh_range(self) -> DataRange:
        """The positions of the current epoch that were never handed out."""
        return DataRange(self.epoch, self.position, self.length or MAX_COUNT)

    def iterate(self, withheld: Sequence[DataRange] = ()) -> Iterator[DataRange]:
        """Yields the returned ranges without ``withheld``, which is sorted, and `fresh_range`."""
        for returned in self.returned:
            yield from returned.without(withheld[overlapping(withheld, returned)])
        yield self.fresh_range

    def _go_to(self, epoch: int, position: int) -> None:
        is_over = self.length > 0 and position >= self.length
        self.epoch, self.position = (epoch + 1, 0) if is_over else (epoch, position)

    def give(self, given: DataRange) -> None:
        """Takes a range back. No part of it may be leased or already free."""
        returned = self.returned
        at = bisect_right(returned, given)
        if at < len(returned) and _touch(given, returned[at]):
            given = DataRange(given.epoch, given.start, returned.pop(at).stop)
        if at > 0 and _touch(returned[at - 1], given):
            returned[at - 1] = DataRange(given.epoch, returned[at - 1].start, given.stop)
        else:
            returned.insert(at, given)

    def common(self, wanted: DataRange) -> list[DataRange]:
        """Returns the free parts of a range, in order. All fresh data counts as free."""
        parts = parts_within(self.returned, wanted)
        if wanted.epoch == self.epoch:
            fresh = DataRange(wanted.epoch, max(wanted.start, self.position), wanted.stop)
            parts += [fresh] if fresh.num_samples > 0 else []
        elif wanted.epoch > self.epoch:
            parts.append(wanted)
        if len(parts) == 2 and parts[0].stop == parts[1].start:  # returned data adjoins fresh data
            parts = [DataRange(wanted.epoch, parts[0].start, parts[1].stop)]
        return parts

    def ahead(self, wanted: DataRange) -> int:
        """Distance from the first fresh position to the range's end; negative if behind."""
        return (wanted.epoch - self.epoch) * self.length + wanted.stop - self.position

    def carve(self, wanted: DataRange) -> None:
        """Removes a free range. Any fresh data before it becomes a returned range."""
        cut_out(self.returned, wanted)
        while self.epoch < wanted.epoch:
            self._skip_to(self.length)
        if wanted.epoch == self.epoch and wanted.stop > self.position:
            if wanted.start > self.position:
                self._skip_to(wanted.start)
            self._go_to(self.epoch, wanted.stop)

    def _skip_to(self, position: int) -> None:
        self.give(DataRange(self.epoch, self.position, position))
        self._go_to(self.epoch, position)


def overlapping(ranges: Sequence[DataRange], wanted: DataRange) -> slice:
    """Returns the slice of the ranges that overlap ``wanted``.

    It uses binary search, because a rejoining learner may claim a thousand ranges among thousands.

    Args:
        ranges: sorted and disjoint.
        wanted: the range.
    """
    first = bisect_right(ranges, (wanted.epoch, wanted.start), key=lambda x: (x.epoch, x.stop))
    last = first
    while last < len(ranges) and ranges[last].common(wanted) is not None:
        last += 1
    return slice(first, last)


def parts_within(ranges: Sequence[DataRange], wanted: DataRange) -> list[DataRange]:
    """Returns the parts of sorted and disjoint ranges that lie within ``wanted``."""
    return [x for found in ranges[overlapping(ranges, wanted)] if (x := wanted.common(found))]


def cut_out(ranges: list[DataRange], unwanted: DataRange) -> None:
    """Removes some positions from sorted and disjoint ranges."""
    touched = overlapping(ranges, unwanted)
    ranges[touched] = [rest for found in ranges[touched] for rest in found.without([unwanted])]


def _touch(before: DataRange, after: DataRange) -> bool:
    return (before.epoch, before.stop) == (after.epoch, after.start)
