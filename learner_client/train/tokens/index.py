"""The shards of token ids, and the index of a corpus whose tokens stay in them.

``shards.json`` lists the shards, and ``digests.bin`` holds the digests of all their blocks. The
corpus hash covers a digest of each shard's digests, so a block is verified without reading others.
"""

import bisect
import dataclasses
import hashlib
import itertools
import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import xxhash

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources.streams import DataFile, IncompleteFileError
from learner_client.train.sources.token_shards import BLOCK_TOKENS, Ids

INDEX_FILE: Final = "shards.json"
DIGESTS_FILE: Final = "digests.bin"
_OWN_SHARDS: Final = "shards"

DIGEST_BYTES: Final = 8
DTYPES: Final[dict[str, np.dtype[Any]]] = {
    "uint8": np.dtype("<u1"),
    "uint16": np.dtype("<u2"),
    "uint32": np.dtype("<u4"),
}


def dtype_for(vocab_size: int) -> str:
    """Returns the smallest of `DTYPES` that holds ``vocab_size`` ids."""
    return "uint8" if vocab_size <= 1 << 8 else "uint16" if vocab_size <= 1 << 16 else "uint32"


def digest_of(block: Ids) -> bytes:
    """Returns the XXH3-64 of a block as it is stored."""
    return xxhash.xxh3_64_digest(block.view(np.uint8).data)


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenShard:
    """Token ids in one file.

    Attributes:
        location: a URL, an absolute path, or a path within the corpus folder.
        dtype: the stored type in NumPy's notation, such as ``<u2``.
        offset: bytes before the first id.
        num_tokens: all its ids.
        digest: SHA-256 of the digests of its blocks.
        source: the number of its source in a mixture.
        num_held_out: ids at its end that are never trained on.
    """

    location: str
    dtype: str
    offset: int
    num_tokens: int
    digest: str
    source: int = 0
    num_held_out: int = 0

    @property
    def num_trained(self) -> int:
        """The ids to train on."""
        return self.num_tokens - self.num_held_out

    @property
    def num_blocks(self) -> int:
        """Blocks of `BLOCK_TOKENS` ids; the last may be shorter."""
        return -(-self.num_tokens // BLOCK_TOKENS)

    @property
    def is_in_folder(self) -> bool:
        """Whether the file belongs to the corpus folder."""
        return "://" not in self.location and not self.location.startswith("/")

    def read(self, folder: Path, start: int, stop: int) -> Ids:
        """Returns a range of ids without verifying them. Raises like `DataFile.open`."""
        file = DataFile.at(str(folder / self.location) if self.is_in_folder else self.location)
        width = np.dtype(self.dtype).itemsize
        content = file.read_range(self.offset + start * width, (stop - start) * width)
        if len(content) != (stop - start) * width:
            raise IncompleteFileError(file.name, f"it had {self.num_tokens} tokens", "restore it")
        return np.frombuffer(content, self.dtype)


class Concatenation:
    """Numbers the training tokens of several shards consecutively."""

    def __init__(self, shards: Sequence[TokenShard]) -> None:
        self._starts = [0, *itertools.accumulate(x.num_trained for x in shards)]

    def __len__(self) -> int:
        return self._starts[-1]

    def pieces(self, token_range: range) -> Iterator[tuple[int, int, int]]:
        """Yields the number of a shard and the bounds within it, for each block of a range."""
        at = token_range.start
        while at < token_range.stop:
            shard = bisect.bisect_right(self._starts, at) - 1
            start = at - self._starts[shard]
            end = min(token_range.stop, self._starts[shard + 1])
            length = min(end - at, BLOCK_TOKENS - start % BLOCK_TOKENS)
            yield shard, start, start + length
            at += length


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
        """Reads ``shards.json``. Raises OSError, or its parsers' errors if it is malformed."""
        values = json.loads((folder / INDEX_FILE).read_bytes())
        shards = msgspec.convert(values["shards"], list[TokenShard])
        # The hash vouches for all other fields, and for the shares as they were written.
        if not all(0 <= shard.offset < 1 << 32 for shard in shards):
            raise ValueError("an offset is invalid")
        return cls(folder, shards, values["shares"])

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
