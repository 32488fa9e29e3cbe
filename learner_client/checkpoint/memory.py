"""Compares the host copies for a checkpoint with the memory limits of the processes."""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from decoupled_diloco.machine import MemoryGroup

_GROWTH: Final = 1.1
"""The check follows the first step, before the buffers for pushes and updates all exist."""


class CopyNeed(NamedTuple):
    """The bytes that one process copies for a checkpoint, and the memory limits that apply."""

    num_bytes: int
    groups: list[MemoryGroup]


def memory_shortage(needs: Sequence[CopyNeed]) -> str | None:
    """Describes the limit that a checkpoint would exceed most, or returns None if it fits all.

    Args:
        needs: by rank. The ranks that share a limit count together.
    """
    copies = Counter[str]()
    sharers = dict[str, list[int]]()
    groups = {group.name: group for need in needs for group in need.groups}
    for rank, need in enumerate(needs):
        for group in need.groups:
            copies[group.name] += need.num_bytes
            sharers.setdefault(group.name, []).append(rank)
    needed = {k: _GROWTH * (x.held_bytes + copies[k]) for k, x in groups.items() if copies[k]}
    name = max(needed, key=lambda x: needed[x] - groups[x].limit_bytes, default=None)
    if name is None or needed[name] <= groups[name].limit_bytes:
        return None
    group, (first, *others) = groups[name], sharers[name]
    whose = f" of rank {first}" if len(needs) > 1 else ""
    whose += f" and {len(others)} more" if others else ""
    return (
        f"the memory limit{whose} is {_gib(group.limit_bytes)}, of which {_gib(group.held_bytes)} "
        f"are in use, and a checkpoint copies another {_gib(copies[name])} to the host, so the "
        f"first one may get this learner killed; raise the limit to at least {_gib(needed[name])} "
        "(the container's memory limit, or --mem in Slurm), or spread the model over more nodes"
    )


def _gib(num_bytes: float) -> str:
    return f"{num_bytes / 2**30:.2f} GiB"
