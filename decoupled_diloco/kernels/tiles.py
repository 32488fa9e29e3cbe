"""Decodes and encodes one tile of a vector, for the loops that Numba compiles."""

from typing import Any, Final

import numpy as np
from numba import njit
from numpy import float32, int8, int32, int64, uint8, uint16

from decoupled_diloco.kernels.formats import Kind, Located
from decoupled_diloco.kernels.lanes import (
    WIDTH,
    bits_of,
    from_bits,
    if_less,
    largest_of,
    load,
    new_tile,
    pointer_to,
    prefetch,
    repeat,
    store,
    to_floats,
)

Lanes = Any
Pointer = Any

SHORT_TILE: Final = 256
"""Short tiles let the processor fetch several vectors from memory at once, while it computes."""

_USUAL: Final = int64(Kind.INT4), int64(128)
"""The default kind and block. With these as constants, LLVM decodes them in half of the time."""
_LOGGED: Final = int64(Kind.INT8), int64(7)
"""Likewise for encoding the merged gradient: its kind, and the logarithm of its block."""

_MAGNITUDE: Final = 0x7FFFFFFF
_HALF: Final = float32(0.5).view(int32)
_ONE: Final = float32(1).view(int32)
_INFINITY: Final = float32(np.inf).view(int32)
_TINY: Final = np.finfo(float32).tiny
_LARGEST_BF16: Final = float32(255 * 2.0**120)
ROUNDER: Final = 1.5 * 2**23
"""A sum with this has no bits below the point, so its lowest bits hold the nearest integer."""
_INT2_STEP: Final = 1.375
"""The scale of INT2 over a block's mean magnitude. Normal values then have 1.98 bits of entropy."""

_OPTIONS: Final = {
    "error_model": "numpy",
    "no_cfunc_wrapper": True,
    "no_cpython_wrapper": True,
    "_nrt": False,
}
"""With these, the code refers neither to Python nor to Numba's runtime."""
inlined: Final = njit(forceinline=True, **_OPTIONS)
_called: Final = njit(**_OPTIONS)


def compiled(*arguments: str) -> Any:
    """Compiles an entry point at once, for arguments of these Numba types."""
    return njit(f"({', '.join(arguments)})", **_OPTIONS)


@inlined
def from_bf16(word: int) -> Any:
    """Returns the fp32 number with these upper 16 bits."""
    return from_bits(int32(word << 16))


@inlined
def _to_bf16(values: Lanes) -> Lanes:
    """Rounds to nearest, ties to even."""
    bits = bits_of(values)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    return if_less(repeat(_INFINITY), bits & _MAGNITUDE, 0x7FC0, rounded)


@inlined
def _from_e3m0(levels: Lanes) -> Lanes:
    sizes = if_less(levels, 0, levels * -1, levels)
    return from_bits(if_less(sizes, 1, 0, ((sizes + 126) << 23) + (levels & ~_MAGNITUDE)))


@inlined
def _to_e3m0(values: Lanes) -> Lanes:
    sizes = bits_of(values) & _MAGNITUDE
    # Half a mantissa carries into the exponent from 1.5 on, which gives the nearest power of two.
    exponents = (if_less(sizes, _ONE, _ONE, sizes) + (1 << 22)) >> 23
    levels = if_less(sizes, _HALF, 0, exponents - 126)
    return if_less(bits_of(values), 0, levels * -1, levels)


@inlined
def _decode_blocks(
    kind: int, block: int, scales: Pointer, codes_at: int, num_blocks: int, tile: Pointer
) -> None:
    half = block // 2
    levels = pointer_to(codes_at, int8)
    pairs = pointer_to(codes_at, uint8)
    for b in range(num_blocks):
        scale = from_bf16(scales[b])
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
def decode(vector: Located, at: int, count: int, tile: Pointer) -> Pointer:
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


@inlined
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


@inlined
def write_scale(kind: int, tile: Pointer, first: int, block: int, scales: Pointer, b: int) -> Any:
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
    return from_bf16(scales[b])


@_called
def encode(vector: Located, at: int, count: int, tile: Pointer) -> None:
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
    if kind == _LOGGED[0] and log_block == _LOGGED[1]:
        _encode_blocks((_LOGGED[0], _LOGGED[1], scales_at, codes_at), at, count, tile)
    else:
        _encode_blocks(vector, at, count, tile)


@inlined
def _encode_blocks(vector: Located, at: int, count: int, tile: Pointer) -> None:
    kind, log_block, scales_at, codes_at = vector
    block = 1 << log_block
    padded = (count + block - 1) & -block
    for i in range(count, padded):
        tile[i] = 0
    # All scales come first, so that the processor need not wait for each in turn.
    scales = pointer_to(scales_at + 2 * (at >> log_block), uint16)
    divisors = new_tile()
    for b in range(padded >> log_block):
        divisors[b] = write_scale(kind, tile, b * block, block, scales, b)
    if kind == Kind.INT8:
        levels = pointer_to(codes_at + at, int8)
        for i in range(0, padded, WIDTH):
            prefetch(levels, i)
            scaled = load(tile, i, WIDTH) / divisors[i >> log_block]
            store(levels, i, WIDTH, bits_of(scaled + ROUNDER))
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
            codes = bits_of(low + ROUNDER) + (bits_of(high + ROUNDER) << 4)
        store(pairs, i, half, codes + 0x88)
        i += min(half, WIDTH)
        first = i + (i & -half)
