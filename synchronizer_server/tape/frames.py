"""The tape file format: a preamble, then frames with chained checksums.

A frame consists of the payload length, the CRC-32 of all payloads in the file so far, the CRC-32 of
these eight bytes, and the payload, a `TapeFrame`. The header has its own checksum so that a damaged
length is never mistaken for a write torn by a crash.
"""

import os
import struct
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

from google.protobuf.message import DecodeError

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.tape_pb2 import TapeFrame, TapeRecord

FORMAT: Final = 1
"""Increase this only for a change that older readers would misread."""

SUFFIX: Final = ".tape"

_MAGIC: Final = b"DLCTAPE\n"
_WORD: Final = struct.Struct("<I")
_HEAD: Final = struct.Struct("<II")
_HEAD_BYTES: Final = _HEAD.size + _WORD.size


def _sealed(data: bytes) -> bytes:
    return data + _WORD.pack(zlib.crc32(data))


def _is_sealed(data: bytes) -> bool:
    return _sealed(data[: -_WORD.size]) == data


PREAMBLE: Final = _sealed(_MAGIC + _WORD.pack(FORMAT))


class Framer:
    """Frames the payloads of one file, in order."""

    def __init__(self) -> None:
        self._chain = 0

    def frame(self, payload: bytes) -> bytes:
        """The bytes to append for a serialized `TapeFrame`."""
        self._chain = zlib.crc32(payload, self._chain)
        return _sealed(_HEAD.pack(len(payload), self._chain)) + payload


def read_file(path: Path, on_torn: Callable[[int], None]) -> Iterator[TapeRecord]:
    """Yields the records of a file, which may still grow.

    Args:
        path: the file.
        on_torn: called with the byte offset of an incomplete last frame, which is skipped.

    Raises:
        DilocoError: TAPE_CORRUPT with the location, TAPE_TOO_NEW, STORAGE_FAILED.
    """
    try:
        with path.open("rb") as file:
            preamble = file.read(len(PREAMBLE))
            if preamble == PREAMBLE:
                yield from _records(path, file, on_torn)
            elif PREAMBLE.startswith(preamble) or _is_blank(preamble, file):
                on_torn(0)
            elif preamble.startswith(_MAGIC) and _is_sealed(preamble):
                raise DilocoError(
                    Reason.TAPE_TOO_NEW,
                    f"{path} has a newer format than {FORMAT}; read it with the version that "
                    "wrote it",
                )
            else:
                raise DilocoError(
                    Reason.TAPE_CORRUPT,
                    f"{path} does not begin like a tape; give a run directory, a store or a "
                    f"{SUFFIX} file; if it is one, take another copy",
                    path=path,
                    offset=0,
                )
    except OSError as error:
        raise DilocoError(
            Reason.STORAGE_FAILED, f"{path} cannot be read: {error.strerror}; check the path"
        ) from error


def _records(path: Path, file: BinaryIO, on_torn: Callable[[int], None]) -> Iterator[TapeRecord]:
    size = os.fstat(file.fileno()).st_size
    chain = 0
    location = "before its first round"
    while (offset := file.tell()) < size:
        head = file.read(_HEAD_BYTES)
        if len(head) < _HEAD_BYTES or _is_blank(head, file):
            on_torn(offset)
            return
        if not _is_sealed(head):
            raise _corrupt(path, offset, f"the head of a frame {location} fails its checksum")
        length, expected = _HEAD.unpack_from(head)
        if offset + _HEAD_BYTES + length > size:
            on_torn(offset)
            return
        payload = file.read(length)
        chain = zlib.crc32(payload, chain)
        if chain != expected:
            raise _corrupt(path, offset, f"a frame {location} fails its checksum")
        try:
            records = TapeFrame.FromString(payload).records
        except DecodeError:
            raise _corrupt(path, offset, f"a frame {location} holds no records") from None
        for record in records:
            if record.HasField("round"):
                location = f"after round {record.round.global_step}"
            yield record


def _is_blank(begun: bytes, file: BinaryIO) -> bool:
    """Whether only zeros remain, as when a power cut kept the file size but not the data."""
    return not any(begun) and not any(any(x) for x in iter(lambda: file.read(1 << 16), b""))


def _corrupt(path: Path, offset: int, why: str) -> DilocoError:
    return DilocoError(
        Reason.TAPE_CORRUPT,
        f"{path} is damaged from byte {offset} on: {why}; take another copy, or keep the part "
        f"before it with `truncate -s {offset}` on a copy",
        path=path,
        offset=offset,
    )
