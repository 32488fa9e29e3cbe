"""Assembles, validates and applies the updates that arrive from the synchronizer.

An update is either a fragment's whole published copy, or a *delta* to an earlier copy, its *base*.
A delta is decoded to fp32 and added to its base in one separate addition, so that every learner
gets the same bits. Both the base and the result are always checked by digest.

A fragment's digest combines the digests of its slabs, so each range can be applied and hashed
independently.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
import torch

from decoupled_diloco import memory
from decoupled_diloco.codecs import MAX_CHUNK_BYTES, Stager, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.kernels import Coded, Floats, Sum, bytes_of
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.range_updates import RangeUpdate
from decoupled_diloco.rpc.wire import malformed, version_from
from decoupled_diloco.v1 import synchronizer_pb2, types_pb2
from decoupled_diloco.values.versions import DigestKind, Version, copy_digest, digest_of_slabs
from learner_client.model.tensors import floats_of

LOSSLESS: Final = ("fp32", "fp32+zstd")
"""Codecs allowed for a whole published copy."""

FRAGMENT_BROKEN: Final = frozenset({Reason.DIGEST_MISMATCH, Reason.BASE_MISMATCH})
"""Errors after which the held fragment is unusable and must be fetched whole."""


class RangeChange(NamedTuple):
    """The new values of a fragment's elements from ``start`` to ``stop``, or the deltas to add."""

    start: int
    stop: int
    is_full: bool
    vectors: Sequence[Coded]


@dataclass(frozen=True, slots=True, kw_only=True)
class StagedUpdate:
    """An update that is complete in wire format; the payload matches its digest.

    Attributes:
        fragment: its index.
        base: version that a delta builds on; None for a whole published copy.
        result: version that results.
        codec: name of the codec.
        num_elements: elements of the fragment.
        payload: the bytes.
    """

    fragment: int
    base: Version | None
    result: Version
    codec: str
    num_elements: int
    payload: memoryview

    def decode(self, held: tuple[Version, object] | None) -> RangeChange:
        """Decodes the payload. ``held`` is the version and the copy that the learner has now.

        Raises:
            DilocoError: ``BASE_MISMATCH`` if a delta's base is not ``held``, or a decoding error.
        """
        vector = get_codec(self.codec).view(self.payload, self.num_elements)
        version, _ = held or (None, None)
        if self.base is not None and (version is None or version.digest != self.base.digest):
            here = "nothing" if version is None else str(version)
            raise DilocoError(
                Reason.BASE_MISMATCH,
                f"an update of fragment {self.fragment} builds on version {self.base}, but "
                f"{here} is held; requesting the whole fragment",
                fragment=self.fragment,
            )
        return RangeChange(
            start=0, stop=self.num_elements, is_full=self.base is None, vectors=[vector]
        )


class UpdateStager:
    """Assembles updates from a stream of headers and chunks, one at a time.

    Args:
        layout: the fragments and their sizes, which bound the memory that a header can claim.

    Attributes:
        largest_bytes: size of the largest update to expect, which is a whole fragment in fp32.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.largest_bytes = 4 * max(fragment.num_elements for fragment in layout.fragments)
        self._header = synchronizer_pb2.UpdateHeader()
        self._stager: Stager | None = None

    def begin(self, header: synchronizer_pb2.UpdateHeader) -> None:
        """Starts an update.

        Raises:
            DilocoError: the header is invalid. The message names the fragment.
        """
        if self._stager is not None:
            raise DilocoError(
                Reason.TRUNCATED, "an update started before the previous one was complete"
            )
        fragment = header.fragment
        # The protocol allows for groups of fragments, but a run has only group 0.
        if header.group != 0 or fragment >= self._layout.num_fragments:
            raise DilocoError(
                Reason.UNKNOWN_FRAGMENT,
                f"an update of fragment {fragment} in group {header.group}; there are "
                f"{self._layout.num_fragments} fragments in group 0",
            )
        _check_encoding(header, self._layout.fragments[fragment].num_elements)
        codec = get_codec(header.encoding.codec)
        _, max_bytes = codec.payload_bounds(header.encoding.num_elements)
        # With ``adopts``, a payload that arrives as one chunk is not copied.
        self._stager = Stager(
            header.encoding.payload_bytes, header.encoding.digest, max_bytes, adopts=True
        )
        self._header = header

    def add_chunk(self, chunk: types_pb2.Chunk) -> StagedUpdate | None:
        """Adds a chunk; returns the update once it is complete.

        Raises:
            DilocoError: the chunk is out of order, or the payload does not match its digest.
        """
        if self._stager is None:
            raise malformed("a chunk came before the header of its update")
        data = chunk.data  # every access copies
        if not 0 < len(data) <= MAX_CHUNK_BYTES:
            raise malformed(f"a chunk of {len(data)} bytes; 1 to {MAX_CHUNK_BYTES} are allowed")
        header = self._header
        if crosses_half(self._stager.num_bytes, len(data), header.encoding.payload_bytes):
            reach(FaultPoint.MID_WATCH)  # Tests may inject a fault here.
        self._stager.add(chunk.offset_bytes, data)
        if self._stager.num_bytes < header.encoding.payload_bytes:
            return None
        payload = self._stager.finish()
        self._stager = None
        is_delta = header.kind == synchronizer_pb2.UPDATE_KIND_DELTA
        return StagedUpdate(
            fragment=header.fragment,
            base=version_from(header.base) if is_delta else None,
            result=version_from(header.result),
            codec=header.encoding.codec,
            num_elements=header.encoding.num_elements,
            payload=payload,
        )


def apply_verified(
    fragment: int,
    result: Version,
    changes: Sequence[RangeChange],
    held: torch.Tensor | None,
    *,
    is_private: bool = False,
) -> torch.Tensor:
    """Returns a fragment's published copy after the changes to all its ranges, fp32 on the CPU.

    ``held`` is the present copy, which is never modified. With ``is_private``, no script may get
    the result; see `decoupled_diloco.memory`.

    Raises:
        DilocoError: ``DIGEST_MISMATCH`` if the result differs from the synchronizer's.
    """
    vector, slab_digests = apply_changes(changes, held, is_private=is_private)
    kind = DigestKind.of(result.digest)
    is_xxh3 = kind is DigestKind.XXH3
    # A store of release 0.1.0 has SHA-256 digests, until each fragment has been merged again.
    digest = digest_of_slabs([slab_digests]) if is_xxh3 else copy_digest(bytes_of(vector), kind)
    check_digest(fragment, digest, result)
    return torch.from_numpy(vector)


def decode_range(update: RangeUpdate) -> RangeChange:
    """Verifies and decodes a range that was fetched. Raises DilocoError."""
    return RangeChange(update.part.start, update.part.stop, update.is_full, update.vectors())


def apply_changes(
    changes: Sequence[RangeChange], held: torch.Tensor | None, *, is_private: bool = False
) -> tuple[Floats, bytes]:
    """Returns the new values of consecutive ranges, and the digests of their slabs.

    ``held`` has the current values of those elements, fp32 on the CPU. It is never modified.

    Raises:
        DilocoError: ``MALFORMED`` for a delta without ``held``.
    """
    first, end = (changes[0].start, changes[-1].stop) if changes else (0, 0)
    vector = memory.empty(end - first, np.float32, is_private=is_private)
    slab_digests = []
    for start, stop, is_full, terms in changes:
        part = slice(start - first, stop - first)
        if is_full:
            total = Sum(*terms)
        elif held is not None:
            total = Sum(floats_of(held)[part], *terms)
        else:
            raise malformed("a delta came without a base")
        # A `Sum` is lazy. This computes it, and hashes the result.
        slab_digests.append(total.write_to(vector[part]))
    return vector, b"".join(slab_digests)


def check_digest(fragment: int, digest: bytes, result: Version) -> None:
    """Raises ``DIGEST_MISMATCH`` unless an update has led to the announced result."""
    if digest != result.digest:
        raise DilocoError(
            Reason.DIGEST_MISMATCH,
            f"fragment {fragment} has checksum {digest[:4].hex()} after the update to "
            f"version {result}; rejecting it and requesting the whole fragment",
            fragment=fragment,
        )


def _check_encoding(header: synchronizer_pb2.UpdateHeader, num_elements: int) -> None:
    encoding = header.encoding
    if encoding.num_elements != num_elements:
        raise malformed(
            f"an update of fragment {header.fragment} has {encoding.num_elements} elements; the "
            f"fragment has {num_elements}"
        )
    version_from(header.result)  # Raises for an invalid version.
    if header.kind == synchronizer_pb2.UPDATE_KIND_DELTA:
        version_from(header.base)
    elif header.kind != synchronizer_pb2.UPDATE_KIND_FULL:
        raise malformed(f"an update of fragment {header.fragment} has an unknown kind")
    elif encoding.codec not in LOSSLESS:
        raise DilocoError(
            Reason.CODEC_MISMATCH,
            f"the whole fragment {header.fragment} comes in codec {encoding.codec!r}; only "
            f"{' and '.join(LOSSLESS)} are lossless",
        )
