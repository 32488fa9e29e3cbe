"""The push, the update, the merge and the outer step of a whole tile in the default formats.

Each has the bits of the general code in `loops`, which passes over a tile several times and leaves
the memory idle meanwhile. *Usual* formats have blocks of 128.
"""

from typing import Any, Final

import numpy as np
from numpy import float32, float64, int8, int64, uint8, uint16

from decoupled_diloco.kernels.formats import TILE, Kind, Located
from decoupled_diloco.kernels.lanes import (
    WIDTH,
    add_in_any_order,
    bits_of,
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
from decoupled_diloco.kernels.tiles import (
    ROUNDER,
    SHORT_TILE,
    Lanes,
    Pointer,
    from_bf16,
    inlined,
    write_scale,
)

_INT4: Final = int64(Kind.INT4)
_INT8: Final = int64(Kind.INT8)
_BLOCK: Final = 128
_HALF_BLOCK: Final = _BLOCK // 2


@inlined
def _is_usual(kind: int, log_block: int, wanted: int) -> bool:
    return kind == wanted and 1 << log_block == _BLOCK


@inlined
def _usual_levels(pairs: Pointer, at: int, i: int) -> tuple[Lanes, Lanes]:
    """Returns the INT4 levels from i on in each half of the block that starts at ``at``."""
    codes = load(pairs, at // 2 + i, WIDTH)
    return to_floats((codes & 15) - 8), to_floats((codes >> 4) - 8)


@inlined
def _round_usual(pairs: Pointer, at: int, i: int, low: Lanes, high: Lanes) -> tuple[Lanes, Lanes]:
    """Writes the levels that `_usual_levels` reads, from scaled values, and returns them."""
    low = low + ROUNDER
    high = high + ROUNDER
    store(pairs, at // 2 + i, WIDTH, bits_of(low) + (bits_of(high) << 4) + 0x88)
    return low - ROUNDER, high - ROUNDER


@inlined
def _push_tile(
    vectors: Pointer, factors: Any, num_terms: int, target: Located, residual_at: int, at: int
) -> None:
    """Encodes a short tile of a sum of two or three fp32 terms in the usual INT4."""
    first = pointer_to(vectors[3], float32)
    second = pointer_to(vectors[7], float32)
    third = pointer_to(vectors[4 * num_terms - 1], float32)
    scales = pointer_to(target[2], uint16)
    pairs = pointer_to(target[3], uint8)
    residual = pointer_to(residual_at, float32)
    tile = new_tile()
    for i in range(0, SHORT_TILE, WIDTH):
        prefetch(first, at + i)
        total = load(first, at + i, WIDTH) * factors[0] + load(second, at + i, WIDTH) * factors[1]
        if num_terms == 3:
            total = total + load(third, at + i, WIDTH) * factors[2]
        store(tile, i, WIDTH, total)
    divisors = _write_usual_scales(tile, scales, at)
    for b in range(2):
        start = at + b * _BLOCK
        scale = from_bf16(scales[start // _BLOCK])
        for i in range(0, _HALF_BLOCK, WIDTH):
            # The other terms are fetched here, so that the memory is busy during the division.
            for j in (start + i, start + _HALF_BLOCK + i):
                prefetch(second, j)
                prefetch(third, j)
            low = load(tile, b * _BLOCK + i, WIDTH)
            high = load(tile, b * _BLOCK + _HALF_BLOCK + i, WIDTH)
            levels = _round_usual(pairs, start, i, low / divisors[b], high / divisors[b])
            if residual_at:
                store(residual, start + i, WIDTH, low - levels[0] * scale)
                store(residual, start + _HALF_BLOCK + i, WIDTH, high - levels[1] * scale)


@inlined
def _write_usual_scales(tile: Pointer, scales: Pointer, at: int) -> tuple[Any, Any]:
    """Calls `write_scale` for both blocks of a short tile."""
    first = write_scale(_INT4, tile, 0, _BLOCK, scales, at // _BLOCK)
    return first, write_scale(_INT4, tile, _BLOCK, _BLOCK, scales, at // _BLOCK + 1)


@inlined
def _update_tile(vectors: Pointer, target_at: int, at: int) -> None:
    """Adds an update in the usual INT4 to a short tile of fp32, and writes the sum in fp32."""
    base = pointer_to(vectors[3], float32)
    scales = pointer_to(vectors[6], uint16)
    pairs = pointer_to(vectors[7], uint8)
    out = pointer_to(target_at, float32)
    for start in (at, at + _BLOCK):
        scale = from_bf16(scales[start // _BLOCK])
        prefetch(pairs, start // 2)
        for i in range(0, _HALF_BLOCK, WIDTH):
            low, high = _usual_levels(pairs, start, i)
            for j, levels in ((start + i, low), (start + _HALF_BLOCK + i, high)):
                prefetch(base, j)
                stream(out, j, WIDTH, load(base, j, WIDTH) + levels * scale)


@inlined
def _add_usual_squares(vectors: Pointer, at: int, squares: Pointer, segment: int) -> bool:
    """Adds the squares of a tile in the usual INT4, unless an element may not be finite."""
    scales = pointer_to(vectors[2] + 2 * (at // _BLOCK), uint16)
    pairs = pointer_to(vectors[3], uint8)
    total = squares[segment]
    for b in range(TILE // _BLOCK):
        scale = from_bf16(scales[b])
        if not abs(scale) * float32(8) < np.inf:
            return False
        prefetch(pairs, (at + b * _BLOCK) // 2)
        sums = repeat(float32(0))
        for i in range(0, _HALF_BLOCK, WIDTH):
            low, high = _usual_levels(pairs, at + b * _BLOCK, i)
            sums = sums + (low * low + high * high)
        total += add_in_any_order(0.0, to_doubles(sums)) * scale * scale
    squares[segment] = total
    return True


@inlined
def add_usual_terms(
    terms: tuple[int, int, Pointer, Pointer], segment: int, at: int, tile: Pointer
) -> bool:
    """Sets a whole tile within one segment to a sum; False unless all terms are the usual INT4."""
    num_terms, num_segments, vectors, factors = terms
    for k in range(num_terms):
        if not _is_usual(vectors[4 * k], vectors[4 * k + 1], _INT4):
            return False
    for k in range(num_terms):
        scales = pointer_to(vectors[4 * k + 2] + 2 * (at // _BLOCK), uint16)
        pairs = pointer_to(vectors[4 * k + 3] + at // 2, uint8)
        factor = factors[k * num_segments + segment]
        last = factors[num_terms * num_segments + segment] if k + 1 == num_terms else float32(1)
        for first in range(0, TILE, _BLOCK):
            scale = from_bf16(scales[first // _BLOCK])
            prefetch(pairs, first // 2)
            for i in range(0, _HALF_BLOCK, WIDTH):
                low, high = _usual_levels(pairs, first, i)
                for j, levels in ((first + i, low), (first + _HALF_BLOCK + i, high)):
                    total = levels * scale * factor
                    if k:
                        total = load(tile, j, WIDTH) + total
                    store(tile, j, WIDTH, total * last if last != 1 else total)
    return True


@inlined
def take_shortcut(
    terms: tuple[int, int, Pointer, Pointer],
    segment: int,
    target: Located,
    residual_at: int,
    squares_at: int,
    at: int,
    count: int,
) -> bool:
    """Does `combine` for a tile within one segment; False unless it is a push, update or norm."""
    num_terms, num_segments, vectors, factors = terms
    if factors[num_terms * num_segments + segment] != 1:
        return False
    first = factors[segment]
    if squares_at:
        is_norm = num_terms == 1 and first == 1 and _is_usual(vectors[0], vectors[1], _INT4)
        squares = pointer_to(squares_at, float64)
        return bool(is_norm and count == TILE and _add_usual_squares(vectors, at, squares, segment))
    if not 2 <= num_terms <= 3 or vectors[0] != Kind.FP32 or count != SHORT_TILE:
        return False
    own = first, factors[num_segments + segment], factors[2 * num_segments + segment]
    if vectors[4] == vectors[4 * num_terms - 4] == Kind.FP32:
        is_push = _is_usual(target[0], target[1], _INT4)
        if is_push:
            _push_tile(vectors, own, num_terms, target, residual_at, at)
        return bool(is_push)
    is_plain = num_terms == 2 and own[0] == own[1] == 1 and not residual_at
    if is_plain and target[0] == Kind.FP32 and _is_usual(vectors[4], vectors[5], _INT4):
        _update_tile(vectors, target[3], at)
        return True
    return False


@inlined
def is_usual_step(gradient: Located, update: Located) -> bool:
    """Whether `step_tile` handles these formats."""
    return bool(
        _is_usual(gradient[0], gradient[1], _INT8) and _is_usual(update[0], update[1], _INT4)
    )


@inlined
def step_tile(
    numbers: Any, old: Any, gradient: Located, new: Any, update: Located, at: int
) -> Lanes:
    """Takes Nesterov's step on a short tile, from the usual INT8 to INT4; returns its flaws."""
    learning_rate, mu, look_ahead = numbers
    published = pointer_to(old[0] + 4 * at, float32)
    residual = pointer_to(old[1] + 4 * at, float32)
    momentum = pointer_to(old[2] + 4 * at, float32)
    new_published = pointer_to(new[0] + 4 * at, float32)
    new_residual = pointer_to(new[1] + 4 * at, float32)
    new_momentum = pointer_to(new[2] + 4 * at, float32)
    codes = pointer_to(gradient[3] + at, int8)
    scales = pointer_to(update[2], uint16)
    pairs = pointer_to(update[3], uint8)
    tile = new_tile()
    exact = new_tile()
    for first in (0, _BLOCK):
        scale = from_bf16(pointer_to(gradient[2], uint16)[(at + first) // _BLOCK])
        prefetch(codes, first)
        for i in range(first, first + _BLOCK, WIDTH):
            prefetch(momentum, i)
            values = to_floats(load(codes, i, WIDTH)) * scale
            before = load(published, i, WIDTH)
            moved = load(momentum, i, WIDTH) * mu + values
            direction = moved * look_ahead + values
            after = (before + load(residual, i, WIDTH)) - direction * learning_rate
            stream(new_momentum, i, WIDTH, moved)
            store(exact, i, WIDTH, after)
            store(tile, i, WIDTH, after - before)
    divisors = _write_usual_scales(tile, scales, at)
    flaws = repeat(float32(0))
    for b in range(2):
        first = b * _BLOCK
        scale = from_bf16(scales[(at + first) // _BLOCK])
        for i in range(0, _HALF_BLOCK, WIDTH):
            low = load(tile, first + i, WIDTH) / divisors[b]
            high = load(tile, first + _HALF_BLOCK + i, WIDTH) / divisors[b]
            low, high = _round_usual(pairs, at + first, i, low, high)
            for j, levels in ((first + i, low), (first + _HALF_BLOCK + i, high)):
                prefetch(published, j)
                prefetch(residual, j)
                after = load(published, j, WIDTH) + levels * scale
                owed = load(exact, j, WIDTH) - after
                stream(new_published, j, WIDTH, after)
                stream(new_residual, j, WIDTH, owed)
                flaws = flaws + owed * 0
    return flaws
