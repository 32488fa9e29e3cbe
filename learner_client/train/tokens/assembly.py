"""Writes the token files of a corpus folder from its parts, and holds some tokens out."""

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources.token_shards import Ids
from learner_client.train.tokens.index import (
    DIGESTS_FILE,
    DTYPES,
    Concatenation,
    ShardIndex,
    TokenShard,
    gather,
)
from learner_client.train.tokens.parts import Part
from learner_client.train.tokens.plan import Plan

TRAIN_FILE: Final = "train.bin"
HELD_OUT_FILE: Final = "held_out.bin"

_MAX_HELD_OUT: Final = 1 << 22
"""Held-out tokens of an indexed corpus, or of a separate split."""

_PIECE_TOKENS: Final = 4096
_MAX_PIECES: Final = 64


def assemble(
    plan: Plan, parts: Sequence[Part], scratch: Path, folder: Path, *, dtype: str, fraction: float
) -> tuple[int, int]:
    """Returns the numbers of training tokens and of held-out tokens that it wrote.

    Args:
        plan: the plan of the corpus.
        parts: those to train on, followed by those of ``plan.held_out``.
        scratch: the folder of the parts.
        folder: the corpus folder.
        dtype: the type of the ids in ``train.bin`` and ``held_out.bin``.
        fraction: share of the tokens to hold out, unless the plan has files for that.

    Raises:
        UsageError: DATA_EMPTY if a weighted source or the held-out data has no tokens.
    """
    train = parts[: len(parts) - len(plan.held_out)]
    shards = [x.shard for x in train if x.shard.num_tokens]
    held_out: Iterable[Ids]
    if plan.is_indexed:
        shards, shares = _by_source(shards, plan.shares)
        shards = shards if plan.held_out else _hold_out_ends(shards, fraction, shares)
        shards = gather(shards, scratch, folder)
        ShardIndex(folder, shards, shares).save()
        (folder / DIGESTS_FILE).write_bytes(b"".join(bytes.fromhex(x.digests) for x in train))
        held_out = (x.read(folder, x.num_trained, x.num_tokens) for x in shards if x.num_held_out)
        num_tokens = sum(x.num_trained for x in shards)
    else:
        total = sum(x.num_tokens for x in shards)
        count = 0 if plan.held_out else min(max(2, round(total * fraction)), total)
        trained, held_out = (_read_ranges(shards, scratch, x) for x in _spread(total, count))
        num_tokens = _write_ids(folder / TRAIN_FILE, trained, dtype)
    if plan.held_out:
        shards = [x.shard for x in parts[len(train) :]]
        if (total := sum(x.num_tokens for x in shards)) < 2:
            raise UsageError(Reason.DATA_EMPTY, "held_out_data has no text; give other files")
        held_out = _read_ranges(shards, scratch, _spread(total, min(total, _MAX_HELD_OUT))[1])
    return num_tokens, _write_ids(folder / HELD_OUT_FILE, held_out, dtype)


def _by_source(
    shards: list[TokenShard], shares: list[float]
) -> tuple[list[TokenShard], list[float]]:
    """Without weights, all shards form one source."""
    if empty := set(range(len(shares))) - {x.source for x in shards}:
        raise UsageError(
            Reason.DATA_EMPTY,
            f"source {min(empty) + 1} has a weight, but no tokens of its own; leave it out",
        )
    return (shards, shares) if shares else ([dataclasses.replace(x, source=0) for x in shards], [1])


def _spread(num_all: int, num_held_out: int) -> tuple[list[range], list[range]]:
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


def _hold_out_ends(
    shards: Sequence[TokenShard], fraction: float, shares: Sequence[float]
) -> list[TokenShard]:
    """Holds out the ends of evenly spaced shards, so that the sources have their ``shares``.

    No source gives more than ``fraction`` of its tokens, apart from rounding.
    """
    result = []
    for source, share in enumerate(shares):
        own = [x for x in shards if x.source == source]
        chosen = {len(own) * piece // _MAX_PIECES for piece in range(_MAX_PIECES)}
        wanted = min(sum(x.num_tokens for x in own) * fraction, share * _MAX_HELD_OUT)
        rate = min(wanted / sum(own[x].num_tokens for x in chosen), 1.0)
        for number, shard in enumerate(own):
            count = min(max(int(shard.num_tokens * rate), 2), shard.num_tokens)
            result.append(dataclasses.replace(shard, num_held_out=count * (number in chosen)))
    return result


def _read_ranges(
    shards: Sequence[TokenShard], folder: Path, ranges: Iterable[range]
) -> Iterator[Ids]:
    """Yields ranges of the concatenated shards, block by block."""
    whole = Concatenation(shards)
    for token_range in ranges:
        for shard, start, stop in whole.pieces(token_range):
            yield shards[shard].read(folder, start, stop)


def _write_ids(path: Path, chunks: Iterable[Ids], dtype: str) -> int:
    """Writes bare ids of one of `DTYPES`, and returns their number."""
    with path.open("wb") as file:
        file.writelines(ids.astype(DTYPES[dtype], copy=False).data for ids in chunks)
        return file.tell() // DTYPES[dtype].itemsize
