"""fp32: the vector as it is, little-endian; lossless, so every bit pattern survives."""

from __future__ import annotations

import torch

from decoupled_diloco.codecs.base import Payload, bytes_of, check_size, check_vector, register
from decoupled_diloco.codecs.slabs import LazyVector, Vector, dense
from decoupled_diloco.codecs.zstd import PlanesZstd


class Fp32:
    """Four bytes per element."""

    name = "fp32"

    def encode(self, vector: Vector) -> Payload:
        """See ``Codec``."""
        check_vector(vector)
        if isinstance(vector, LazyVector):
            return bytes_of(dense(vector)).toreadonly()
        return bytes(bytes_of(vector))

    def decode(self, payload: Payload, num_elements: int) -> torch.Tensor:
        """See ``Codec``."""
        return dense(self.view(payload, num_elements))

    def view(self, payload: Payload, num_elements: int) -> LazyVector:
        """See ``Codec``."""
        check_size(self, payload, num_elements)
        raw = memoryview(payload)

        def fill(start: int, out: torch.Tensor) -> None:
            out.numpy().data.cast("B")[:] = raw[4 * start : 4 * (start + out.numel())]

        return LazyVector(num_elements, fill)

    def payload_bounds(self, num_elements: int) -> tuple[int, int]:
        """See ``Codec``."""
        return 4 * num_elements, 4 * num_elements


register(Fp32())
register(PlanesZstd(Fp32(), width=4))
