"""Writes the token files of a corpus folder from its parts."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources.token_shards import Ids
from learner_client.train.tokens.index import DIGESTS_FILE, ShardIndex, gather
from learner_client.train.tokens.parts import Part
from learner_client.train.tokens.plan import Plan
from learner_client.train.tokens.shards import TokenShard
from learner_client.train.tokens.splitting import (
    MAX_HELD_OUT,
    hold_out_ends,
    read_ranges,
    spread,
    write_ids,
)

TRAIN_FILE: Final = "train.bin"
HELD_OUT_FILE: Final = "held_out.bin"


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
        shards = shards if plan.held_out else hold_out_ends(shards, fraction, shares)
        shards = gather(shards, scratch, folder)
        ShardIndex(folder, shards, shares).save()
        (folder / DIGESTS_FILE).write_bytes(b"".join(bytes.fromhex(x.digests) for x in train))
        held_out = (x.read(folder, x.num_trained, x.num_tokens) for x in shards if x.num_held_out)
        num_tokens = sum(x.num_trained for x in shards)
    else:
        total = sum(x.num_tokens for x in shards)
        count = 0 if plan.held_out else min(max(2, round(total * fraction)), total)
        trained, held_out = (read_ranges(shards, scratch, x) for x in spread(total, count))
        num_tokens = write_ids(folder / TRAIN_FILE, trained, dtype)
    if plan.held_out:
        held_out = _sample([x.shard for x in parts[len(train) :]], scratch)
    return num_tokens, write_ids(folder / HELD_OUT_FILE, held_out, dtype)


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


def _sample(shards: Sequence[TokenShard], scratch: Path) -> Iterable[Ids]:
    total = sum(x.num_tokens for x in shards)
    if total < 2:
        raise UsageError(Reason.DATA_EMPTY, "held_out_data has no text; give other files")
    return read_ranges(shards, scratch, spread(total, min(total, MAX_HELD_OUT))[1])
