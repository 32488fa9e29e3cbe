"""The file that holds the position of each data shard, in a store and in its snapshots."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, Self

from decoupled_diloco.storage.records import corrupt, require_keys
from decoupled_diloco.storage.store_format import STORE_FORMAT, seal, unseal


class ShardPosition(NamedTuple):
    """The fields of a ``LoaderRecord``. Learners define the form of its bytes."""

    local_step: int
    starts: bytes
    places: bytes
    restored_places: bytes = b""

    def to_row(self) -> list[int | str]:
        """Returns JSON values. Empty `restored_places` are left out; see `compat.stores`."""
        parts = self[1:] if self.restored_places else (self.starts, self.places)
        return [self.local_step, *(base64.b64encode(x).decode() for x in parts)]


@dataclass(frozen=True, slots=True)
class Positions:
    """The positions of a run at one moment.

    Attributes:
        term: the term in which they were written. A restore in a later term makes them void.
        shards: the position by data shard.
    """

    term: int
    shards: Mapping[int, ShardPosition]

    def encode(self) -> bytes:
        """Returns the bytes of the file."""
        rows = [[shard, *position.to_row()] for shard, position in sorted(self.shards.items())]
        return seal({"format": STORE_FORMAT, "term": self.term, "shards": rows})

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Validates the bytes of the file.

        Raises:
            DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
        """
        content = require_keys(unseal(data), {"term", "shards"})
        try:
            shards = {
                _count(shard): ShardPosition(_count(local_step), *map(base64.b64decode, parts))
                for shard, local_step, *parts in content["shards"]
            }
            return cls(_count(content["term"]), shards)
        except (ValueError, TypeError) as error:
            raise corrupt(f"its data positions are malformed ({error})") from error


def _count(value: object) -> int:
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise ValueError("a number is out of range")
    return value
