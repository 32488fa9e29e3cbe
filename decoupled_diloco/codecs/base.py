"""The codecs, their names, and the parts into which a payload can be cut.

Codecs work block by block, and a part holds whole slabs, which hold whole blocks. Joining parts
that were encoded separately therefore gives the same scales and codes as encoding the whole vector.
"""

import difflib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from decoupled_diloco import kernels, memory
from decoupled_diloco.codecs import zstd
from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.kernels import Coded, Floats, Format, Kind, Sum, Vector
from decoupled_diloco.settings import RunSettings

Payload = bytes | memoryview
"""An encoded vector: contiguous unsigned bytes (a memoryview of format ``B``)."""

AUTO: Final = "auto"
AUTO_CODECS: Final = ("bf16", "int8", "int4", "int4+zstd", "int2")
"""The codecs that a synchronizer chooses from for ``auto``, from most exact to smallest."""

MAX_PARTS: Final = 1024
"""Limit on the parts of one payload."""

BLOCK_SIZES: Final = (16, 32, 64, 128, 256, 512, 1024)
DEFAULT_BLOCK_SIZE: Final = 128
"""Elements per scale of a blockwise codec, unless its name gives a size, as in ``int4/32``."""


@dataclass(frozen=True, slots=True)
class Codec:
    """Turns a fragment's fp32 vector into a payload and back. Safe in any thread.

    Values are rounded to nearest. A blockwise codec is symmetric, has a scale for each block,
    clips no value, and decodes a block with NaN or infinity to nothing finite.

    Attributes:
        format: how the elements are represented.
        is_packed: whether the payload may be compressed further, without loss.
    """

    format: Format
    is_packed: bool = False

    @property
    def name(self) -> str:
        """Its name in settings and messages, such as ``bf16`` or ``int4/32+zstd``."""
        kind, block = self.format
        size = "" if block in (0, DEFAULT_BLOCK_SIZE) else f"/{block}"
        return kind.name.lower() + size + "+zstd" * (self.is_packed and kind is not Kind.INT2)

    def planned_bytes(self, num_elements: int) -> int:
        """Returns the size of a payload for planning: without ``+zstd``, and typical for int2."""
        if self.format.kind is Kind.INT2:
            return self.format.scale_bytes(num_elements) + -(-num_elements // 4)
        return self.format.num_bytes(num_elements)

    def encode(
        self, vector: Vector | Sum, *, residual: Floats | None = None, compress: bool = True
    ) -> Payload:
        """Returns the payload of a vector of n elements, which shares no memory with it.

        Args:
            vector: what to encode.
            residual: fp32 [n] that receives ``vector - decode(payload)``. It may be a term of
                the sum.
            compress: see `pack`.
        """
        values = vector if isinstance(vector, Sum) else Sum(vector)
        if self.is_packed and self.format.block and not compress:
            payload = zstd.empty_stored(self.format, len(values))
            values.encode_to(self.view(payload, len(values)), residual)
            return payload.toreadonly()
        return self.pack(values.encode(self.format, residual), len(values), compress=compress)

    def pack(self, plain: memoryview, num_elements: int, *, compress: bool = True) -> Payload:
        """Returns the payload for scales and codes that are already in `format`.

        Without ``compress``, a packed codec skips zstd. The payload decodes to the same values.
        """
        if not self.is_packed:
            return plain
        return zstd.pack(Coded.of(self.format, num_elements, plain), compress=compress)

    def view(self, payload: Payload, num_elements: int) -> Coded:
        """Validates an untrusted payload and returns its vector, which keeps the payload alive.

        Raises:
            DilocoError: ``CODEC_MISMATCH`` where the size does not fit the codec, ``CORRUPT`` where
                the contents do not. Nothing else, whatever the bytes.
        """
        low, high = self.payload_bounds(num_elements)
        if not low <= len(payload) <= high:
            expected = f"{low}" if low == high else f"{low} to {high}"
            raise DilocoError(
                Reason.CODEC_MISMATCH,
                f"payload of {len(payload)} bytes does not fit codec {self.name}: {num_elements} "
                f"elements take {expected} bytes; check that both ends use one codec",
                codec=self.name,
                num_bytes=len(payload),
                num_elements=num_elements,
            )
        if self.is_packed:
            return zstd.unpack(self.format, num_elements, memoryview(payload), self.name)
        return Coded.of(self.format, num_elements, memoryview(payload))

    def decode(self, payload: Payload, num_elements: int) -> Floats:
        """Returns the vector of a payload as a new fp32 [n]. Raises as `view`."""
        return Sum(self.view(payload, num_elements)).dense()

    def payload_bounds(self, num_elements: int) -> tuple[int, int]:
        """Returns the least and the greatest size of a payload, in bytes."""
        if self.is_packed:
            return zstd.payload_bounds(self.format, num_elements)
        return (self.format.num_bytes(num_elements),) * 2


_FORMATS: Final = (
    Format(Kind.FP32),
    Format(Kind.BF16),
    *(Format(kind, size) for kind in (Kind.INT8, Kind.INT4, Kind.E3M0) for size in BLOCK_SIZES),
)
_CODECS: Final = {
    codec.name: codec
    for codec in (
        *(Codec(x, is_packed) for x in _FORMATS for is_packed in (False, True)),
        *(Codec(Format(Kind.INT2, size), is_packed=True) for size in BLOCK_SIZES),
    )
}


def codec_names(*, all_blocks: bool = False) -> tuple[str, ...]:
    """Names of all codecs, sorted; blockwise ones with the default block size, or with all."""
    return tuple(sorted(name for name in _CODECS if all_blocks or "/" not in name))


def get_codec(name: str) -> Codec:
    """Returns the codec of this name.

    Raises:
        UsageError: ``CONFIG_INVALID``, with the nearest name.
    """
    if name in _CODECS:
        return _CODECS[name]
    plain = re.sub(r"/\d*", "", name).replace("int2+zstd", "int2")
    near = difflib.get_close_matches(plain, [*codec_names(), AUTO], n=1, cutoff=0.4)
    hint = f"did you mean {near[0]!r}? " if near else ""
    sizes = ", ".join(str(x) for x in BLOCK_SIZES if x != DEFAULT_BLOCK_SIZE)
    raise invalid(
        f"unknown codec {name!r}: {hint}the codecs are {', '.join(codec_names())}; for blocks of "
        f"{sizes} instead of {DEFAULT_BLOCK_SIZE}, write int4/32 or int4/32+zstd",
        codec=name,
    )


def check_codecs(settings: RunSettings) -> None:
    """Checks the codecs that settings of a run name.

    Raises:
        UsageError: ``CONFIG_INVALID``, with the nearest name.
    """
    get_codec(codec_in_force(settings.codec_up))
    get_codec(codec_in_force(settings.codec_down))


def codec_in_force(setting: str, chosen: str = "") -> str:
    """Resolves a codec setting. ``auto`` gives the chosen codec, or the most exact by default."""
    if setting != AUTO:
        return setting
    return chosen if chosen in AUTO_CODECS else AUTO_CODECS[0]


def cut_payload(codec: Codec, vector: Coded, *, compress: bool = False) -> Payload:
    """Returns the payload of a vector that `Coded.within` has cut from a longer one."""
    if len(vector.buffers.scales):
        return _joined(codec, [vector], compress=compress)
    return codec.pack(vector.buffers.codes, len(vector), compress=compress)


def join_payloads(
    codec: Codec, parts: Sequence[tuple[Payload, int]], *, compress: bool = False
) -> Payload:
    """Returns the payload of consecutive parts, each given with its number of elements.

    A single part is returned as it is.

    Raises:
        DilocoError: as `Codec.view`.
    """
    if len(parts) == 1:
        return parts[0][0]
    return _joined(codec, [codec.view(*part) for part in parts], compress=compress)


def _joined(codec: Codec, vectors: Sequence[Coded], *, compress: bool) -> Payload:
    size = sum(map(len, vectors))
    plain = memory.empty(codec.format.num_bytes(size), np.uint8).data
    at = 0
    for data in (*(x.buffers.scales for x in vectors), *(x.buffers.codes for x in vectors)):
        kernels.copy(data, plain[at : at + len(data)])
        at += len(data)
    return codec.pack(plain, size, compress=compress)
