"""The files of an island's checkpoint, and how any number of ranks reads them.

Rank 0 writes the main file, as a single process does. Rank R writes ``MAIN@ID.rank-R``, with a new
random id for each checkpoint. The main file holds an index with that id and is committed last, so a
checkpoint never mixes files of different steps.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from typing import Final, NotRequired, TypedDict, TypeVar

import torch

from learner_client.checkpoint import locations, resharding
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.outline import json_from
from learner_client.checkpoint.resharding import Box, Kind, Piece, TensorShard, shape_of, whole_box
from learner_client.checkpoint.training_state import TrainingState, load_training_state
from learner_client.core.prefixes import NO_PREFIXES, prefixes_in
from learner_client.model.boxes import index_within
from learner_client.model.inner_state import PREFIX, parameter_of
from learner_client.model.safetensors_io import NotedTensors, noted, notes_of
from learner_client.model.views import whole_name

INDEX: Final = "ranks"
"""Key of the index in ``TrainingState.extra``."""

T = TypeVar("T")


class Holding(TypedDict):
    """The tensors in one rank's file.

    Attributes:
        boxes: the rank's shard of each of the model's tensors.
        inner: the keys of its optimizer state.
        source: this rank, or one with equal weights and optimizer state. In that case this file
            has only the buffers.
        kinds: describes the optimizer state. Release 0.3.0 did not write it, nor the next.
        is_partitioned: whether the optimizer divides the parameters among the ranks.
    """

    boxes: dict[str, Box]
    inner: list[str]
    source: int
    kinds: NotRequired[dict[str, Kind]]
    is_partitioned: NotRequired[bool]


class Index(TypedDict):
    """The checkpoint's id, which the format calls ``token``, and its files' contents by rank."""

    token: str
    ranks: list[Holding]


def index_of(main: TrainingState) -> Index:
    """Returns the index of an island's checkpoint, or an equivalent for that of one process."""
    if INDEX in main.extra:
        index: Index = json_from(main.extra[INDEX])
        return index
    boxes = {name: whole_box(tensor.shape) for name, tensor in main.model.items()}
    kinds: dict[str, Kind] = {key: (x.shape, "", "") for key, x in main.inner.items()}
    return Index(token="", ranks=[Holding(boxes=boxes, inner=list(kinds), source=0, kinds=kinds)])


def rank_file(main: Location, checkpoint_id: str, rank: int) -> Location:
    """Returns the location of one rank's file."""
    return locations.with_ending(main, f"@{checkpoint_id}.rank-{rank}") if rank else main


def remove_leftovers(main: Location, *, keep: str, rank: int | None = None) -> None:
    """Removes one learner's unfinished files, and its rank files of other ids than ``keep``.

    Args:
        main: the learner's main file, which stays.
        keep: the id of the committed checkpoint.
        rank: remove only this rank's files.
    """

    def is_left_over(name: str) -> bool:
        is_unfinished = name.startswith(".") and name.endswith(".tmp")
        if is_unfinished:
            name = name[1:].rsplit(".", 2)[0]
        # An "@" in a learner id is quoted, so no other learner's files can match.
        owner, _, ending = name.partition("@")
        checkpoint_id, _, writer = ending.partition(".rank-")
        is_ours = owner == main.name and (rank is None or (writer or "0") == str(rank))
        return is_ours and (is_unfinished or checkpoint_id not in ("", keep))

    found = locations.files_in(locations.parent_of(main))
    locations.remove(x for x in found if is_left_over(x.name))


class _Renaming:
    """Removes the prefixes of release 0.3.0. With Fabric, only the optimizer's state has them."""

    def __init__(self, index: Index, names: Container[str]) -> None:
        model = {whole_name(name) for x in index["ranks"] for name in x["boxes"]}
        inner = {whole_name(parameter_of(key)) for x in index["ranks"] for key in x["inner"]}
        self._model, self._inner = prefixes_in(model, names), prefixes_in(inner, names)

    def holding(self, holding: Holding) -> Holding:
        """Returns an entry of the index with the model's names."""
        boxes = _rekeyed(holding["boxes"], self._model.removed)
        return holding | {
            "boxes": boxes,
            "inner": list(map(self._key, holding["inner"])),
            "kinds": _rekeyed(holding.get("kinds", {}), self._key),
        }

    def state(self, state: TrainingState) -> TrainingState:
        """Returns the contents of a file with the model's names."""
        if self._model == self._inner == NO_PREFIXES:
            return state
        model = _rekeyed(state.model, self._model.removed)
        return replace(state, model=model, inner=_rekeyed(state.inner, self._key))

    def _key(self, key: str) -> str:
        name = key.removeprefix(PREFIX)
        return key if name == key else PREFIX + self._inner.removed(name)


def _rekeyed(values: Mapping[str, T], rename: Callable[[str], str]) -> dict[str, T]:
    return {rename(key): value for key, value in values.items()}


class ShardReader:
    """Reads one rank's shards from a checkpoint, and opens only the files that hold them.

    Args:
        path: the main file.
        index: its index.
        rank: the reading rank.
        main: the contents of the main file, if this rank has read it.
        names: those of this rank's tensors. The checkpoint may have a wrapper's prefix before them.

    Attributes:
        num_ranks: the ranks that wrote the checkpoint.
        shapes: the whole shape of each of the model's tensors.
    """

    def __init__(
        self,
        path: Location,
        index: Index,
        rank: int,
        main: TrainingState | None,
        names: Container[str],
    ) -> None:
        self._renaming = _Renaming(index, names)
        self._ranks = list(map(self._renaming.holding, index["ranks"]))
        self.num_ranks = len(self._ranks)
        self._file_of = functools.partial(rank_file, path, index["token"])
        self._files = {} if main is None else {0: self._renaming.state(main)}
        # With unchanged ranks, these two files suffice, and are on this machine.
        self._rank = rank % self.num_ranks
        self._source = self._ranks[self._rank]["source"]
        self._pieces: dict[str, list[Piece]] = defaultdict(list)
        for writer, holding in enumerate(self._ranks):
            for name, box in holding["boxes"].items():
                self._pieces[whole_name(name)].append(Piece(writer, name, box))
        self.shapes = {
            name: [max(stop for _, stop in x) for x in zip(*(x.box for x in pieces), strict=True)]
            for name, pieces in self._pieces.items()
        }

    def file(self, rank: int | None = None) -> TrainingState:
        """Returns a rank's file; by default that of the reading rank, or of one that it follows."""
        rank = self._rank if rank is None else rank
        if rank not in self._files:
            self._files[rank] = self._renaming.state(load_training_state(self._file_of(rank)))
        return self._files[rank]

    def model_tensor(self, name: str, box: Box) -> torch.Tensor:
        """Returns a box of a model's tensor."""
        return self._assemble("model", self._pieces[name], box)

    def inner(
        self, shards: Mapping[str, TensorShard], *, world_size: int, is_partitioned: bool
    ) -> NotedTensors:
        """Returns the optimizer state for these parameters. Raises as `resharding.select`."""
        source = self._ranks[self._source]
        absent = self.shapes.keys() - {x.name for x in shards.values()}
        elsewhere = absent if world_size > 1 else set()
        others = {parameter_of(key) for key in source["inner"]} - shards.keys()
        if (
            world_size == self.num_ranks
            and is_partitioned == source.get("is_partitioned", is_partitioned)
            and not any(whole_name(name) in self.shapes for name in others)
            and all(
                source["boxes"].get(name) == x.box
                for name, x in shards.items()
                if x.name in self.shapes
            )
        ):
            own = self.file(self._source).inner
            return noted(own, notes_of(own))
        saved = [
            {name: self._shard(whole_name(name), box) for name, box in x["boxes"].items()}
            for x in self._ranks
        ]
        wholes = resharding.combine(saved, [_kinds_in(x) for x in self._ranks])
        shapes = {key: whole.shape for key, whole in wholes.items()}
        taken = resharding.select(shapes, shards, elsewhere=elsewhere)
        state = {k: self._assemble("inner", wholes[x].pieces, box) for k, (x, box) in taken.items()}
        notes = resharding.merged_notes(notes_of(x.inner) for x in self._files.values())
        if notes:
            notes["forms"] = resharding.own_forms(notes["forms"], shards)
        return noted(state, notes)

    def _shard(self, name: str, box: Box) -> TensorShard:
        return TensorShard(name, self.shapes[name], box)

    def _assemble(self, part: str, pieces: Sequence[Piece], box: Box) -> torch.Tensor:
        def read(piece: Piece) -> torch.Tensor:
            tensor: torch.Tensor = getattr(self.file(piece.rank), part)[piece.key]
            return tensor

        pieces = sorted(
            pieces, key=lambda x: (x.box != box, x.rank != self._rank, x.rank != self._source)
        )
        first = read(pieces[0])
        if pieces[0].box == box or not first.ndim:
            return first
        result = first.new_empty(shape_of(box))
        done: list[Box] = []
        for piece in pieces:
            both = [[max(a, c), min(b, d)] for (a, b), (c, d) in zip(box, piece.box, strict=True)]
            if both in done or any(start >= stop for start, stop in both):
                continue
            if list(read(piece).shape) != shape_of(piece.box):
                raise resharding.not_reshardable(piece.key)
            within = functools.partial(index_within, both)
            result[within(box)] = read(piece)[within(piece.box)]
            done.append(both)
        return result


def _kinds_in(holding: Holding) -> dict[str, Kind]:
    """State of release 0.3.0 is taken to be like its parameter, until its file shows otherwise."""
    return holding.get("kinds") or {
        key: (shape_of(holding["boxes"].get(parameter_of(key), [])), "", "")
        for key in holding["inner"]
    }
