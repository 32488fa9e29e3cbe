"""The digest by which two islands find out that they are sharded alike.

A donor and a recipient may be of different releases, so this hashes the text that 0.8.0 does.
"""

from collections.abc import Iterable, Sequence

import xxhash

HeldShard = tuple[str, str, Sequence[int], Sequence[tuple[int, int]]]
"""A rank's name for a tensor, the model's name, the whole shape, and the rank's bounds in it."""


def digest_sharding(shards_by_rank: Iterable[Iterable[HeldShard]], *, is_partitioned: bool) -> str:
    """Hashes all ranks' shards, and whether their optimizer divides its state among them."""
    digest = xxhash.xxh3_128(f"[{is_partitioned}".encode())
    for shards in shards_by_rank:
        rows = (
            f"({own!r}, TensorShard(name={name!r}, shape={list(shape)}, box={[*map(list, box)]}))"
            for own, name, shape, box in sorted(shards)
        )
        digest.update(f", [{', '.join(rows)}]".encode())
    digest.update(b"]")
    return digest.hexdigest()
