"""Keeps each learner in a shuffle window of its own, in a source that is shuffled by blocks.

Reading even a few positions of a window needs all of its blocks. If leases simply followed each
other, every learner would therefore read every block. Leases keep their usual length, and the rest
of an opened window waits among the returned ranges. The choice has no state of its own, so a new
leader continues where the last one stopped.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.growth import LastGrowth
from decoupled_diloco.values.shuffle_windows import find_window
from synchronizer_server.core.data.holders import Holder
from synchronizer_server.core.data.records import DataRange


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
    epoch = _find_epoch(source, free[0])
    own = _find_newest_window(source, holder)
    if own is not None and _find_epoch(source, own) == epoch:
        for where in free:
            if rest := own.common(where):
                return DataRange(0, rest.start, where.stop)
    readers = Counter(_find_newest_window(source, x) for x in holders)
    choices = (x for x in _list_entries(source, free) if _find_epoch(source, x) == epoch)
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


def _find_epoch(source: DataSource, where: DataRange) -> int:
    return source.find_epoch(where.start + 1)[0]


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
