"""The file that holds the position of each data shard, in a store and in its snapshots."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, Self

import msgspec

from decoupled_diloco.storage.records import require_keys
from decoupled_diloco.storage.store_format import STORE_FORMAT, seal, unseal
from synchronizer_server.core.strict_json import Count, convert, form_of


class ShardPosition(NamedTuple):
    """The fields of a ``LoaderRecord``. Learners define the form of its bytes."""

    local_step: int
    starts: bytes
    places: bytes
    restored_places: bytes = b""


class _Row(NamedTuple):
    """A shard and its position, as a JSON list with Base64. An empty last field is left out."""

    shard: Count
    local_step: Count
    starts: bytes
    places: bytes
    restored_places: bytes = b""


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
        full = (_Row(shard, *position) for shard, position in sorted(self.shards.items()))
        rows = [row if row.restored_places else row[:-1] for row in full]
        return seal(
            {"format": STORE_FORMAT, "term": self.term, "shards": msgspec.to_builtins(rows)}
        )

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Validates the bytes of the file.

        Raises:
            DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
        """
        content = require_keys(unseal(data), {"term", "shards"})
        rows = convert(content["shards"], list[_Row], "shards")
        shards = {row.shard: ShardPosition(*row[1:]) for row in rows}
        return cls(form_of(int).read(content["term"], "term"), shards)
