"""A run of token ids in a file, and the digests that verify it."""

import bisect
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import xxhash

from learner_client.train.sources.streams import DataFile, IncompleteFileError
from learner_client.train.sources.token_shards import BLOCK_TOKENS, Ids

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
