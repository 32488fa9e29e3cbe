"""How tensors are spread over fragments: whole, by stride or size, or cut (paper appendix C)."""

import heapq
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from fractions import Fraction
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from decoupled_diloco.layout.parts import Piece, Role, Strategy, TensorSpec

Bins = list[tuple[Role, list[Piece]]]
"""The role and pieces of each future fragment."""

_MIN_CUT_ELEMENTS: Final = 1 << 20
"""Up to this size, the fixed costs of a round outweigh what cutting a tensor would save."""

# Arithmetic of spreading sizes over bins: what the layout's strategies have in common.
#
# Knows nothing of tensors: items are indices into ``sizes``. All results are exact and depend on
# the arguments alone.


class Segment(NamedTuple):
    """The granules ``start`` to ``stop`` of one item."""

    item: int
    start: int
    stop: int


def fill_smallest(bins: list[list[int]], items: Iterable[int], sizes: Sequence[int]) -> None:
    """Puts each item in turn into the bin that is smallest so far, of equal ones the first.

    With the items in descending order of size and empty bins at the start, the largest bin is at
    most 4/3 of what the best possible partition has (Graham's bound; paper appendix C).
    """
    heap = [(sum(sizes[item] for item in held), index) for index, held in enumerate(bins)]
    heapq.heapify(heap)
    for item in items:
        load, index = heap[0]
        bins[index].append(item)
        heapq.heapreplace(heap, (load + sizes[item], index))


def share_bins(sizes: Sequence[int], limits: Sequence[int], total: int) -> list[int]:
    """Shares ``total`` bins out between groups, each at least one and at most its limit.

    One more goes where size per bin is greatest, so that the greatest is as small as can be.
    """
    counts = [1] * len(sizes)
    while sum(counts) < total:
        open_groups = [i for i, limit in enumerate(limits) if counts[i] < limit]
        counts[max(open_groups, key=lambda i: (Fraction(sizes[i], counts[i]), -i))] += 1
    return counts


def cut_evenly(sizes: Sequence[int], granules: Sequence[int], count: int) -> list[list[Segment]]:
    """Cuts the items, laid end to end, into ``count`` non-empty runs of whole granules.

    Item i has ``granules[i]`` granules of equal size; ``count`` is at most their sum. Each cut is
    at the granule border nearest to its even position, so that a run exceeds the mean by at most
    one granule (the largest); where granules are scarce a run is a single one.
    """
    first = list(accumulate(granules, initial=0))
    start = list(accumulate(sizes, initial=0))
    borders = [0]
    for run in range(1, count):
        even = start[-1] * run  # the even position, times count to stay exact
        item = bisect_right(start, even // count) - 1
        granule = count * (sizes[item] // granules[item])
        past = even - count * start[item]
        nearest = first[item] + (2 * past + granule) // (2 * granule)
        borders.append(min(max(nearest, borders[-1] + 1), first[-1] - (count - run)))
    borders.append(first[-1])
    return [_segments(first, begin, end) for begin, end in pairwise(borders)]


def _segments(first: Sequence[int], begin: int, end: int) -> list[Segment]:
    """The granules ``begin`` to ``end``, counted over all items, by item."""
    segments = []
    item = bisect_right(first, begin) - 1
    while first[item] < end:
        stop = min(end, first[item + 1])
        segments.append(Segment(item, max(begin, first[item]) - first[item], stop - first[item]))
        item += 1
    return segments


def choose_strategy(tensors: Sequence[TensorSpec], num_fragments: int, overlap: int) -> Strategy:
    """Returns ``sub-tensor`` if whole tensors would give too large or too few fragments.

    Otherwise it returns ``balanced``, which puts all embeddings into one fragment.
    """
    embedding = sum(x.num_elements for x in tensors if x.role is Role.EMBEDDING)
    body = [x.num_elements for x in tensors if x.role is not Role.EMBEDDING]
    largest = max([embedding, *body])
    is_above_mean = largest * num_fragments > embedding + sum(body)
    is_too_large = is_above_mean and largest > _MIN_CUT_ELEMENTS
    are_too_few = bool(embedding) + len(body) <= overlap
    return Strategy.SUB_TENSOR if is_too_large or are_too_few else Strategy.BALANCED


def _number(component: str) -> int | None:
    """The value of a component of a dotted name that is an integer."""
    # Longer runs of digits are no index, and int() may refuse them.
    is_index = component.isascii() and component.isdecimal() and len(component) <= 18
    return int(component) if is_index else None


def natural_key(spec: TensorSpec) -> tuple[list[tuple[int, str]], str]:
    """Orders ``h.2`` before ``h.10``; a total order, since the name itself breaks ties."""
    numbers = [(_number(part), part) for part in spec.name.split(".")]
    return [(-1 if n is None else n, part) for n, part in numbers], spec.name


def _block_of(spec: TensorSpec) -> tuple[str, int] | None:
    """The transformer block: the first integer component of the name, with what precedes it."""
    parts = spec.name.split(".")
    for index, part in enumerate(parts):
        if (number := _number(part)) is not None:
            return ".".join(parts[:index]), number
    return None


def _whole(spec: TensorSpec) -> Piece:
    stop = spec.shape[0] if spec.shape else 1
    return Piece(tensor=spec.name, dim=0, start=0, stop=stop, shape=spec.shape)


def whole_tensors(
    by_role: dict[Role, list[TensorSpec]], strategy: Strategy, num_fragments: int
) -> Bins:
    """Embedding in fragment 0, the body over the others, no tensor cut."""
    embedding = by_role.get(Role.EMBEDDING, [])
    body = by_role.get(Role.BODY, [])
    num_bins = num_fragments - bool(embedding)
    body_bins: list[list[int]] = []
    if body and strategy is Strategy.BALANCED:
        body_bins = [[] for _ in range(min(num_bins, len(body)))]
        _fill(body_bins, body, range(len(body)))
    elif body:
        body_bins = _strided(
            body, num_bins, by_block=strategy is Strategy.LAYER, head=not embedding
        )
    bins: Bins = [(Role.EMBEDDING, [_whole(spec) for spec in embedding])] if embedding else []
    bins.extend((Role.BODY, [_whole(body[i]) for i in sorted(held)]) for held in body_bins)
    return bins


def _fill(bins: list[list[int]], body: list[TensorSpec], items: Iterable[int]) -> None:
    """By bytes descending, then name, each into the smallest bin so far."""
    ordered = sorted(items, key=lambda i: (-body[i].num_bytes, body[i].name))
    fill_smallest(bins, ordered, [spec.num_bytes for spec in body])


def _strided(
    body: list[TensorSpec], num_bins: int, *, by_block: bool, head: bool
) -> list[list[int]]:
    """Distributes blocks, or the tensors of blocks, over the bins by stride.

    Tensors outside any block get the first bin to themselves if ``head`` is set (the model has no
    embedding). Otherwise they go into the smallest bins.
    """
    loose: list[int] = []
    units: dict[object, list[int]] = {}
    for index, spec in enumerate(body):
        if (block := _block_of(spec)) is None:
            loose.append(index)
        else:
            units.setdefault(block if by_block else index, []).append(index)
    own_head = head and bool(loose) and bool(units) and num_bins > 1
    num_strides = max(1, min(num_bins - own_head, len(units)))
    bins: list[list[int]] = [[] for _ in range(num_strides)]
    for index, unit in enumerate(units.values()):
        bins[index % num_strides].extend(unit)
    if own_head:
        return [loose, *bins]
    _fill(bins, body, loose)
    return bins


def _cut_dim(spec: TensorSpec) -> int:
    """The output dimension: columns of an embedding table, rows of everything else."""
    return 1 if spec.role is Role.EMBEDDING and len(spec.shape) == 2 else 0


def _num_granules(spec: TensorSpec) -> int:
    return spec.shape[_cut_dim(spec)] if spec.shape else 1


def cut_roles(by_role: dict[Role, list[TensorSpec]], num_fragments: int) -> Bins:
    """Shares the fragments out between the roles by size, then cuts each role evenly.

    Sizes are in elements, not bytes: what a fragment costs on the wire depends on the codec, not
    on the dtype in which the model keeps it.
    """
    sizes = [[spec.num_elements for spec in specs] for specs in by_role.values()]
    granules = [[_num_granules(spec) for spec in specs] for specs in by_role.values()]
    limits = [sum(numbers) for numbers in granules]
    counts = share_bins([sum(s) for s in sizes], limits, min(num_fragments, sum(limits)))
    bins: Bins = []
    for index, (role, specs) in enumerate(by_role.items()):
        for run in cut_evenly(sizes[index], granules[index], counts[index]):
            bins.append((role, [_piece(specs[s.item], s.start, s.stop) for s in run]))
    return bins


def _piece(spec: TensorSpec, start: int, stop: int) -> Piece:
    if stop - start == _num_granules(spec):
        return _whole(spec)
    dim = _cut_dim(spec)
    shape = (*spec.shape[:dim], stop - start, *spec.shape[dim + 1 :])
    return Piece(tensor=spec.name, dim=dim, start=start, stop=stop, shape=shape)
