"""bf16: rounded to nearest, ties to even; relative error about 1.7e-3 on outer gradients."""

from __future__ import annotations

import torch

from decoupled_diloco.codecs.base import (
    Payload,
    bytes_of,
    check_size,
    check_vector,
    register,
    tensor_from,
)
from decoupled_diloco.codecs.slabs import LazyVector, Vector, dense, part_of, slabs_of
from decoupled_diloco.codecs.zstd import PlanesZstd


class Bf16:
    """Two bytes per element. Decoding is exact: every bf16 value is an fp32 value."""

    name = "bf16"

    def encode(self, vector: Vector) -> Payload:
        """See ``Codec``."""
        check_vector(vector)
        words = torch.empty(vector.numel(), dtype=torch.bfloat16)
        for start, part in slabs_of(vector):
            part_of(words, start, part.numel()).copy_(part)
        return bytes_of(words).toreadonly()

    def decode(self, payload: Payload, num_elements: int) -> torch.Tensor:
        """See ``Codec``."""
        return dense(self.view(payload, num_elements))

    def view(self, payload: Payload, num_elements: int) -> LazyVector:
        """See ``Codec``."""
        check_size(self, payload, num_elements)
        raw = memoryview(payload)

        def fill(start: int, out: torch.Tensor) -> None:
            count = out.numel()
            out.copy_(tensor_from(raw[2 * start : 2 * (start + count)], count, torch.bfloat16))

        return LazyVector(num_elements, fill)

    def payload_bounds(self, num_elements: int) -> tuple[int, int]:
        """See ``Codec``."""
        return 2 * num_elements, 2 * num_elements


register(Bf16())
register(PlanesZstd(Bf16(), width=2))
