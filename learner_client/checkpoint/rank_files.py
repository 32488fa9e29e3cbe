"""The files of an island's checkpoint, and how any number of ranks reads them.

Rank 0 writes the main file, as a single process does. Rank R writes ``MAIN@ID.rank-R``, with a new
random id for each checkpoint. The main file holds an index with that id and is committed last, so a
checkpoint never mixes files of different steps.
"""

import functools
from collections.abc import Container, Mapping
from dataclasses import replace
from typing import Any, TypedDict

import torch

from decoupled_diloco.storage import locations
from decoupled_diloco.storage.locations import Location
from learner_client.checkpoint import resharding
from learner_client.checkpoint.outline import json_from
from learner_client.checkpoint.resharding import Kind, Shape, TensorShard
from learner_client.checkpoint.training_state import INDEX, TrainingState, load_training_state
from learner_client.compat.prefixes import NO_PREFIXES, prefixes_in
from learner_client.core.rank_table import Column, RankTable, table_json
from learner_client.model.boxes import Box, index_within, intersection, shape_of, whole_box
from learner_client.model.inner_state import PREFIX, parameter_of
from learner_client.model.safetensors_io import NotedTensors, noted, notes_of
from learner_client.model.sharding import Holders, Shard, Sharding, sharding_of
from learner_client.model.views import whole_name


class Index(TypedDict):
    """The contents of a checkpoint's files.

    Attributes:
        token: the checkpoint's id.
        sources: for each rank, the rank whose file has its weights and optimizer state. If that is
            an equal replica, the rank's own file has only the buffers.
        is_partitioned: whether the optimizer divides the parameters among the ranks, if known.
        boxes: a `RankTable` of each file's shards of the model's tensors.
        kinds: a `RankTable` that describes each file's optimizer state.
    """

    token: str
    sources: list[int]
    is_partitioned: bool | None
    boxes: dict[str, Any]
    kinds: dict[str, Any]


def checkpoint_id_of(main: TrainingState) -> str:
    """Returns the id in the names of the other ranks' files; empty for a single process."""
    stored = main.extra.get(INDEX)
    return "" if stored is None else str(json_from(stored)["token"])


def index_of(main: TrainingState) -> Index:
    """Returns the index of an island's checkpoint, or builds one for a single process's file."""
    if INDEX in main.extra:
        index: Index = json_from(main.extra[INDEX])
        return index
    boxes = table_json([{name: whole_box(tensor.shape) for name, tensor in main.model.items()}])
    kinds = table_json([{key: (tuple(x.shape), "", "") for key, x in main.inner.items()}])
    return Index(token="", sources=[0], is_partitioned=None, boxes=boxes, kinds=kinds)


def rank_file(main: Location, checkpoint_id: str, rank: int) -> Location:
    """Returns the location of one rank's file."""
    return locations.with_ending(main, f"@{checkpoint_id}.rank-{rank}") if rank else main


def remove_leftovers(main: Location, *, keep: str, rank: int | None = None) -> None:
    """Removes one learner's unfinished files, and its rank files whose id is not ``keep``.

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

    locations.remove(x for x in locations.files_in(main.parent) if is_left_over(x.name))


class ShardReader:
    """Reads one rank's shards from a checkpoint, and opens only the files that hold them.

    Args:
        path: the main file.
        main: the contents of the main file, if this rank has read it.
        names: the names of this rank's tensors, which the checkpoint may store with a prefix.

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
        boxes = RankTable[Box](**index["boxes"])
        kinds = RankTable[Kind](**index["kinds"])
        # With Fabric, only the optimizer's state has a wrapper's prefixes.
        self._of_model = prefixes_in(set(map(whole_name, boxes.names)), names)
        self._of_inner = prefixes_in({whole_name(parameter_of(key)) for key in kinds.names}, names)
        self._boxes = boxes.renamed(self._of_model.removed)
        self._kinds = kinds.renamed(self._rename_key)
        self._names = names
        self._is_partitioned = index["is_partitioned"]
        self.num_ranks = len(index["sources"])
        self._file_of = functools.partial(rank_file, path, index["token"])
        self._files = {} if main is None else {0: self._rename(main)}
        # If the ranks are unchanged, this rank's and its source's files suffice, and are local.
        self._rank = rank % self.num_ranks
        self._source = index["sources"][self._rank]
        self._holders: dict[str, Holders] = {}
        self.shapes: dict[str, Shape] = {}
        describe = functools.cache(_shape_and_sharding)
        for name, columns in self._boxes.grouped(whole_name).items():
            self.shapes[name], sharding = describe(*columns.values())
            self._holders[name] = Holders(sharding, columns)

    def file(self, rank: int | None = None) -> TrainingState:
        """Returns a rank's file. The default is the reading rank's, modulo `num_ranks`."""
        rank = self._rank if rank is None else rank
        if rank not in self._files:
            self._files[rank] = self._rename(load_training_state(self._file_of(rank)))
        return self._files[rank]

    def model_tensor(self, name: str, box: Box) -> torch.Tensor:
        """Returns a box of a model's tensor."""
        return self._assemble("model", self._holders[name], box)

    def inner(
        self, shards: Mapping[str, TensorShard], *, world_size: int, is_partitioned: bool
    ) -> NotedTensors:
        """Returns the optimizer state for these parameters. Raises as `resharding.select`."""
        own_boxes = self._boxes.row(self._source)
        absent = self.shapes.keys() - {x.name for x in shards.values()}
        # A pipeline saves the state of tied weights under each name, of which one process uses one.
        elsewhere = {name for name in absent if world_size > 1 or name in self._names}
        others = {parameter_of(key) for key in self._kinds.row(self._source)} - shards.keys()
        saved = {name: x.box for name, x in shards.items() if x.name in self.shapes}
        if (
            world_size == self.num_ranks
            and self._is_partitioned in (None, is_partitioned)
            and not any(whole_name(name) in self.shapes for name in others)
            and all(own_boxes.get(name) == box for name, box in saved.items())
        ):
            own = self.file(self._source).inner
            return noted(own, notes_of(own))
        wholes = resharding.combine(self._boxes, self._kinds, self._whole_of)
        shapes = {key: whole.shape for key, whole in wholes.items()}
        taken = resharding.select(shapes, shards, elsewhere=elsewhere)
        state = {
            k: self._assemble("inner", wholes[x].holders, box) for k, (x, box) in taken.items()
        }
        notes = resharding.merged_notes(notes_of(x.inner) for x in self._files.values())
        return noted(state, resharding.own_notes(notes, shards, self._rank))

    def _rename(self, state: TrainingState) -> TrainingState:
        """Returns the contents of a file with the model's names."""
        if self._of_model == self._of_inner == NO_PREFIXES:
            return state
        model = {self._of_model.removed(name): x for name, x in state.model.items()}
        inner = {self._rename_key(key): x for key, x in state.inner.items()}
        return replace(state, model=model, inner=inner)

    def _rename_key(self, key: str) -> str:
        name = key.removeprefix(PREFIX)
        return key if name == key else PREFIX + self._of_inner.removed(name)

    def _whole_of(self, name: str) -> tuple[str, Shape]:
        return whole_name(name), self.shapes[whole_name(name)]

    def _assemble(self, part: str, holders: Holders, box: Box) -> torch.Tensor:
        def read(shard: Shard) -> torch.Tensor:
            tensor: torch.Tensor = getattr(self.file(shard.rank), part)[holders.name_of(shard)]
            return tensor

        shards = self._shards_for(holders.sharding, box)
        first = read(shards[0])
        if shards[0].box == box or not first.ndim:
            return first
        result = first.new_empty(shape_of(box))
        for shard in shards:
            if (both := intersection(box, shard.box)) is None:
                continue
            if read(shard).shape != shape_of(shard.box):
                raise resharding.not_reshardable(holders.name_of(shard))
            result[index_within(both, box)] = read(shard)[index_within(both, shard.box)]
        return result

    def _shards_for(self, sharding: Sharding, box: Box) -> list[Shard]:
        """Returns at least one shard, and enough to cover a box, preferring this rank's files."""
        own = (x for rank in (self._source, self._rank) for x in sharding.by_rank.get(rank, ()))
        near = {x.box: x for x in own}
        boxes = [box] if box in near or box in sharding.by_box else sharding.meeting(box)
        found = [near.get(x) or sharding.by_box[x][0] for x in boxes]
        return found or [*near.values()] or sharding.shards[:1]


def _shape_and_sharding(*columns: Column[Box]) -> tuple[Shape, Sharding]:
    sharding = sharding_of(*columns)
    extents = zip(*(x.box for x in sharding.shards), strict=True)
    return tuple(max(stop for _, stop in each) for each in extents), sharding
