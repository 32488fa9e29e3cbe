"""Inputs for tests of the kernels. Nothing here imports torch."""

import numpy as np

from decoupled_diloco.codecs.base import BLOCK_SIZES
from decoupled_diloco.kernels import Floats, Format, Kind
from decoupled_diloco.kernels.formats import Buffers

FORMATS = (
    Format(Kind.FP32),
    Format(Kind.BF16),
    *(Format(kind, size) for kind in Kind if kind.bits <= 8 for size in BLOCK_SIZES),
)
FINITE = (
    *(0x00000000, 0x80000000),  # zeros
    *(0x00000001, 0x807FFFFF, 0x00800000),  # denormals and the least normal number
    *(0x3F808000, 0x3F818000, 0x3F808001),  # ties of bf16
    *(0x7F7FFFFF, 0xFF7FFFFF),  # these round to infinity
)
NON_FINITE = (0x7F800000, 0xFF800000, 0x7FC00000, 0x7F800001, 0xFFC12345, 0x7FFFFFFF)
FLAVORS = ("normal", "denormal", "wide", "ties", "zeros", "special", "bits")


def randn(num_elements: int, seed: int = 0) -> Floats:
    return np.random.default_rng(seed).standard_normal(num_elements, dtype=np.float32)


def portable(num_elements: int, seed: int) -> Floats:
    """Returns values of many magnitudes that are the same on every platform and NumPy version."""
    rng = np.random.RandomState(seed)
    mantissas, exponents = (rng.randint(*x, num_elements) for x in ((-(2**23), 2**23), (-34, -26)))
    return np.ldexp(mantissas, exponents).astype(np.float32)


def awkward(rng: np.random.Generator, num_elements: int, flavor: str) -> Floats:
    """Returns values of one of the `FLAVORS`."""
    values = rng.standard_normal(num_elements, dtype=np.float32)
    if flavor == "denormal":
        return values * np.float32(10.0 ** rng.integers(-44, -35))
    if flavor == "wide":
        return np.ldexp(values, rng.integers(-149, 124, num_elements))
    if flavor == "ties":  # The scale is 1 in one of the kinds, so halves lie between two levels.
        top = rng.choice([7, 64, 127])
        values = (rng.integers(-2 * top, 2 * top + 1, num_elements) / 2).astype(np.float32)
        values[::16] = top
    elif flavor == "zeros":
        return np.copysign(np.float32(0), values)
    elif flavor == "special":
        places = rng.integers(0, num_elements, 1 + num_elements // 100)
        values.view(np.uint32)[places] = rng.choice(FINITE + NON_FINITE, len(places))
    elif flavor == "bits":
        return rng.integers(0, 2**32, num_elements, dtype=np.uint32).view(np.float32)
    return values


def blank(layout: Format, num_elements: int, offset: int = 0) -> Buffers:
    """Returns room for a vector, ``offset`` bytes off alignment."""
    sizes = layout.scale_bytes(num_elements), layout.code_bytes(num_elements)
    return Buffers(*layout, *(np.full(offset + x, 0xA5, np.uint8)[offset:].data for x in sizes))


def canonical(values: np.ndarray) -> bytes:
    """Returns the bytes of floats, with one pattern for every NaN."""
    return np.where(np.isnan(values), values.dtype.type("nan"), values).tobytes()


def contents(vector: Buffers) -> bytes:
    """Returns the scales and codes of a vector, with one pattern for every NaN in fp32."""
    if vector.kind is Kind.FP32:
        return canonical(np.frombuffer(vector.codes, dtype=np.float32))
    return bytes(vector.scales) + bytes(vector.codes)
