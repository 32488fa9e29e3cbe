"""The index of a corpus whose tokens stay in shards.

``shards.json`` lists the shards, and ``digests.bin`` holds the digests of all their blocks. The
corpus hash covers a digest of each shard's digests, so a block is verified without reading others.
"""

import dataclasses
import hashlib
import itertools
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources.streams import DataFile
from learner_client.train.sources.token_shards import BLOCK_TOKENS, Ids
from learner_client.train.tokens.shards import DIGEST_BYTES, TokenShard, digest_of

INDEX_FILE: Final = "shards.json"
DIGESTS_FILE: Final = "digests.bin"
_OWN_SHARDS: Final = "shards"


class ShardIndex:
    """The shards of a corpus. It is thread-safe.

    Attributes:
        shards: ordered by source.
        shares: the fraction of the samples that each source gives.
    """

    def __init__(self, folder: Path, shards: Sequence[TokenShard], shares: Sequence[float]) -> None:
        self.folder = folder
        self.shards = shards
        self.shares = shares
        self._first_blocks = [0, *itertools.accumulate(x.num_blocks for x in shards)]
        self._verified: set[int] = set()

    @classmethod
    def load(cls, folder: Path) -> ShardIndex:
        """Reads ``shards.json``. Raises OSError, or ValueError if it is malformed."""
        try:
            values = json.loads((folder / INDEX_FILE).read_bytes())
            shards = msgspec.convert(values["shards"], list[TokenShard])
            # The hash vouches for all other fields, and for the shares as they were written.
            if not all(0 <= shard.offset < 1 << 32 for shard in shards):
                raise ValueError("an offset is invalid")
            return cls(folder, shards, values["shares"])
        except (TypeError, KeyError, RecursionError, msgspec.ValidationError) as error:
            raise ValueError(repr(error)) from error

    def save(self) -> None:
        """Writes ``shards.json``, with a line for each shard."""
        lines = ",\n".join(json.dumps(dataclasses.asdict(x)) for x in self.shards)
        text = f'{{"shares": {json.dumps(self.shares)}, "shards": [\n{lines}\n]}}\n'
        (self.folder / INDEX_FILE).write_text(text, encoding="utf-8")

    def identity(self) -> bytes:
        """Returns all that determines the samples. It omits the locations, so shards may move."""
        shards = [(x.dtype, x.num_tokens, x.num_held_out, x.source, x.digest) for x in self.shards]
        return json.dumps([self.shares, shards]).encode()

    def read_block(self, number: int, block: int) -> Ids:
        """Reads and verifies a block of the shard with this number.

        Raises:
            UsageError: DATA_MISMATCH if the shard has changed; and as `TokenShard.read`.
        """
        shard = self.shards[number]
        start = block * BLOCK_TOKENS
        if number not in self._verified:
            digests = self._digests(number, 0, shard.num_blocks)
            if hashlib.sha256(digests).hexdigest() != shard.digest:
                raise _changed(str(self.folder / DIGESTS_FILE))
            self._verified.add(number)
        ids = shard.read(self.folder, start, min(start + BLOCK_TOKENS, shard.num_tokens))
        if digest_of(ids) != self._digests(number, block, 1):
            raise _changed(f"block {block} of {shard.location}")
        return ids

    def _digests(self, shard: int, block: int, count: int) -> bytes:
        start = (self._first_blocks[shard] + block) * DIGEST_BYTES
        return DataFile.at(str(self.folder / DIGESTS_FILE)).read_range(start, count * DIGEST_BYTES)


def gather(shards: Sequence[TokenShard], parts: Path, folder: Path) -> list[TokenShard]:
    """Brings the shards that were written to ``parts`` into a corpus folder."""
    result = list(shards)
    for number, shard in enumerate(shards):
        if shard.is_in_folder:
            name = f"{_OWN_SHARDS}/{number:06}.npy"
            (folder / _OWN_SHARDS).mkdir(exist_ok=True)
            try:  # A link leaves the part for another attempt.
                os.link(parts / shard.location, folder / name)
            except OSError:
                os.rename(parts / shard.location, folder / name)
            result[number] = dataclasses.replace(shard, location=name)
    return result


def _changed(what: str) -> UsageError:
    return UsageError(
        Reason.DATA_MISMATCH,
        f"{what} has changed since the corpus was prepared; restore the file, or begin a new run",
    )
