"""Fragment versions and learner incarnations."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Final, NamedTuple

DIGEST_BYTES: Final = 32


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    """SHA-256 of ``data`` (contiguous): digest of payloads, and of published copies as fp32."""
    return hashlib.sha256(data).digest()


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
        digest: SHA-256 of the published copy (little-endian fp32). Two copies with the same digest
            are the same version, whatever their numbers; a number alone proves nothing.
    """

    term: int
    global_step: int
    digest: bytes

    def __str__(self) -> str:
        return f"{self.term}/{self.global_step}#{self.digest[:4].hex()}"
