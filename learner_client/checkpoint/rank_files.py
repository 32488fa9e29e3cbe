"""The files of an island's checkpoint, and how any number of ranks reads them.

Rank 0 writes the main file, as a single process does. Rank R writes ``MAIN@TOKEN.rank-R``, with a
new random token for each checkpoint. The main file holds an index with that token and is committed
last, so a checkpoint never mixes files of different steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypedDict

import torch

from decoupled_diloco.errors import Reason, UsageError
from learner_client.checkpoint import locations
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.outline import Tensors, json_from
from learner_client.checkpoint.training_state import TrainingState

INDEX: Final = "ranks"
"""Key of the index in ``TrainingState.extra``."""

Box = list[list[int]]
"""Start and stop in each dimension of the whole tensor."""


class Holding(TypedDict):
    """The tensors in one rank's file.

    Attributes:
        boxes: the rank's shard of each of the model's tensors.
        inner: the keys of its optimizer state.
        source: this rank, or an equal one. In that case the other two are empty.
    """

    boxes: dict[str, Box]
    inner: list[str]
    source: int


class Index(TypedDict):
    """The token of a checkpoint's files, and their contents by rank."""

    token: str
    ranks: list[Holding]


def whole_box(tensor: torch.Tensor) -> Box:
    """Returns the box of a tensor that is not sharded."""
    return [[0, size] for size in tensor.shape]


def index_of(main: TrainingState) -> Index:
    """Returns the index of an island's checkpoint, or an equivalent for that of one process."""
    if INDEX in main.extra:
        index: Index = json_from(main.extra[INDEX])
        return index
    boxes = {name: whole_box(tensor) for name, tensor in main.model.items()}
    return Index(token="", ranks=[Holding(boxes=boxes, inner=list(main.inner), source=0)])


def rank_file(main: Location, token: str, rank: int) -> Location:
    """Returns the location of one rank's file."""
    return locations.with_ending(main, f"@{token}.rank-{rank}") if rank else main


def remove_leftovers(main: Location, *, keep: str, rank: int | None = None) -> None:
    """Removes one learner's unfinished files, and its rank files of other tokens than ``keep``.

    Args:
        main: the learner's main file, which stays.
        keep: the token of the committed checkpoint.
        rank: remove only this rank's files.
    """

    def is_left_over(name: str) -> bool:
        is_unfinished = name.startswith(".") and name.endswith(".tmp")
        if is_unfinished:
            name = name[1:].rsplit(".", 2)[0]
        # An "@" in a learner id is quoted, so no other learner's files can match.
        owner, _, ending = name.partition("@")
        token, _, writer = ending.partition(".rank-")
        is_ours = owner == main.name and (rank is None or (writer or "0") == str(rank))
        return is_ours and (is_unfinished or token not in ("", keep))

    found = locations.files_in(locations.parent_of(main))
    locations.remove(x for x in found if is_left_over(x.name))


class ShardReader:
    """Reads one rank's shards from a checkpoint, and opens only the files that hold them.

    Args:
        index: the checkpoint's index.
        rank: the reading rank.
        load: returns the file of a saved rank. It is called once per tensor, so it should cache.
    """

    def __init__(self, index: Index, rank: int, load: Callable[[int], TrainingState]) -> None:
        self._ranks = index["ranks"]
        self._inner = [set(holding["inner"]) for holding in self._ranks]
        self._load = load
        # With unchanged ranks, this file suffices, and is on this machine.
        self._nearest = self._ranks[rank % len(self._ranks)]["source"]

    def shape_of(self, name: str) -> tuple[int, ...] | None:
        """Returns the whole shape of a model's tensor, or None if it was not saved."""
        boxes = self._boxes_of(name).values()
        dimensions = zip(*boxes, strict=True)
        return tuple(max(stop for _, stop in dim) for dim in dimensions) if boxes else None

    def model_tensor(self, name: str, box: Box) -> torch.Tensor:
        """Returns a box of a model's tensor."""
        return self._assemble(name, box, self._boxes_of(name), lambda rank: self._load(rank).model)

    def inner_tensor(self, key: str, name: str, box: Box | None) -> torch.Tensor:
        """Returns optimizer state for a box of parameter ``name``; without a box, as saved.

        Raises:
            UsageError: ``LAYOUT_MISMATCH`` if it cannot be resharded.
        """
        holders = [rank for rank, keys in enumerate(self._inner) if key in keys]
        held = {r: [] if box is None else self._ranks[r]["boxes"][name] for r in holders}
        return self._assemble(key, box or [], held, lambda rank: self._load(rank).inner)

    def _boxes_of(self, name: str) -> dict[int, Box]:
        return {rank: x["boxes"][name] for rank, x in enumerate(self._ranks) if name in x["boxes"]}

    def _assemble(
        self, key: str, box: Box, held: dict[int, Box], tensors_of: Callable[[int], Tensors]
    ) -> torch.Tensor:
        holders = sorted(held, key=lambda rank: (held[rank] != box, rank != self._nearest))
        first = tensors_of(holders[0])[key]
        if held[holders[0]] == box or not first.ndim:
            return first
        result = first.new_empty(_shape_of(box))
        copied: list[Box] = []
        for rank in holders:
            both = [[max(a, c), min(b, d)] for (a, b), (c, d) in zip(box, held[rank], strict=True)]
            if both in copied or any(start >= stop for start, stop in both):
                continue
            shard = tensors_of(rank)[key]
            if list(shard.shape) != _shape_of(held[rank]):
                raise _not_reshardable(key)
            result[index_within(both, box)] = shard[index_within(both, held[rank])]
            copied.append(both)
        return result


def index_within(box: Sequence[Sequence[int]], outer: Sequence[Sequence[int]]) -> tuple[slice, ...]:
    """Returns a box as an index into the tensor that holds the box ``outer``."""
    return tuple(slice(a - at, b - at) for (a, b), (at, _) in zip(box, outer, strict=True))


def _shape_of(box: Box) -> list[int]:
    return [stop - start for start, stop in box]


def _not_reshardable(key: str) -> UsageError:
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"state {key} is neither a number nor of its parameter's shape, so it cannot be resharded; "
        "start as many ranks as saved it",
    )
