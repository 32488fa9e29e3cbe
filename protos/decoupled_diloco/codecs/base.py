"""The codec interface and the registry of codecs."""

from __future__ import annotations

import difflib
import re
import sys
from typing import Final, Protocol

import torch

from decoupled_diloco.codecs.slabs import LazyVector, Vector
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.settings import RunSettings

Payload = bytes | memoryview
"""An encoded vector: contiguous unsigned bytes (a memoryview of format ``B``)."""

AUTO: Final = "auto"
AUTO_CODECS: Final = ("bf16", "int8", "int4", "int4+zstd")
"""The codecs that a synchronizer chooses from for ``auto``, from most exact to smallest."""

BLOCK_SIZES: Final = (16, 32, 64, 128, 256, 512, 1024)
DEFAULT_BLOCK_SIZE: Final = 128
"""Elements per scale of a blockwise codec, unless its name gives a size, as in ``int4/32``."""


class Codec(Protocol):
    """Turns a fragment's fp32 vector into a payload and back. Stateless, safe in any thread."""

    @property
    def name(self) -> str:
        """Name in settings and messages."""

    def encode(self, vector: Vector) -> Payload:
        """Encodes ``vector`` (fp32, one dimension, contiguous, CPU).

        The payload shares no memory with ``vector``.
        """

    def decode(self, payload: Payload, num_elements: int) -> torch.Tensor:
        """Decodes a payload from anywhere into a fresh, writable fp32 vector of ``num_elements``.

        The result is not scaled or added to anything; the caller applies it in a separate add.

        Raises:
            DilocoError: ``CODEC_MISMATCH`` where the size does not fit the codec, ``CORRUPT`` where
                the contents do not. Nothing else, whatever the bytes.
        """

    def view(self, payload: Payload, num_elements: int) -> LazyVector:
        """Returns the same bits as `decode`, but decodes lazily on read. Keeps the payload alive.

        Raises:
            DilocoError: as `decode`, and at once: reading never fails.
        """

    def payload_bounds(self, num_elements: int) -> tuple[int, int]:
        """Least and greatest payload size in bytes for a vector of ``num_elements``."""


_CODECS: Final[dict[str, Codec]] = {}


def register(codec: Codec) -> None:
    """Registers a codec under its name, which must be new."""
    assert codec.name not in _CODECS, f"codec {codec.name} is registered twice"
    _CODECS[codec.name] = codec


def codec_names() -> tuple[str, ...]:
    """Names of all codecs, sorted; blockwise ones with the default block size alone."""
    return tuple(sorted(name for name in _CODECS if "/" not in name))


def get_codec(name: str) -> Codec:
    """Returns the codec of this name.

    Raises:
        UsageError: ``CONFIG_INVALID``, with the nearest name.
    """
    codec = _CODECS.get(name)
    if codec is not None:
        return codec
    plain = re.sub(r"/\d*", "", name)
    near = difflib.get_close_matches(plain, [*codec_names(), AUTO], n=1, cutoff=0.4)
    hint = f"did you mean {near[0]!r}? " if near else ""
    sizes = ", ".join(str(x) for x in BLOCK_SIZES if x != DEFAULT_BLOCK_SIZE)
    raise UsageError(
        Reason.CONFIG_INVALID,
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


def check_vector(vector: Vector) -> None:
    """Asserts the preconditions of ``encode``."""
    if isinstance(vector, LazyVector):
        return
    assert vector.dtype == torch.float32, vector.dtype
    assert vector.dim() == 1, vector.shape
    assert vector.is_contiguous(), "a vector to encode is contiguous"
    assert vector.device.type == "cpu", vector.device


def check_size(codec: Codec, payload: Payload, num_elements: int) -> None:
    """Refuses a payload whose size the codec cannot have made.

    Raises:
        DilocoError: ``CODEC_MISMATCH``.
    """
    low, high = codec.payload_bounds(num_elements)
    if not low <= len(payload) <= high:
        expected = f"{low}" if low == high else f"{low} to {high}"
        raise DilocoError(
            Reason.CODEC_MISMATCH,
            f"payload of {len(payload)} bytes does not fit codec {codec.name}: "
            f"{num_elements} elements take {expected} bytes; check that both ends use one codec",
            codec=codec.name,
            num_bytes=len(payload),
            num_elements=num_elements,
        )


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """The memory of a contiguous vector as bytes, without a copy."""
    # Vectors of no or one element may carry any stride, which view() would refuse.
    return tensor.detach().as_strided(tensor.shape, (1,)).view(torch.uint8).numpy().data


def tensor_from(payload: Payload, num_elements: int, dtype: torch.dtype) -> torch.Tensor:
    """Copies a payload of exactly the right size into a tensor: torch has no read-only ones."""
    if not num_elements:
        return torch.empty(0, dtype=dtype)
    return torch.frombuffer(bytearray(payload), dtype=dtype, count=num_elements)


if sys.byteorder != "little":
    raise DilocoError(
        Reason.UNIMPLEMENTED,
        "payloads and digests are little-endian and this machine is not; use another machine",
    )
