"""The loops over a fragment's elements, which Numba compiles when this module is imported.

Every operation is a single IEEE operation in a fixed order, so the bits are the same on every
processor. Only the payload of a NaN is unspecified. The loops work on one tile at a time. They
take addresses, so that `machine_code` can call them without Numba. `backend` checks the sizes.
"""

from typing import Any, Final

import numpy as np
from numba import njit
from numpy import float32, float64, int8, int32, int64, uint8, uint16

from decoupled_diloco.kernels.formats import TILE, Kind, Located
from decoupled_diloco.kernels.lanes import (
    WIDTH,
    add_in_any_order,
    add_in_order,
    bits_of,
    finish_streams,
    from_bits,
    if_less,
    largest_of,
    load,
    new_tile,
    pointer_to,
    prefetch,
    repeat,
    store,
    stream,
    to_doubles,
    to_floats,
)

Lanes = Any
Pointer = Any

_SHORT_TILE: Final = 256
"""Short tiles let the processor fetch several vectors from memory at once, while it computes."""

_USUAL: Final = int64(Kind.INT4), int64(128)
"""The default kind and block. With these as constants, LLVM decodes them in half of the time."""

_MAGNITUDE: Final = 0x7FFFFFFF
_HALF: Final = float32(0.5).view(int32)
_ONE: Final = float32(1).view(int32)
_INFINITY: Final = float32(np.inf).view(int32)
_TINY: Final = np.finfo(float32).tiny
_LARGEST_BF16: Final = float32(255 * 2.0**120)
_ROUNDER: Final = 1.5 * 2**23
"""A sum with this has no bits below the point, so its lowest bits hold the nearest integer."""
_INT2_STEP: Final = 1.375
"""The scale of INT2 over a block's mean magnitude. Normal values then have 1.98 bits of entropy."""

_LOCATED: Final = "UniTuple(int64, 4)"
_STATE: Final = "UniTuple(int64, 3)"

_OPTIONS: Final = {
    "error_model": "numpy",
    "no_cfunc_wrapper": True,
    "no_cpython_wrapper": True,
    "_nrt": False,
}
"""With these, the code refers neither to Python nor to Numba's runtime."""
_inlined: Final = njit(forceinline=True, **_OPTIONS)
_called: Final = njit(**_OPTIONS)


def _compiled(*arguments: str) -> Any:
    return njit(f"({', '.join(arguments)})", **_OPTIONS)


@_inlined
def _from_bf16(word: int) -> Any:
    return from_bits(int32(word << 16))


@_inlined
def _to_bf16(values: Lanes) -> Lanes:
    """Rounds to nearest, ties to even."""
    bits = bits_of(values)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    return if_less(repeat(_INFINITY), bits & _MAGNITUDE, 0x7FC0, rounded)


@_inlined
def _from_e3m0(levels: Lanes) -> Lanes:
    sizes = if_less(levels, 0, levels * -1, levels)
    return from_bits(if_less(sizes, 1, 0, ((sizes + 126) << 23) + (levels & ~_MAGNITUDE)))


@_inlined
def _to_e3m0(values: Lanes) -> Lanes:
    sizes = bits_of(values) & _MAGNITUDE
    # Half a mantissa carries into the exponent from 1.5 on, which gives the nearest power of two.
    exponents = (if_less(sizes, _ONE, _ONE, sizes) + (1 << 22)) >> 23
    levels = if_less(sizes, _HALF, 0, exponents - 126)
    return if_less(bits_of(values), 0, levels * -1, levels)


@_inlined
def _decode_blocks(
    kind: int, block: int, scales: Pointer, codes_at: int, num_blocks: int, tile: Pointer
) -> None:
    half = block // 2
    levels = pointer_to(codes_at, int8)
    pairs = pointer_to(codes_at, uint8)
    for b in range(num_blocks):
        scale = _from_bf16(scales[b])
        first = b * block
        if kind == Kind.INT8:
            for i in range(0, block, WIDTH):
                prefetch(levels, first + i)
                store(tile, first + i, WIDTH, to_floats(load(levels, first + i, WIDTH)) * scale)
            continue
        prefetch(pairs, b * half)
        # In the smallest block, each store has 8 lanes too many, which the next one replaces.
        for i in range(0, half, WIDTH):
            codes = load(pairs, b * half + i, half)
            low = (codes & 15) - 8
            high = (codes >> 4) - 8
            if kind == Kind.E3M0:
                store(tile, first + i, WIDTH, _from_e3m0(low) * scale)
                store(tile, first + half + i, WIDTH, _from_e3m0(high) * scale)
            else:
                store(tile, first + i, WIDTH, to_floats(low) * scale)
                store(tile, first + half + i, WIDTH, to_floats(high) * scale)


@_called
def _decode(vector: Located, at: int, count: int, tile: Pointer) -> Pointer:
    """Returns ``count`` elements from index ``at`` on: in the tile, unless they are fp32."""
    kind, log_block, scales_at, codes_at = vector
    if kind == Kind.FP32:
        return pointer_to(codes_at + 4 * at, float32)
    if kind == Kind.BF16:
        words = pointer_to(codes_at + 2 * at, uint16)
        for i in range(0, count, WIDTH):
            prefetch(words, i)
            store(tile, i, WIDTH, from_bits(load(words, i, count - i) << 16))
        return tile
    scales = pointer_to(scales_at + 2 * (at >> log_block), uint16)
    codes_at += at if kind == Kind.INT8 else at // 2
    num_blocks = -(-count >> log_block)
    if kind == _USUAL[0] and 1 << log_block == _USUAL[1]:
        _decode_blocks(_USUAL[0], _USUAL[1], scales, codes_at, num_blocks, tile)
    else:
        _decode_blocks(kind, 1 << log_block, scales, codes_at, num_blocks, tile)
    return tile


@_inlined
def _int2_scale(tile: Pointer, first: int, block: int, largest: float32) -> Any:
    """Returns a block's scale.

    It is at least INT4's scale, so no outlier is clipped. It is at most the largest magnitude, so a
    block of equal magnitudes keeps them.
    """
    sums = repeat(float32(0))
    for i in range(first, first + block, 8):
        sums = sums + from_bits(bits_of(load(tile, i, WIDTH)) & _MAGNITUDE)
    x = new_tile()
    store(x, 0, WIDTH, sums)
    total = ((x[0] + x[4]) + (x[2] + x[6])) + ((x[1] + x[5]) + (x[3] + x[7]))
    wanted = total * float32(_INT2_STEP / block)
    return max(min(wanted, largest, _LARGEST_BF16), largest / float32(7))


@_inlined
def _write_scale(kind: int, tile: Pointer, first: int, block: int, scales: Pointer, b: int) -> Any:
    """Writes the scale of block ``b``, and returns what its elements are to be divided by."""
    most = repeat(int32(0))
    for i in range(first, first + block, WIDTH):
        sizes = bits_of(load(tile, i, WIDTH)) & _MAGNITUDE  # As bits, NaN exceeds infinity.
        most = if_less(most, sizes, sizes, most)
    largest = from_bits(largest_of(most))
    if not largest < np.inf:  # Level 0 times this scale decodes to NaN.
        store(scales, b, 1, _to_bf16(repeat(largest)))
        for i in range(first, first + block):
            tile[i] = 0
        return float32(1)
    if kind == Kind.INT2:
        scale = _int2_scale(tile, first, block, largest)
    else:
        scale = largest / float32(127 if kind == Kind.INT8 else 64 if kind == Kind.E3M0 else 7)
    # Rounding changes a scale by 1/256 at most, which is less than half a level: none overflows.
    store(scales, b, 1, _to_bf16(repeat(max(scale, _TINY))))
    return _from_bf16(scales[b])


@_called
def _encode(vector: Located, at: int, count: int, tile: Pointer) -> None:
    """Writes ``count`` elements from index ``at`` on. In the tile, it clears what becomes NaN."""
    kind, log_block, scales_at, codes_at = vector
    if kind == Kind.FP32:
        floats = pointer_to(codes_at + 4 * at, float32)
        for i in range(0, count, WIDTH):
            prefetch(floats, i)
            store(floats, i, count - i, load(tile, i, WIDTH))
        return
    if kind == Kind.BF16:
        words = pointer_to(codes_at + 2 * at, uint16)
        for i in range(0, count, WIDTH):
            prefetch(words, i)
            store(words, i, count - i, _to_bf16(load(tile, i, WIDTH)))
        return
    block = 1 << log_block
    padded = (count + block - 1) & -block
    for i in range(count, padded):
        tile[i] = 0
    # All scales come first, so that the processor need not wait for each in turn.
    scales = pointer_to(scales_at + 2 * (at >> log_block), uint16)
    divisors = new_tile()
    for b in range(padded >> log_block):
        divisors[b] = _write_scale(kind, tile, b * block, block, scales, b)
    if kind == Kind.INT8:
        levels = pointer_to(codes_at + at, int8)
        for i in range(0, padded, WIDTH):
            prefetch(levels, i)
            scaled = load(tile, i, WIDTH) / divisors[i >> log_block]
            store(levels, i, WIDTH, bits_of(scaled + _ROUNDER))
        return
    pairs = pointer_to(codes_at + at // 2, uint8)
    half = block // 2
    i = first = 0
    while first < padded:
        prefetch(pairs, i)
        low = load(tile, first, WIDTH) / divisors[first >> log_block]
        high = load(tile, first + half, WIDTH) / divisors[first >> log_block]
        if kind == Kind.E3M0:
            codes = _to_e3m0(low) + (_to_e3m0(high) << 4)
        else:
            codes = bits_of(low + _ROUNDER) + (bits_of(high + _ROUNDER) << 4)
        store(pairs, i, half, codes + 0x88)
        i += min(half, WIDTH)
        first = i + (i & -half)


@_inlined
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
        values = _decode(vector, at, count, spare if k else tile)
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


@_inlined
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
        for i in range(low & -32, high, 32):
            values = to_doubles(load(tile, i, high - i))
            left = left + values * values
            values = to_doubles(load(tile, i + WIDTH, max(high - i - WIDTH, 0)))
            right = right + values * values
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


@_compiled(*["int64"] * 5, _LOCATED, *["int64"] * 4)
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
    spare = new_tile()
    length = max(_SHORT_TILE if vectors[0] == Kind.FP32 else TILE, 1 << target[1])
    for k in range(num_terms):
        length = max(length, 1 << vectors[4 * k + 1])
    has_levels = num_terms == 1 and vectors[0] != Kind.E3M0
    block = 1 << vectors[1] if has_levels else 1
    squares = pointer_to(squares_at, float64)
    sums = repeat(0.0), repeat(0.0)
    segment = 0
    for at in range(start, stop, length):
        count = min(length, stop - at)
        while ends[segment] <= at:
            segment += 1
        _evaluate(num_terms, num_segments, vectors, factors, ends, segment, at, count, tile)
        if squares_at:
            sums = _add_squares(
                tile, at, count, num_segments, factors, ends, segment, block, squares, sums
            )
        else:
            _encode(target, at, count, tile)
        if residual_at:
            values = _decode(target, at, count, spare)
            residual = pointer_to(residual_at + 4 * at, float32)
            for i in range(0, count, WIDTH):
                store(residual, i, count - i, load(tile, i, WIDTH) - load(values, i, count - i))


@_compiled("UniTuple(float64, 3)", "int64", _STATE, _LOCATED, _STATE, _LOCATED, "int64", "int64")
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
    length = max(_SHORT_TILE, 1 << gradient[1], 1 << update[1])
    for at in range(start, stop, length):
        count = min(length, stop - at)
        published = pointer_to(old[0] + 4 * at, float32)
        residual = pointer_to(old[1] + 4 * at, float32)
        momentum = pointer_to(old[2] + 4 * at, float32)
        new_published = pointer_to(new[0] + 4 * at, float32)
        new_residual = pointer_to(new[1] + 4 * at, float32)
        new_momentum = pointer_to(new[2] + 4 * at, float32)
        decoded = _decode(gradient, at, count, spare)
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
        _encode(update, at, count, tile)
        decoded = _decode(update, at, count, spare)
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


@_compiled(*["int64"] * 4)
def carry_over(values_at: int, pushed_at: int, published_at: int, count: int) -> None:
    """Turns the values into ``(values - pushed) + published``."""
    values = pointer_to(values_at, float32)
    pushed = pointer_to(pushed_at, float32)
    published = pointer_to(published_at, float32)
    for i in range(0, count, WIDTH):
        prefetch(values, i)
        prefetch(pushed, i)
        prefetch(published, i)
        moved = load(values, i, count - i) - load(pushed, i, count - i)
        store(values, i, count - i, moved + load(published, i, count - i))


@_compiled(*["int64"] * 3)
def copy(source_at: int, target_at: int, count: int) -> None:
    """Copies ``count`` words of four bytes past the caches."""
    source = pointer_to(source_at, int32)
    target = pointer_to(target_at, int32)
    for i in range(0, count, WIDTH):
        prefetch(source, i)
        stream(target, i, count - i, load(source, i, count - i))
    finish_streams()
