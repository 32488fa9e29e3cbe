"""Lossless packing of a floating-point codec: byte planes, the one with the exponents by zstd.

The payload is one kind byte (0: stored, 1: zstd frame), the low byte planes as they are (the
mantissas are noise and do not shrink), and the high plane (sign and exponent) up to the end:

    kind | plane 0 (n bytes) | ... | plane width-2 (n bytes) | plane width-1, stored or one frame

The high plane is stored where a frame would not be shorter. The frame states its contents' size,
which must be n: so no payload makes more than ``width / (width - 1)`` times its own size.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import torch
import zstandard

from decoupled_diloco.codecs.base import Codec, Payload, check_size, check_vector
from decoupled_diloco.codecs.slabs import LazyVector, Vector, dense, slabs_of
from decoupled_diloco.errors import DilocoError, Reason

_STORED: Final = 0
_FRAME: Final = 1

# Measured on outer gradients: smaller and about twice as fast as level 1; levels 3 and 9 lose.
# There are no repeats worth finding, so everything that searches for matches is turned down.
_PARAMETERS: Final = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST, min_match=7, hash_log=6, target_length=0
)


class PlanesZstd:
    """Packs the payloads of ``inner``, whose elements take ``width`` bytes, high byte last."""

    def __init__(self, inner: Codec, *, width: int) -> None:
        self._inner = inner
        self._width = width
        self.name = f"{inner.name}+zstd"

    def encode(self, vector: Vector) -> Payload:
        """See ``Codec``."""
        check_vector(vector)
        planes = np.empty((self._width, vector.numel()), dtype=np.uint8)
        for start, part in slabs_of(vector):
            words = np.frombuffer(self._inner.encode(part), dtype=np.uint8)
            planes[:, start : start + part.numel()] = words.reshape(-1, self._width).T
        kind, high = pack(planes[-1].data)
        return b"".join((kind, planes[:-1].ravel().data, high))

    def decode(self, payload: Payload, num_elements: int) -> torch.Tensor:
        """See ``Codec``."""
        return dense(self.view(payload, num_elements))

    def view(self, payload: Payload, num_elements: int) -> LazyVector:
        """See ``Codec``."""
        check_size(self, payload, num_elements)
        view = memoryview(payload)
        low_end = 1 + (self._width - 1) * num_elements
        high = unpack(view[0], view[low_end:], num_elements, self.name)
        low = np.frombuffer(view[1:low_end], dtype=np.uint8).reshape(self._width - 1, num_elements)
        planes = [*low, np.frombuffer(high, dtype=np.uint8)]

        def fill(start: int, out: torch.Tensor) -> None:
            count = out.numel()
            words = np.stack([plane[start : start + count] for plane in planes], axis=1)
            self._inner.view(words.ravel().data, count).fill(0, out)

        return LazyVector(num_elements, fill)

    def payload_bounds(self, num_elements: int) -> tuple[int, int]:
        """See ``Codec``."""
        least_high = min(num_elements, 1)
        return 1 + (self._width - 1) * num_elements + least_high, 1 + self._width * num_elements


def pack(plane: memoryview) -> tuple[bytes, Payload]:
    """The kind byte and one zstd frame, or the plane itself where a frame would not be shorter."""
    # A compressor belongs to one thread at a time; making one costs microseconds.
    frame = zstandard.ZstdCompressor(compression_params=_PARAMETERS).compress(plane)
    return (bytes([_FRAME]), frame) if len(frame) < len(plane) else (bytes([_STORED]), plane)


def unpack(kind: int, packed: memoryview, num_bytes: int, codec: str) -> Payload:
    """Undoes `pack`: a plane of exactly ``num_bytes``.

    Raises:
        DilocoError: ``CORRUPT``, naming ``codec``, for anything else.
    """
    if kind == _STORED and len(packed) == num_bytes:
        return packed
    if kind != _FRAME or len(packed) >= num_bytes:
        raise _corrupt(codec, f"kind byte {kind} with a plane of {len(packed)} bytes")
    try:
        # Before anything is allocated: decompress() trusts the size that the frame states.
        stated = zstandard.get_frame_parameters(packed).content_size
        if stated != num_bytes:
            raise _corrupt(codec, f"a frame of {stated} bytes instead of {num_bytes}")
        # It refuses a frame that holds more or less than it states.
        return zstandard.ZstdDecompressor().decompress(
            packed, max_output_size=num_bytes, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise _corrupt(codec, f"zstd failed: {error}") from error


def _corrupt(codec: str, what: str) -> DilocoError:
    return DilocoError(
        Reason.CORRUPT, f"broken {codec} payload: {what}; send it again", codec=codec
    )
