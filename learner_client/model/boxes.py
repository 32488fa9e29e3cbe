"""Arithmetic on boxes: the rectangular parts of a tensor."""

from collections.abc import Iterable, Iterator, Sequence
from math import prod

Box = tuple[tuple[int, int], ...]
"""Start and stop in each dimension of the whole tensor."""

AnyBox = Sequence[Sequence[int]]
"""A box in any form, such as the lists of JSON."""


def whole_box(shape: Sequence[int]) -> Box:
    """Returns the box of a whole tensor."""
    return tuple((0, size) for size in shape)


def volume(box: AnyBox) -> int:
    """Returns the number of elements of a box."""
    return prod(stop - start for start, stop in box)


def intersection(box: AnyBox, other: AnyBox) -> Box | None:
    """Returns the elements that two boxes share, or None if there are none."""
    both = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(box, other, strict=True))
    return both if all(start < stop for start, stop in both) else None


def index_within(box: AnyBox, outer: AnyBox) -> tuple[slice, ...]:
    """Returns a box as an index into the tensor that holds the box ``outer``."""
    return tuple(slice(a - at, b - at) for (a, b), (at, _) in zip(box, outer, strict=True))


def disjoint(boxes: Iterable[Box]) -> list[Box]:
    """Returns the boxes in order, skipping each one that overlaps a box already kept."""
    distinct = list(dict.fromkeys(boxes))
    if not _overlap(distinct):
        return distinct
    kept: list[Box] = []
    for box in distinct:
        if all(intersection(box, other) is None for other in kept):
            kept.append(box)
    return kept


def _overlap(boxes: Iterable[Box]) -> bool:
    """Whether any two overlap. It compares only boxes that meet in the first dimension."""
    near: list[Box] = []
    for box in sorted(boxes):
        near = [x for x in near if x[0][1] > box[0][0]]
        if any(intersection(box, x) for x in near):
            return True
        near.append(box)
    return False


def shape_of(box: AnyBox) -> tuple[int, ...]:
    """Returns the shape of the tensor that holds a box."""
    return tuple(stop - start for start, stop in box)


def boxes_between(shape: Sequence[int], start: int, stop: int) -> Iterator[Box]:
    """Yields the boxes that the elements from ``start`` to before ``stop`` form, in order."""
    if start >= stop:
        return
    if not shape:
        yield ()
        return
    inner = shape[1:]
    row = prod(inner)
    first = -(-start // row)
    last = stop // row

    def within(number: int) -> Iterator[Box]:
        at = number * row
        for box in boxes_between(inner, max(start - at, 0), min(stop - at, row)):
            yield (number, number + 1), *box

    yield from within(first - 1)
    if first < last:
        yield (first, last), *whole_box(inner)
    if first <= last:
        yield from within(last)
