"""int8, int4 and E3M0: symmetric, one absmax scale per block, rounded to nearest.

    scales (bf16, one per block) | codes, block by block; the last block is filled up with zeros

Byte i of a block of 4-bit codes holds element i in its low half and element i + block / 2 in its
high half. A level has at most 7 significant bits and a scale 8, so their product is exact in fp32:
every machine decodes the same bits. A block with NaN or infinity decodes to nothing finite.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from decoupled_diloco.codecs.base import (
    BLOCK_SIZES,
    DEFAULT_BLOCK_SIZE,
    Payload,
    bytes_of,
    check_size,
    check_vector,
    register,
    tensor_from,
)
from decoupled_diloco.codecs.slabs import LazyVector, Vector, dense, part_of, slabs_of
from decoupled_diloco.codecs.zstd import pack, unpack

_LEAST_SCALE: Final = torch.finfo(torch.bfloat16).tiny


class Int8:
    """Levels -127 to 127, in two's complement."""

    name, bits, top = "int8", 8, 127

    def write(self, scaled: Tensor, codes: Tensor) -> None:
        """Rounds fp32 [blocks, block] within ``top`` into uint8 ``codes``; overwrites the input."""
        codes.view(torch.int8).copy_(scaled.round_())

    def read(self, codes: Tensor, levels: Tensor) -> None:
        """Writes what uint8 ``codes`` stand for into fp32 [blocks, block]."""
        levels.copy_(codes.view(torch.int8))


class Int4:
    """Levels -7 to 7; the code is the level plus 8."""

    name, bits, top = "int4", 4, 7

    def write(self, scaled: Tensor, codes: Tensor) -> None:
        """See `Int8`."""
        low, high = scaled.round_().chunk(2, dim=1)
        codes.view(torch.int8).copy_(torch.add(low, high, alpha=16))
        codes.add_(0x88)

    def read(self, codes: Tensor, levels: Tensor) -> None:
        """See `Int8`."""
        levels.copy_(torch.cat((codes & 15, codes >> 4), dim=1)).sub_(8)


class E3m0(Int4):
    """Streaming DiLoCo's 4-bit float: level k of int4 stands for sign(k) * 2^(|k| - 1)."""

    name, top = "e3m0", 64

    def write(self, scaled: Tensor, codes: Tensor) -> None:
        """See `Int8`."""
        size = scaled.abs()
        # Half a mantissa more carries into the exponent from 1.5 on: the nearest power of two.
        exponents = (size.clamp_min(1.0).view(torch.int32) + (1 << 22)) >> 23
        super().write(scaled.sign_().mul_(exponents - 126).mul_(size >= 0.5), codes)

    def read(self, codes: Tensor, levels: Tensor) -> None:
        """See `Int8`."""
        super().read(codes, levels)
        powers = ((levels.abs().int() + 126) << 23).view(torch.float32)
        levels.sign_().mul_(powers)


class Blockwise:
    """A `Codec`, named like ``int4``, ``int4/32`` or ``int4/32+zstd``.

    Args:
        levels: what an element is rounded to.
        block_size: elements that share a scale; one of `BLOCK_SIZES`.
        is_packed: the codes are a kind byte and what `pack` makes of them.
    """

    def __init__(self, levels: Int8 | Int4, block_size: int, *, is_packed: bool) -> None:
        self._levels, self._block_size, self._is_packed = levels, block_size, is_packed
        self._block_bytes = block_size * levels.bits // 8
        size = "" if block_size == DEFAULT_BLOCK_SIZE else f"/{block_size}"
        self.name = levels.name + size + "+zstd" * is_packed

    def encode(self, vector: Vector) -> Payload:
        """See ``Codec``."""
        check_vector(vector)
        count, size, top = self._num_blocks(vector.numel()), self._block_size, self._levels.top
        payload = torch.empty(count * (2 + self._block_bytes), dtype=torch.uint8)
        scales = payload[: 2 * count].view(torch.bfloat16).view(count, 1)
        codes = payload[2 * count :].view(count, self._block_bytes)
        for start, slab in slabs_of(vector):
            first, end, part = start // size, self._num_blocks(start + len(slab)), slab.detach()
            if missing := -len(part) % size:
                part = torch.nn.functional.pad(part, (0, missing))
            blocks = part.view(-1, size)
            scratch = blocks.abs()
            scales[first:end] = scratch.amax(dim=1, keepdim=True).div_(top).clamp_min_(_LEAST_SCALE)
            # A scale is off by 1/256 at most, which is less than half a level: nothing overflows.
            torch.div(blocks, scales[first:end].float(), out=scratch)
            self._levels.write(scratch, codes[first:end])
        raw = bytes_of(payload).toreadonly()
        return b"".join((raw[: 2 * count], *pack(raw[2 * count :]))) if self._is_packed else raw

    def decode(self, payload: Payload, num_elements: int) -> Tensor:
        """See ``Codec``."""
        return dense(self.view(payload, num_elements))

    def view(self, payload: Payload, num_elements: int) -> LazyVector:
        """See ``Codec``."""
        check_size(self, payload, num_elements)
        count, width, view = self._num_blocks(num_elements), self._block_bytes, memoryview(payload)
        scales = tensor_from(view[: 2 * count], count, torch.bfloat16).float().view(count, 1)
        raw = view[2 * count :]
        if self._is_packed:
            raw = memoryview(unpack(raw[0], raw[1:], count * width, self.name))

        def fill(start: int, out: Tensor) -> None:
            first, skipped = divmod(start, self._block_size)
            end = self._num_blocks(start + out.numel())
            covered = (end - first) * self._block_size
            whole = out if covered == out.numel() else out.new_empty(covered)
            blocks, part = whole.view(-1, self._block_size), raw[first * width : end * width]
            self._levels.read(tensor_from(part, len(part), torch.uint8).view(-1, width), blocks)
            blocks.mul_(scales[first:end])
            if whole is not out:
                out.copy_(part_of(whole, skipped, out.numel()))

        return LazyVector(num_elements, fill)

    def payload_bounds(self, num_elements: int) -> tuple[int, int]:
        """See ``Codec``."""
        count = self._num_blocks(num_elements)
        plain = count * (2 + self._block_bytes)
        return (2 * count + 1, plain + 1) if self._is_packed else (plain, plain)

    def _num_blocks(self, num_elements: int) -> int:
        return -(-num_elements // self._block_size)


for _levels in (Int8(), Int4(), E3m0()):
    for _size in BLOCK_SIZES:
        register(Blockwise(_levels, _size, is_packed=False))
        register(Blockwise(_levels, _size, is_packed=True))
