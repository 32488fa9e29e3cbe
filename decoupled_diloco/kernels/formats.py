"""The formats in which the kernels read and write vectors.

A blockwise format has one bf16 scale per block, and its last block is padded with zeros. Byte i of
a block of 4-bit codes holds element i in its low half and element i + block / 2 in its high half.
A level has at most 7 significant bits and a scale 8, so their product is exact in fp32.
"""

import ctypes
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
"""A contiguous fp32 vector."""

Located = tuple[int, int, int, int]
"""A vector for the loops: its kind, log2 of its block or 0, and where its scales and codes are."""

TILE: Final = 1024
"""The most elements that the loops take at a time, in the L1 cache. Every block size divides it."""
_LEAST_BLOCK: Final = 16


class Kind(IntEnum):
    """The representation of one element."""

    FP32 = 0
    BF16 = 1
    INT8 = 2
    """Levels -127 to 127, in two's complement."""
    INT4 = 3
    """Levels -7 to 7; the code is the level plus 8."""
    E3M0 = 4
    """Streaming DiLoCo's 4-bit float: level k of INT4 stands for sign(k) * 2^(|k| - 1)."""
    INT2 = 5
    """The codes of INT4 with a coarser scale, which leaves them about two bits of entropy."""

    @property
    def bits(self) -> int:
        """Bits per element in memory, without the scales."""
        return (32, 16, 8, 4, 4, 4)[self]


class Buffers(NamedTuple):
    """An encoded vector, as the kernels take it.

    Attributes:
        kind: the representation of its elements.
        block: elements per scale; 0 for FP32 and BF16, which have no scales.
        scales: the bytes of the scales.
        codes: the bytes of the elements.
    """

    kind: Kind
    block: int
    scales: memoryview
    codes: memoryview

    def locate(self, num_elements: int, *, writes: bool = False) -> Located:
        """Raises ValueError unless it holds so many elements, in a format that the loops know."""
        kind, log_block, scale_bytes, code_bytes = _describe(self.kind, self.block, num_elements)
        scales = address_of(self.scales, scale_bytes, writes=writes)
        return kind, log_block, scales, address_of(self.codes, code_bytes, writes=writes)


class Format(NamedTuple):
    """A kind and its block size, which is 0 for FP32 and BF16."""

    kind: Kind
    block: int = 0

    def scale_bytes(self, num_elements: int) -> int:
        """Returns the size of a vector's scales."""
        return 2 * -(-num_elements // self.block) if self.block else 0

    def code_bytes(self, num_elements: int) -> int:
        """Returns the size of a vector's codes."""
        padded = num_elements + (-num_elements % self.block if self.block else 0)
        return padded * self.kind.bits // 8

    def num_bytes(self, num_elements: int) -> int:
        """Returns the size of a vector: its scales, then its codes."""
        return self.scale_bytes(num_elements) + self.code_bytes(num_elements)


@lru_cache(maxsize=1024)
def _describe(kind: int, block: int, num_elements: int) -> tuple[int, int, int, int]:
    layout = Format(Kind(kind), block)
    is_blockwise = block >= _LEAST_BLOCK and TILE % block == 0
    if not (is_blockwise if layout.kind.bits <= 8 else block == 0):
        raise ValueError(f"{layout.kind.name} has no blocks of {block}")
    sizes = layout.scale_bytes(num_elements), layout.code_bytes(num_elements)
    return int(kind), max(block.bit_length() - 1, 0), *sizes


def address_of(buffer: NDArray[np.generic] | memoryview, size: int, *, writes: bool = False) -> int:
    """Returns where contiguous memory begins. Raises ValueError unless it has ``size`` bytes."""
    view = memoryview(buffer)
    if view.nbytes != size:
        raise ValueError(f"a buffer has {view.nbytes} bytes instead of {size}")
    if not size:
        return 0
    if not view.c_contiguous:
        raise ValueError("a buffer is not contiguous")
    if not view.readonly:  # This takes a fifth of NumPy's time.
        return ctypes.addressof(ctypes.c_char.from_buffer(view))
    if writes:
        raise ValueError("a buffer is read-only")
    return np.frombuffer(view, np.uint8).ctypes.data
