"""A learner's places in all named sources, as one value that is cheap to pass on and to store.

One step may move a thousand places. The leader therefore keeps them packed, and looks one up only
when it needs that source.
"""

import base64
import functools
import struct
from dataclasses import dataclass
from typing import Final

import zstandard

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.data_sources import MAX_SOURCES, LeasePlaces

_NUMBER: Final = struct.Struct("<Q")
_MAX_UNPACKED_BYTES: Final = MAX_SOURCES * 128
_KEPT_UNPACKED: Final = 128


@dataclass(frozen=True, slots=True)
class PackedPlaces:
    """`LeasePlaces` in the form of ``InnerStep.data_places``. Use `read` for untrusted bytes."""

    packed: bytes

    @classmethod
    def pack(cls, places: LeasePlaces) -> PackedPlaces:
        """Packs the places of at least one source."""
        lease_ids, positions = zip(*places.values(), strict=True)
        numbers = struct.pack(f"<{2 * len(places)}Q", *lease_ids, *positions)
        return cls(zstandard.compress(" ".join(places).encode() + b"\n" + numbers, 1))

    @classmethod
    def read(cls, packed: bytes) -> PackedPlaces:
        """Checks packed places. Raises ``ValueError`` if they are invalid."""
        _unpack(packed)
        return cls(packed)

    def find(self, name: str) -> tuple[int, int] | None:
        """Returns the place in a source, or None without one."""
        offsets, numbers = _unpack(self.packed)
        if (offset := offsets.get(name)) is None:
            return None
        [lease_id] = _NUMBER.unpack_from(numbers, offset)
        [position] = _NUMBER.unpack_from(numbers, len(numbers) // 2 + offset)
        return lease_id, position

    def write_json(self) -> str:
        """Returns the bytes in Base64."""
        return base64.b64encode(self.packed).decode()

    @classmethod
    def read_json(cls, value: str, where: str) -> PackedPlaces:
        """Reads what `write_json` returned. Raises ``STORE_CORRUPT``, naming ``where``."""
        try:
            return cls.read(base64.b64decode(value, validate=True))
        except (ValueError, TypeError) as error:
            raise DilocoError(Reason.STORE_CORRUPT, f"{where}: {error}", field=where) from error


@functools.lru_cache(_KEPT_UNPACKED)
def _unpack(packed: bytes) -> tuple[dict[str, int], bytes]:
    """Returns the offset of each source's lease id, and the bytes of all numbers."""
    try:
        if not 0 < zstandard.frame_content_size(packed) <= _MAX_UNPACKED_BYTES:
            raise ValueError("the data places do not state their size, or are too large")
        plain = zstandard.ZstdDecompressor().decompress(packed, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(f"the data places cannot be unpacked ({error})") from error
    names, _, numbers = plain.partition(b"\n")
    offsets = _find_offsets(names)
    if len(numbers) != 2 * _NUMBER.size * len(offsets):
        raise ValueError("the data places lack one lease and one position for each source")
    return offsets, numbers


@functools.lru_cache(_KEPT_UNPACKED)
def _find_offsets(text: bytes) -> dict[str, int]:
    names = text.decode("ascii").split(" ")
    if not len(set(names)) == len(names) <= MAX_SOURCES:
        raise ValueError(f"the data places name a source twice, or more than {MAX_SOURCES}")
    return {name: index * _NUMBER.size for index, name in enumerate(names) if name}
