"""The kernels as plain formulas in NumPy, with which the tests compare the compiled loops.

Every operation is a single IEEE operation in a fixed order, so both give the same
bits on every processor. Only the payload of a NaN is unspecified. A range starts at a multiple of
1024, and stops at one or at the end of the vector.
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from decoupled_diloco.kernels.formats import Buffers, Floats, Format, Kind

State = tuple[Floats, Floats, Floats]
"""Published copy, residual and momentum."""

_LANES: Final = 32
_TOP: Final = {Kind.INT8: np.float32(127), Kind.INT4: np.float32(7), Kind.E3M0: np.float32(64)}
_INT2_STEP: Final = 1.375
"""The scale of INT2 over a block's mean magnitude. Normal values then have 1.98 bits of entropy."""
_LARGEST_BF16: Final = np.float32(255 * 2.0**120)
_E3M0_VALUES: Final = np.array(
    [np.sign(level) * 2.0 ** (abs(level) - 1) for level in range(-8, 8)], dtype=np.float32
)


def carry_over(
    values: Floats | memoryview, pushed: Floats | memoryview, published: Floats | memoryview
) -> None:
    """Turns ``values`` into ``(values - pushed) + published``. All are separate fp32 [n]."""
    result = np.frombuffer(values, dtype=np.float32)
    with np.errstate(all="ignore"):
        result -= np.frombuffer(pushed, dtype=np.float32)
        result += np.frombuffer(published, dtype=np.float32)


def combine(  # noqa: PLR0917
    terms: tuple[tuple[Buffers, Floats], ...],
    scale: Floats,
    ends: NDArray[np.int64],
    start: int,
    stop: int,
    target: Buffers | None,
    residual: Floats | None,
    squares: NDArray[np.float64] | None,
) -> None:
    """Evaluates ``scale * (factor * vector + factor * vector + ...)`` from left to right.

    Args:
        terms: each vector with its factors: one per segment, or one for all.
        scale: likewise one per segment, or one for all.
        ends: the index after each segment, ascending. The last is the length of the vectors.
        start: the first element to evaluate.
        stop: the element after the last.
        target: receives the encoded result.
        residual: receives the result minus the decoded target. It may be one of the terms.
        squares: receives the result's sum of squares for each segment. No segment may cross
            ``start`` or ``stop``.
    """
    lengths = np.diff(np.clip(ends, start, stop), prepend=start).astype(np.int64)

    def times(values: Floats, factors: Floats) -> Floats:
        if len(factors) > 1:
            return values * np.repeat(factors, lengths)
        return values if factors[0] == 1 else values * factors[0]

    with np.errstate(all="ignore"):
        parts = (times(_decode(vector, start, stop), factors) for vector, factors in terms)
        result = next(parts)
        for part in parts:
            result = result + part
        result = times(result, scale)
        if squares is not None:
            for segment in np.flatnonzero(lengths):
                first = int(ends[segment] - lengths[segment])
                values = result[first - start : ends[segment] - start]
                block = _block_of_levels(terms, scale, int(segment))
                squares[segment] = _sum_of_squares(values, first, block)
        if target is not None:
            _encode(target, start, result)
            if residual is not None:
                residual[start:stop] = result - _decode(target, start, stop)


def outer_step(  # noqa: PLR0917
    old: State,
    gradient: Buffers,
    optimizer: tuple[float, float, float, bool],
    start: int,
    stop: int,
    new: State,
    update: Buffers,
) -> bool:
    """Takes the outer step on a range, and returns whether the new state is finite there.

    Args:
        old: the state before the step.
        gradient: the merged outer gradient.
        optimizer: learning rate, momentum, look-ahead, and whether the look-ahead is used.
        start: the first element.
        stop: the element after the last.
        new: receives the state after the step.
        update: receives the encoded change of the published copy.
    """
    learning_rate, mu, look_ahead = map(np.float32, optimizer[:3])
    published, residual, momentum = (vector[start:stop] for vector in old)
    new_published, new_residual, new_momentum = (vector[start:stop] for vector in new)
    with np.errstate(all="ignore"):
        values = _decode(gradient, start, stop)
        new_momentum[:] = mu * momentum + values
        direction = look_ahead * new_momentum + values if optimizer[3] else new_momentum
        exact = (published + residual) - learning_rate * direction
        _encode(update, start, exact - published)
        new_published[:] = published + _decode(update, start, stop)
        new_residual[:] = exact - new_published
    return bool(np.isfinite(new_residual).all())


def _block_of_levels(terms: tuple[tuple[Buffers, Floats], ...], scale: Floats, segment: int) -> int:
    """Returns the block size if a segment is just one vector of integer levels, or else 0."""
    (vector, factors), *others = terms
    is_plain = not others and all(x[segment if len(x) > 1 else 0] == 1 for x in (factors, scale))
    return vector.block if is_plain and vector.kind is not Kind.E3M0 else 0


def _sum_of_squares(values: Floats, first: int, block: int) -> float:
    """Computes partial sums in fp64, and adds them in order.

    Element i goes to partial sum ``i % _LANES``. With a ``block`` it goes to ``i // block``: those
    sums are exact in any order, as the levels are integers.
    """
    width = block or _LANES
    padded = np.pad(values.astype(np.float64), (first % width, -(first + len(values)) % width))
    squares = np.square(padded).reshape(-1, width)
    partial_sums = squares.sum(axis=1) if block else np.cumsum(squares, axis=0)[-1]
    return float(np.cumsum(partial_sums)[-1])


def _parts(vector: Buffers, start: int, stop: int) -> tuple[NDArray[np.uint16], NDArray[np.uint8]]:
    """Returns the scales and the bytes of the codes of a range."""
    layout = Format(vector.kind, vector.block)
    scales = vector.scales[layout.scale_bytes(start) : layout.scale_bytes(stop)]
    codes = vector.codes[layout.code_bytes(start) : layout.code_bytes(stop)]
    return np.frombuffer(scales, dtype=np.uint16), np.frombuffer(codes, dtype=np.uint8)


def _decode(vector: Buffers, start: int, stop: int) -> Floats:
    scales, codes = _parts(vector, start, stop)
    if vector.kind is Kind.FP32:
        return codes.view(np.float32)
    if vector.kind is Kind.BF16:
        return _from_bf16(codes.view(np.uint16))
    if vector.kind is Kind.INT8:
        levels = codes.view(np.int8).reshape(-1, vector.block).astype(np.float32)
    else:
        pairs = codes.reshape(-1, vector.block // 2)
        halves = np.concatenate((pairs & 15, pairs >> 4), axis=1)
        levels = _E3M0_VALUES[halves] if vector.kind is Kind.E3M0 else halves - np.float32(8)
    return (levels * _from_bf16(scales)[:, None]).ravel()[: stop - start]


def _encode(vector: Buffers, start: int, values: Floats) -> None:
    scales, codes = _parts(vector, start, start + len(values))
    if vector.kind is Kind.FP32:
        codes[:] = values.view(np.uint8)
        return
    if vector.kind is Kind.BF16:
        codes[:] = _to_bf16(values).view(np.uint8)
        return
    blocks = np.pad(values, (0, -len(values) % vector.block)).reshape(-1, vector.block)
    largest = np.abs(blocks).max(axis=1)
    is_int2 = vector.kind is Kind.INT2
    exact = _int2_scales(blocks, largest) if is_int2 else largest / _TOP[vector.kind]
    # Rounding changes a scale by 1/256 at most, which is less than half a level: none overflows.
    scales[:] = _to_bf16(np.maximum(exact, np.finfo(np.float32).tiny))
    scaled = np.where(np.isfinite(largest)[:, None], blocks / _from_bf16(scales)[:, None], 0)
    levels = _e3m0_levels(scaled) if vector.kind is Kind.E3M0 else np.rint(scaled).astype(np.int32)
    if vector.kind is not Kind.INT8:
        low, high = np.split(levels + 8, 2, axis=1)
        levels = low + 16 * high
    codes[:] = levels.astype(np.uint8).ravel()


def _int2_scales(blocks: Floats, largest: Floats) -> Floats:
    """Returns the scales [b] of blocks [b, size] whose largest magnitudes are ``largest`` [b].

    A scale is at least that of INT4, so no outlier is clipped. It is at most the largest magnitude,
    so a block of equal magnitudes keeps them.
    """
    count, size = blocks.shape
    sums = np.cumsum(np.abs(blocks).reshape(count, size // 8, 8), axis=1)[:, -1]
    for half in (4, 2, 1):
        sums = sums[:, :half] + sums[:, half:]
    wanted = sums[:, 0] * np.float32(_INT2_STEP / size)
    most = np.minimum(largest, _LARGEST_BF16)
    scales: Floats = np.maximum(np.minimum(wanted, most), largest / _TOP[Kind.INT4])
    return scales


def _e3m0_levels(scaled: Floats) -> NDArray[np.int32]:
    size = np.abs(scaled)
    # Half a mantissa carries into the exponent from 1.5 on, which gives the nearest power of two.
    exponents = (np.maximum(size, np.float32(1)).view(np.int32) + (1 << 22)) >> 23
    return np.where(size >= 0.5, np.sign(scaled).astype(np.int32) * (exponents - 126), 0)


def _from_bf16(words: NDArray[np.uint16]) -> Floats:
    return (words.astype(np.uint32) << 16).view(np.float32)


def _to_bf16(values: Floats) -> NDArray[np.uint16]:
    """Rounds to nearest, ties to even."""
    bits = values.view(np.uint32)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    return np.where(np.isnan(values), 0x7FC0, rounded).astype(np.uint16)
