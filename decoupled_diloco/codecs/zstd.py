"""The lossless packing of the ``+zstd`` codecs and of ``int2``.

Only one part of a payload shrinks: the codes of a blockwise format, or the byte plane with signs
and exponents of a floating-point one. That part is stored as it is, or as one zstd frame:

    blockwise:       scales | kind byte | codes
    floating-point:  kind byte | low byte planes | high byte plane

A frame must state the size that the part has, so no payload expands beyond its vector.
"""

from typing import Final

import numpy as np
import zstandard

from decoupled_diloco import memory
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Coded, Format, Kind
from decoupled_diloco.kernels.formats import Buffers

_STORED: Final = 0
_FRAME: Final = 1

# Measured on outer gradients: smaller and about twice as fast as level 1; levels 3 and 9 lose.
# There are no repeats worth finding, so everything that searches for matches is turned down.
_PARAMETERS: Final = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST, min_match=7, hash_log=6, target_length=0
)

_BREAK_EVEN_BYTES_PER_S: Final = {True: 60e6, False: 250e6}
"""By whether a format is blockwise, the speed of a link at which zstd saves what it costs."""


def saves_time(layout: Format, byte_s: float | None) -> bool:
    """Whether compression pays on a link that takes ``byte_s`` seconds per byte (None: unknown)."""
    if layout.kind is Kind.INT2:
        return True  # Stored, it would be as large as int4 and less exact.
    return byte_s is None or byte_s * _BREAK_EVEN_BYTES_PER_S[layout.block > 0] > 1


def payload_bounds(layout: Format, num_elements: int) -> tuple[int, int]:
    """Returns the least and the greatest size of a payload, in bytes."""
    most = 1 + layout.num_bytes(num_elements)
    if layout.block:
        return 1 + layout.scale_bytes(num_elements), most
    return most - max(num_elements - 1, 0), most


def pack(vector: Coded, *, compress: bool) -> memoryview:
    """Returns the payload of a vector. It is stored if a frame would not be shorter."""
    kind, block, scales, codes = vector.buffers
    if block:
        return _join(scales, *_pack_part(codes, compress=compress))
    planes = np.frombuffer(codes, dtype=np.uint8).reshape(-1, kind.bits // 8).T.copy()
    mark, high = _pack_part(planes[-1].data, compress=compress)
    return _join(mark, planes[:-1].ravel().data, high)


def empty_stored(layout: Format, num_elements: int) -> memoryview:
    """Returns a blockwise payload whose scales and codes are yet to be written, saving a copy."""
    payload = memory.empty(1 + layout.num_bytes(num_elements), np.uint8).data
    payload[layout.scale_bytes(num_elements)] = _STORED
    return payload


def unpack(layout: Format, num_elements: int, payload: memoryview, codec: str) -> Coded:
    """Undoes `pack` for a payload whose size is within `payload_bounds`.

    Raises:
        DilocoError: ``CORRUPT``, naming ``codec``.
    """
    if layout.block:
        at = layout.scale_bytes(num_elements)
        codes = _unpack_part(payload[at], payload[at + 1 :], layout.code_bytes(num_elements), codec)
        return Coded(num_elements, Buffers(*layout, payload[:at], codes))
    width = layout.kind.bits // 8
    at = 1 + (width - 1) * num_elements
    high = _unpack_part(payload[0], payload[at:], num_elements, codec)
    words = memory.empty(width * num_elements, np.uint8)
    low = np.frombuffer(payload[1:at], dtype=np.uint8).reshape(width - 1, num_elements)
    for number, plane in enumerate((*low, np.frombuffer(high, dtype=np.uint8))):
        words[number::width] = plane
    return Coded.of(layout, num_elements, words.data)


def _join(*parts: bytes | memoryview) -> memoryview:
    """Concatenates into recycled memory, without holding the GIL."""
    whole = memory.empty(sum(map(len, parts)), np.uint8)
    np.concatenate([np.frombuffer(part, dtype=np.uint8) for part in parts], out=whole)
    return whole.data.toreadonly()


def _pack_part(part: memoryview, *, compress: bool) -> tuple[bytes, bytes | memoryview]:
    if compress:
        # A compressor belongs to one thread at a time; making one costs microseconds.
        frame = zstandard.ZstdCompressor(compression_params=_PARAMETERS).compress(part)
        if len(frame) < len(part):
            return bytes([_FRAME]), frame
    return bytes([_STORED]), part


def _unpack_part(mark: int, packed: memoryview, num_bytes: int, codec: str) -> memoryview:
    if mark == _STORED and len(packed) == num_bytes:
        return packed
    if mark != _FRAME or len(packed) >= num_bytes:
        raise _corrupt(codec, f"kind byte {mark} with a plane of {len(packed)} bytes")
    try:
        # Before anything is allocated: decompress() trusts the size that the frame states.
        stated = zstandard.get_frame_parameters(packed).content_size
        if stated != num_bytes:
            raise _corrupt(codec, f"a frame of {stated} bytes instead of {num_bytes}")
        # It refuses a frame that holds more or less than it states.
        part = zstandard.ZstdDecompressor().decompress(
            packed, max_output_size=num_bytes, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise _corrupt(codec, f"zstd failed: {error}") from error
    if len(part) != num_bytes:  # zstandard 0.23 returns nothing for a skippable frame
        raise _corrupt(codec, f"a frame that holds {len(part)} bytes instead of {num_bytes}")
    return memoryview(part)


def _corrupt(codec: str, what: str) -> DilocoError:
    return DilocoError(
        Reason.CORRUPT, f"broken {codec} payload: {what}; send it again", codec=codec
    )
