"""Fragment versions with their digests, and learner incarnations."""

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

import xxhash

DIGEST_BYTES: Final = 32

SLAB: Final = 1 << 18
"""Elements that are computed and hashed at a time. Stored digests and norms depend on it."""

_XXH3_MARK: Final = b"xxh3-128/slabs/1"


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    """Returns the SHA-256 of contiguous bytes."""
    return hashlib.sha256(data).digest()


class DigestKind(Enum):
    """The algorithm behind the digest of a published copy. Every digest shows its own kind."""

    XXH3 = auto()
    """XXH3-128 of the XXH3-128s of all slabs, followed by a fixed mark of 16 bytes."""
    SHA256 = auto()
    """Never computed for a new version. It names a version that was read from store format 1."""

    @staticmethod
    def of(digest: bytes) -> DigestKind:
        """Returns the kind of a digest."""
        return DigestKind.XXH3 if digest.endswith(_XXH3_MARK) else DigestKind.SHA256


def slab_digests(data: memoryview) -> list[bytes]:
    """Returns the digest of each slab of a published copy, given as the bytes of fp32."""
    size = 4 * SLAB
    return [xxhash.xxh3_128_digest(data[at : at + size]) for at in range(0, len(data), size)]


def digest_of_slabs(digests: Iterable[bytes]) -> bytes:
    """Returns the XXH3 digest of a published copy from the digests of its slabs, in order."""
    return xxhash.xxh3_128_digest(b"".join(digests)) + _XXH3_MARK


def copy_digest(data: memoryview, kind: DigestKind = DigestKind.XXH3) -> bytes:
    """Returns the digest of a published copy, given as the bytes of little-endian fp32."""
    if kind is DigestKind.SHA256:
        return digest_of(data)
    return digest_of_slabs(slab_digests(data))


class Incarnation(NamedTuple):
    """One membership of a learner in a run. Join grants it, and any later one fences it.

    Attributes:
        term: term of leadership that granted it.
        number: counts the incarnations of this learner id, from 1, across all terms.
    """

    term: int
    number: int

    def __str__(self) -> str:
        return f"{self.term}.{self.number}"


@dataclass(frozen=True, slots=True)
class Version:
    """A version of one fragment's published copy.

    Attributes:
        term: term of leadership in which it was published.
        global_step: global step t that made it; 0 is the seed.
        digest: `copy_digest` of the published copy. Two copies with the same digest are the same
            version, whatever their numbers; a number alone proves nothing.
    """

    term: int
    global_step: int
    digest: bytes

    @classmethod
    def guess(cls, digest: bytes) -> Version:
        """Returns a version known only by its digest. It has term 0, which no leader uses."""
        return cls(0, 0, digest)

    @property
    def is_guess(self) -> bool:
        """Whether no leader has numbered it."""
        return self.term == 0

    def __str__(self) -> str:
        return f"{self.term}/{self.global_step}#{self.digest[:4].hex()}"
