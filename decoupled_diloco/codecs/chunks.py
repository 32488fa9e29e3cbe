"""Splits payloads into chunks for sending, and reassembles them in wire format."""

import bisect
import hashlib
from collections.abc import Iterator
from typing import Final, Protocol

import numpy as np
import xxhash

from decoupled_diloco import kernels, memory
from decoupled_diloco.codecs.base import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import types_pb2

CHUNK_BYTES: Final = 1024 * 1024
"""Bytes per chunk, unless the receiver has said that it accepts more."""

MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024 - 64 * 1024
"""Bytes per chunk on a fast link, where every message costs time. It fits gRPC's limit of 4 MiB."""

_XXH3_BYTES: Final = 16
_BYTES_PER_GAP: Final = 64 * 1024
"""A payload may have one gap per this many bytes, which bounds the memory that tracks them."""


def payload_digest(payload: Payload) -> bytes:
    """Returns a payload's XXH3-128.

    It detects accidental corruption only. An attacker who can forge a payload can also forge its
    header, so a cryptographic hash would cost time and add no protection.
    """
    return xxhash.xxh3_128_digest(payload)


def agreed_chunk_bytes(offered: int) -> int:
    """Returns the chunk size for a peer's offer, which is 0 if it makes none."""
    return min(max(offered, CHUNK_BYTES), MAX_CHUNK_BYTES)


def iter_chunks(
    payload: Payload, offset: int = 0, chunk_bytes: int = CHUNK_BYTES
) -> Iterator[memoryview]:
    """Yields the payload from byte ``offset`` on in views of at most ``chunk_bytes``, in order.

    Raises:
        DilocoError: ``OFFSET_MISMATCH`` at once where ``offset`` is outside the payload.
    """
    if not 0 <= offset <= len(payload):
        raise DilocoError(
            Reason.OFFSET_MISMATCH,
            f"cannot resume at byte {offset} of a payload of {len(payload)} bytes; start at 0",
            offset=offset,
            expected=0,
        )
    view = memoryview(payload)
    return (view[at : at + chunk_bytes] for at in range(offset, len(view), chunk_bytes))


class _HasChunk(Protocol):
    @property
    def chunk(self) -> types_pb2.Chunk: ...


def chunk_message[Message: _HasChunk](kind: type[Message], offset: int, data: Payload) -> Message:
    """A message of one chunk, filled in place: a constructor would copy a ``Chunk`` again."""
    message = kind()
    message.chunk.offset_bytes = offset
    message.chunk.data = bytes(data)
    return message


def chunk_messages[Message: _HasChunk](kind: type[Message], payload: Payload) -> Iterator[Message]:
    """The messages that carry a whole payload, in order."""
    for number, data in enumerate(iter_chunks(payload)):
        yield chunk_message(kind, number * CHUNK_BYTES, data)


class Stager:
    """Collects one payload in wire format, in one buffer; nothing is decoded before it is whole.

    A sender that was cut off resumes at ``num_bytes``. Not for several threads at a time.

    Args:
        expected_bytes: size that the header claims.
        digest: the `payload_digest` that the header claims, or the longer SHA-256 of model buffers.
        max_bytes: the most that may be claimed (the codec's upper bound); checked before the buffer
            is allocated.
        adopts: whether a read-only chunk that holds the whole payload is kept instead of copied.
            The payload may then have any alignment.

    Raises:
        DilocoError: ``OVERSIZED`` where more is claimed, ``MALFORMED`` for a negative size.
    """

    def __init__(
        self, expected_bytes: int, digest: bytes, max_bytes: int, *, adopts: bool = False
    ) -> None:
        if expected_bytes < 0:
            raise DilocoError(
                Reason.MALFORMED, f"a header claims a payload of {expected_bytes} bytes"
            )
        if expected_bytes > max_bytes:
            raise _oversized(expected_bytes, max_bytes)
        self._expected_bytes = expected_bytes
        self._adopts = adopts
        self._buffer = memoryview(b"")
        self._digest = digest
        self._hash = xxhash.xxh3_128() if len(digest) == _XXH3_BYTES else hashlib.sha256()
        self.num_bytes = 0
        """Bytes received before the first gap: the offset at which a sender resumes."""
        self._ahead: list[tuple[int, int]] = []
        """The sorted, disjoint ranges (start, end) that were received beyond a gap."""

    @property
    def num_received(self) -> int:
        """Distinct bytes received so far, including those beyond a gap."""
        return self.num_bytes + sum(end - start for start, end in self._ahead)

    @property
    def is_whole(self) -> bool:
        """Whether every byte has been received."""
        return self.num_bytes == self._expected_bytes

    def add(self, offset: int, data: Payload) -> None:
        """Adds the next chunk.

        A refused chunk changes nothing: the right one may follow.

        Raises:
            DilocoError: ``OFFSET_MISMATCH`` where ``offset`` is not ``num_bytes`` (which the detail
                ``expected`` carries), ``OVERSIZED`` where the chunk ends past the claimed size.
        """
        if offset != self.num_bytes:
            raise DilocoError(
                Reason.OFFSET_MISMATCH,
                f"chunk at byte {offset}, but {self.num_bytes} bytes are here; "
                f"resume at byte {self.num_bytes}",
                offset=offset,
                expected=self.num_bytes,
            )
        self.insert(offset, data)

    def insert(self, offset: int, data: Payload) -> None:
        """Adds a chunk in any order. It may repeat bytes, but cannot change hashed ones.

        Raises:
            DilocoError: ``OVERSIZED`` as `add`; ``MALFORMED`` if it leaves too many gaps.
        """
        start = max(offset, self.num_bytes)
        end = offset + len(data)
        ahead = self._ahead
        if end > self._expected_bytes:
            raise _oversized(end, self._expected_bytes)
        if start >= end:
            return
        first = bisect.bisect_left(ahead, start, key=lambda x: x[1])
        last = bisect.bisect_right(ahead, end, key=lambda x: x[0])
        opens_gap = first == last and start > self.num_bytes
        if opens_gap and len(ahead) > self._expected_bytes // _BYTES_PER_GAP:
            raise DilocoError(
                Reason.MALFORMED, "the chunks of a payload leave too many gaps; send larger ones"
            )
        fresh = memoryview(data)[start - offset :]
        self._write(start, fresh)
        if first < last:
            start = min(start, ahead[first][0])
            end = max(end, ahead[last - 1][1])
        if start > self.num_bytes:
            ahead[first:last] = [(start, end)]
        else:
            del ahead[:last]
            # The chunk is still in the processor's cache, and its copy is not.
            self._hash.update(fresh if len(fresh) == end - start else self._buffer[start:end])
            self.num_bytes = end

    def _write(self, start: int, data: memoryview) -> None:
        if self._adopts and data.readonly and len(data) == self._expected_bytes:
            self._buffer = data
            return
        if not self._buffer:
            # The buffer is not zeroed, because it is read only after every byte has been written.
            self._buffer = memory.empty(self._expected_bytes, np.uint8).data
        kernels.copy(data, self._buffer[start : start + len(data)])

    def finish(self) -> memoryview:
        """Returns the whole payload, read-only, once it is complete and matches its digest.

        Raises:
            DilocoError: ``TRUNCATED`` (more chunks may still follow) or ``CORRUPT``.
        """
        if self.num_bytes < self._expected_bytes:
            raise DilocoError(
                Reason.TRUNCATED,
                f"payload ends at byte {self.num_bytes} of {self._expected_bytes}; resume there",
                num_bytes=self.num_bytes,
                expected=self._expected_bytes,
            )
        if self._hash.digest() != self._digest:
            raise DilocoError(
                Reason.CORRUPT,
                f"payload of {self._expected_bytes} bytes does not match its digest; send it again",
                num_bytes=self._expected_bytes,
            )
        return self._buffer.toreadonly()


def _oversized(num_bytes: int, limit: int) -> DilocoError:
    return DilocoError(
        Reason.OVERSIZED,
        f"payload of at least {num_bytes} bytes, but at most {limit} are expected; "
        "check that both ends use one layout and one codec",
        num_bytes=num_bytes,
        limit=limit,
    )
