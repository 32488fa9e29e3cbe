"""The loops over a fragment's elements, which Numba compiles when this module is imported.

Every operation is a single IEEE operation in a fixed order, so the bits are the same on every
processor. Only the payload of a NaN is unspecified. The loops work on one tile at a time. They
take addresses, so that `machine_code` can call them without Numba. `backend` checks the sizes.
"""

from typing import Final

from numpy import float32, float64, int32, int64, uint8

from decoupled_diloco.kernels.formats import TILE, Kind, Located
from decoupled_diloco.kernels.lanes import (
    WIDTH,
    add_in_any_order,
    add_in_order,
    finish_streams,
    load,
    new_tile,
    pointer_to,
    prefetch,
    repeat,
    store,
    stream,
    to_doubles,
)
from decoupled_diloco.kernels.shortcuts import (
    add_usual_terms,
    is_usual_step,
    step_tile,
    take_shortcut,
)
from decoupled_diloco.kernels.tiles import (
    SHORT_TILE,
    Lanes,
    Pointer,
    compiled,
    decode,
    encode,
    inlined,
)

_LOCATED: Final = "UniTuple(int64, 4)"
_STATE: Final = "UniTuple(int64, 3)"
_LINE_BYTES: Final = 64


@inlined
def _evaluate(
    num_terms: int,
    num_segments: int,
    vectors: Pointer,
    factors: Pointer,
    ends: Pointer,
    first_segment: int,
    at: int,
    count: int,
    tile: Pointer,
) -> None:
    """Sets the tile to ``count`` elements of a sum from index ``at`` on."""
    spare = new_tile()
    for k in range(num_terms):
        vector = (vectors[4 * k], vectors[4 * k + 1], vectors[4 * k + 2], vectors[4 * k + 3])
        values = decode(vector, at, count, spare if k else tile)
        segment = first_segment
        low = 0
        while low < count:
            high = min(ends[segment] - at, count)
            factor = factors[k * num_segments + segment]
            scale = (
                factors[num_terms * num_segments + segment] if k + 1 == num_terms else float32(1)
            )
            if k:
                for i in range(low, high, WIDTH):
                    prefetch(values, i)
                    term = load(values, i, high - i) * factor
                    store(tile, i, high - i, (load(tile, i, WIDTH) + term) * scale)
            elif factor != 1 or scale != 1:
                for i in range(low, high, WIDTH):
                    prefetch(values, i)
                    store(tile, i, high - i, load(values, i, high - i) * factor * scale)
            elif vector[0] == Kind.FP32:  # A copy keeps even the bits of a NaN.
                for i in range(low, high, WIDTH):
                    prefetch(values, i)
                    store(tile, i, high - i, load(values, i, high - i))
            low = high
            segment += 1


@inlined
def _add_square(sums: Lanes, values: Lanes) -> Lanes:
    doubles = to_doubles(values)
    return sums + doubles * doubles


@inlined
def _add_squares(
    tile: Pointer,
    at: int,
    count: int,
    num_segments: int,
    factors: Pointer,
    ends: Pointer,
    segment: int,
    block: int,
    squares: Pointer,
    sums: tuple[Lanes, Lanes],
) -> tuple[Lanes, Lanes]:
    """Adds the square of element i to partial sum ``i % 32``, and returns those sums.

    At the end of a segment, they are added in order. For integer levels with a ``block`` and no
    factors, that happens after each block, whose sum is exact in any order.
    """
    left, right = sums
    low = 0
    while low < count:
        end = ends[segment] - at
        is_exact = block > 1 and factors[segment] == 1 and factors[num_segments + segment] == 1
        if is_exact:
            end = min(end, (low + block) & -block)
        high = min(end, count)
        for i in range(low & -32, low):
            tile[i] = 0
        for i in range(low & -32, high & -32, 32):
            left = _add_square(left, load(tile, i, WIDTH))
            right = _add_square(right, load(tile, i + WIDTH, WIDTH))
        rest = high & 31
        if rest:
            left = _add_square(left, load(tile, high - rest, rest))
            right = _add_square(right, load(tile, high - rest + WIDTH, max(rest - WIDTH, 0)))
        if end > count:
            break
        if is_exact:
            squares[segment] += add_in_any_order(0.0, left + right)
        else:
            squares[segment] = add_in_order(add_in_order(0.0, left), right)
        left = right = repeat(0.0)
        if ends[segment] == at + end:
            segment += 1
        low = end
    return left, right


@inlined
def _tile_length(num_terms: int, vectors: Pointer, target: Located) -> int:
    length = max(SHORT_TILE if vectors[0] == Kind.FP32 else TILE, 1 << target[1])
    for k in range(num_terms):
        length = max(length, 1 << vectors[4 * k + 1])
    return int(length)


@inlined
def _write_residual(target: Located, residual_at: int, at: int, count: int, tile: Pointer) -> None:
    values = decode(target, at, count, new_tile())
    residual = pointer_to(residual_at + 4 * at, float32)
    for i in range(0, count, WIDTH):
        store(residual, i, count - i, load(tile, i, WIDTH) - load(values, i, count - i))


@compiled(*["int64"] * 5, _LOCATED, *["int64"] * 4)
def combine(
    num_terms: int,
    num_segments: int,
    vectors_at: int,
    factors_at: int,
    ends_at: int,
    target: Located,
    residual_at: int,
    squares_at: int,
    start: int,
    stop: int,
) -> None:
    """Evaluates a sum from ``start`` to ``stop``, into a target or else into sums of squares.

    Args:
        num_terms: at least one.
        num_segments: see `Units`.
        vectors_at: a `Located` for each term, int64 [terms, 4].
        factors_at: each term's factors and then the scale, fp32 [terms + 1, segments].
        ends_at: the index after each segment, int64 [segments].
        target: receives the encoded sum, unless there are squares.
        residual_at: receives what the encoding loses, unless it is 0. It may be one of the terms.
        squares_at: the address of zeros in fp64 [segments], or 0.
        start: a multiple of `TILE`. With squares, it starts a segment.
        stop: a multiple of `TILE`, or the end. With squares, it ends a segment.
    """
    vectors = pointer_to(vectors_at, int64)
    factors = pointer_to(factors_at, float32)
    ends = pointer_to(ends_at, int64)
    tile = new_tile()
    terms = num_terms, num_segments, vectors, factors
    length = _tile_length(num_terms, vectors, target)
    has_levels = num_terms == 1 and vectors[0] != Kind.E3M0
    block = 1 << vectors[1] if has_levels else 1
    squares = pointer_to(squares_at, float64)
    sums = repeat(0.0), repeat(0.0)
    segment = 0
    for at in range(start, stop, length):
        count = min(length, stop - at)
        while ends[segment] <= at:
            segment += 1
        is_whole = ends[segment] >= at + count
        if is_whole and take_shortcut(terms, segment, target, residual_at, squares_at, at, count):
            continue
        if not (is_whole and count == TILE and add_usual_terms(terms, segment, at, tile)):
            _evaluate(num_terms, num_segments, vectors, factors, ends, segment, at, count, tile)
        if squares_at:
            sums = _add_squares(
                tile, at, count, num_segments, factors, ends, segment, block, squares, sums
            )
        else:
            encode(target, at, count, tile)
        if residual_at:
            _write_residual(target, residual_at, at, count, tile)
    finish_streams()


@compiled("UniTuple(float64, 3)", "int64", _STATE, _LOCATED, _STATE, _LOCATED, "int64", "int64")
def outer_step(
    numbers: tuple[float, float, float],
    is_nesterov: int,
    old: tuple[int, int, int],
    gradient: Located,
    new: tuple[int, int, int],
    update: Located,
    start: int,
    stop: int,
) -> bool:
    """Takes the step of `backend.outer_step` on a range; returns whether the result is finite."""
    tile = new_tile()
    exact = new_tile()
    spare = new_tile()
    learning_rate, mu, look_ahead = numbers
    flaws = repeat(float32(0))
    length = max(SHORT_TILE, 1 << gradient[1], 1 << update[1])
    is_default = is_nesterov != 0 and is_usual_step(gradient, update)
    for at in range(start, stop, length):
        count = min(length, stop - at)
        if is_default and count == SHORT_TILE:
            flaws = flaws + step_tile(numbers, old, gradient, new, update, at)
            continue
        published = pointer_to(old[0] + 4 * at, float32)
        residual = pointer_to(old[1] + 4 * at, float32)
        momentum = pointer_to(old[2] + 4 * at, float32)
        new_published = pointer_to(new[0] + 4 * at, float32)
        new_residual = pointer_to(new[1] + 4 * at, float32)
        new_momentum = pointer_to(new[2] + 4 * at, float32)
        decoded = decode(gradient, at, count, spare)
        for i in range(0, count, WIDTH):
            prefetch(momentum, i)
            prefetch(residual, i)
            values = load(decoded, i, count - i)
            before = load(published, i, count - i)
            moved = load(momentum, i, count - i) * mu + values
            direction = moved * look_ahead + values if is_nesterov else moved
            after = (before + load(residual, i, count - i)) - direction * learning_rate
            stream(new_momentum, i, count - i, moved)
            store(exact, i, WIDTH, after)
            store(tile, i, WIDTH, after - before)
        encode(update, at, count, tile)
        decoded = decode(update, at, count, spare)
        for i in range(0, count, WIDTH):
            prefetch(published, i)
            prefetch(new_published, i)
            after = load(published, i, count - i) + load(decoded, i, count - i)
            owed = load(exact, i, WIDTH) - after
            store(new_published, i, count - i, after)  # It stays in the cache, for its digest.
            stream(new_residual, i, count - i, owed)
            flaws = flaws + owed * 0  # Whatever is not finite makes the residual so.
    finish_streams()
    return bool(add_in_any_order(0.0, to_doubles(flaws)) == 0)


@compiled("int64", "int64")
def carry_over(jobs_at: int, num_jobs: int) -> None:
    """Does `backend.carry_over` for int64 [jobs, 4]: bytes, values, pushed and published."""
    for k in range(num_jobs):
        job = pointer_to(jobs_at + 32 * k, int64)
        count = job[0] // 4
        values = pointer_to(job[1], float32)
        pushed = pointer_to(job[2], float32)
        published = pointer_to(job[3], float32)
        for i in range(0, count, WIDTH):
            prefetch(values, i)
            prefetch(pushed, i)
            prefetch(published, i)
            moved = load(values, i, count - i) - load(pushed, i, count - i)
            store(values, i, count - i, moved + load(published, i, count - i))


@inlined
def _stream_lines(target_at: int, source_at: int, num_lines: int) -> None:
    source = pointer_to(source_at, int32)
    target = pointer_to(target_at, int32)
    # The processor reads ahead only within a page, so four places at once keep the memory busier.
    # They lie an odd number of lines apart, or else they would compete for the same cache sets.
    part = max((num_lines // 4 - 1) | 1, 0) * WIDTH
    for i in range(0, part, WIDTH):
        for k in range(4):
            stream(target, k * part + i, WIDTH, load(source, k * part + i, WIDTH))
    for i in range(4 * part, num_lines * WIDTH, WIDTH):
        stream(target, i, WIDTH, load(source, i, WIDTH))


@compiled("int64", "int64")
def stream_all(jobs_at: int, num_jobs: int) -> None:
    """Does `backend.stream` for int64 [jobs, 3]: bytes, target and source."""
    for k in range(num_jobs):
        job = pointer_to(jobs_at + 24 * k, int64)
        start = min(-job[1] % _LINE_BYTES, job[0])
        num_lines = (job[0] - start) // _LINE_BYTES
        _stream_lines(job[1] + start, job[2] + start, num_lines)
        for low, high in ((0, start), (start + num_lines * _LINE_BYTES, job[0])):
            for i in range(low, high, WIDTH):
                values = load(pointer_to(job[2], uint8), i, high - i)
                store(pointer_to(job[1], uint8), i, high - i, values)
    finish_streams()
