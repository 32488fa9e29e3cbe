"""Divides tokens into those to train on and those to hold out."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from learner_client.train.sources.token_shards import Ids
from learner_client.train.tokens.shards import DTYPES, Concatenation, TokenShard

MAX_HELD_OUT: Final = 1 << 22
"""Held-out tokens of an indexed corpus, or of a separate split."""

_PIECE_TOKENS: Final = 4096
_MAX_PIECES: Final = 64


def spread(num_all: int, num_held_out: int) -> tuple[list[range], list[range]]:
    """Returns the ranges to train on, and evenly spaced ones to hold out."""
    num_pieces = min(max(num_held_out // _PIECE_TOKENS, 1), _MAX_PIECES)
    train = []
    held_out = []
    for index in range(num_pieces):
        start = num_all * index // num_pieces
        stop = num_all * (index + 1) // num_pieces
        share = num_held_out * (index + 1) // num_pieces - num_held_out * index // num_pieces
        train.append(range(start, stop - share))
        held_out.append(range(stop - share, stop))
    return train, held_out


def hold_out_ends(
    shards: Sequence[TokenShard], fraction: float, shares: Sequence[float]
) -> list[TokenShard]:
    """Holds out the ends of evenly spaced shards, so that the sources have their ``shares``.

    No source gives more than ``fraction`` of its tokens, apart from rounding.
    """
    result = []
    for source, share in enumerate(shares):
        own = [x for x in shards if x.source == source]
        chosen = {len(own) * piece // _MAX_PIECES for piece in range(_MAX_PIECES)}
        wanted = min(sum(x.num_tokens for x in own) * fraction, share * MAX_HELD_OUT)
        rate = min(wanted / sum(own[x].num_tokens for x in chosen), 1.0)
        for number, shard in enumerate(own):
            count = min(max(int(shard.num_tokens * rate), 2), shard.num_tokens)
            result.append(dataclasses.replace(shard, num_held_out=count * (number in chosen)))
    return result


def read_ranges(
    shards: Sequence[TokenShard], folder: Path, ranges: Iterable[range]
) -> Iterator[Ids]:
    """Yields ranges of the concatenated shards, block by block."""
    whole = Concatenation(shards)
    for token_range in ranges:
        for shard, start, stop in whole.pieces(token_range):
            yield shards[shard].read(folder, start, stop)


def write_ids(path: Path, chunks: Iterable[Ids], dtype: str) -> int:
    """Writes bare ids of one of `DTYPES`, and returns their number."""
    with path.open("wb") as file:
        file.writelines(ids.astype(DTYPES[dtype], copy=False).data for ids in chunks)
        return file.tell() // DTYPES[dtype].itemsize
