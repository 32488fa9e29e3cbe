"""Combines the parameters of all ranks into the description of one whole model.

The distinct boxes of a tensor's sources, the ranks that train it, must add up to the whole tensor.
A *view* is a box that the script has described with a placement. A parameter is *merged* if the run
synchronizes it, as it does all trainable ones.

A *column* has all ranks' descriptions under one name. Parameters with equal columns, as in repeated
layers, are combined only once. Every rank computes the same result, and so raises the same errors.
"""

import functools
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import torch
from torch.distributed.fsdp import FullyShardedDataParallel

from decoupled_diloco.errors import Reason, UsageError, invalid
from decoupled_diloco.layout import Role, TensorSpec
from decoupled_diloco.layout.parts import impossible
from learner_client.checkpoint.checksums import digest_of_values
from learner_client.core.rank_table import Column, cells_of
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.boxes import Box, disjoint, volume
from learner_client.model.frozen import digest_of_weights
from learner_client.model.parameters import ModuleParameters, plain_name
from learner_client.model.placed import blocks_in
from learner_client.model.sharding import Holders, Shard, Sharding
from learner_client.model.tensors import local_tensor, sample_of
from learner_client.model.views import VIEW_MARK, box_of, is_source, whole_name, whole_shape


class _Description(NamedTuple):
    """One rank's parameter, without its name. ``mesh`` is a digest of a DTensor's ranks."""

    shape: tuple[int, ...]
    dtype: str
    is_merged: bool
    is_embedding: bool
    aliases: tuple[str, ...]
    box: Box
    is_source: bool
    mesh: str


class _Combined(NamedTuple):
    """The descriptions of all ranks for one parameter.

    Attributes:
        description: the first rank's description, with the role and the aliases from all ranks.
        suspects: pairs of equal boxes that may belong to different parameters.
    """

    description: _Description
    sharding: Sharding
    suspects: list[tuple[Shard, Shard]]


class WholeModel:
    """The model as a single process would have it. Creating it is a collective.

    Args:
        tied_weights: as for ``Island``.
        embedding_names: as for ``Island``, to check that some rank has each.
        batch_groups: the ranks that share each batch, if the script has said which.

    Attributes:
        specs: as in ``ModuleParameters``.
        tensors: the specs of the parameters that are always merged.
        placements: the holders of each parameter in ``specs``.
        boxes: this rank's box of each of its parameters, by its own name for it.

    Raises:
        UsageError: ``LAYOUT_MISMATCH`` if the ranks' models do not fit together,
            ``LAYOUT_IMPOSSIBLE`` for unsupported sharding, ``CONFIG_INVALID`` for an unknown name.
    """

    def __init__(
        self,
        ranks: Ranks,
        own: ModuleParameters,
        *,
        tied_weights: Iterable[Sequence[str]] = (),
        embedding_names: Collection[str] = (),
        batch_groups: Sequence[Sequence[int]] | None = None,
    ) -> None:
        self.boxes = ranks.on_each(lambda: _own_boxes(own))
        table = ranks.share_table(_describe_parameters(own, self.boxes))
        aliases_in = functools.cache(_aliases_in)
        alias_groups = [(whole_name(name), *aliases_in(x)) for name, x in table.columns.items()]
        declared_ties = [[plain_name(name) for name in group] for group in tied_weights]
        self._names = _first_names([*declared_ties, *alias_groups])
        known = {name for group in alias_groups for name in group}
        _check_known(known, "tied_weights", [name for group in declared_ties for name in group])
        _check_known(known, "embedding_names", map(plain_name, embedding_names))
        stages = _Stages(ranks, own, batch_groups)
        self.specs: dict[str, TensorSpec] = {}
        self.placements: dict[str, Holders] = {}
        combined: dict[str, _Combined] = {}
        cache: dict[tuple[object, ...], _Combined] = {}
        for name, columns in table.grouped(self.name_of).items():
            has_views = any(VIEW_MARK in x for x in columns)
            if (key := (has_views, *columns.values())) not in cache:
                cache[key] = _combine(name, [*columns.values()], stages, has_views=has_views)
            combined[name] = cache[key]
            self.specs[name] = _build_spec(name, columns, combined[name].description)
            self.placements[name] = Holders(combined[name].sharding, columns)
        self.tensors = tuple(
            self.specs[name] for name in combined if combined[name].description.is_merged
        )
        if batch_groups is None:
            stages.check_sizes()
        self._check_replicas(ranks, own, combined)

    def name_of(self, name: str) -> str:
        """Returns the model's name for a view, or a parameter that a rank knows by a tied name."""
        name = whole_name(name)
        return self._names.get(name, name)

    def sharding_of(self, name: str) -> Sharding:
        """Returns the sharding of one of this rank's parameters."""
        return self.placements[self.name_of(name)].sharding

    def has_replicas(self, name: str) -> bool:
        """Whether this rank's box of one of its parameters has several sources."""
        return len(self.sharding_of(name).sources.get(self.boxes[name], ())) > 1

    def _check_replicas(
        self, ranks: Ranks, own: ModuleParameters, combined: Mapping[str, _Combined]
    ) -> None:
        """Refuses stages that reuse a name, because one's weights would overwrite the other's."""
        suspects = {name: x.suspects for name, x in combined.items() if x.suspects}
        names = sorted(x for x in self.boxes if self.name_of(x) in suspects)
        digests, index_of = ranks.share_distinct({x: _hash_sample(own.named[x]) for x in names})
        if len(digests) == 1:  # All ranks have the same weights.
            return
        for model_name, pairs in suspects.items():
            for first, other in pairs:
                name = self.placements[model_name].name_of(first)
                if digests[index_of[first.rank]][name] != digests[index_of[other.rank]][name]:
                    raise UsageError(
                        Reason.LAYOUT_MISMATCH,
                        f"ranks {first.rank} and {other.rank} have different weights under the "
                        f"name {name!r}; give each parameter the name that it has in the whole "
                        "model, describe shards with placement=..., or make the two equal if they "
                        "are tied",
                        tensor=name,
                    )


class _Stages:
    """Groups the ranks by the parameters that they have. Creating it is a collective.

    Attributes:
        first_ranks: the first rank of each rank's stage.
    """

    def __init__(
        self,
        ranks: Ranks,
        own: ModuleParameters,
        batch_groups: Sequence[Sequence[int]] | None,
    ) -> None:
        # A rank belongs to its stage even if its flat range has no element of some parameter.
        described = blocks_in(own.module)
        self._names_by_stage, self._stage_by_rank = ranks.share_distinct(
            sorted({*described, *map(whole_name, own.specs)})
        )
        self.first_ranks = list(
            map(functools.cache(self._stage_by_rank.index), self._stage_by_rank)
        )
        self._has_placements = any(ranks.share(bool(described)))
        self._batch_of = {
            rank: index for index, each in enumerate(batch_groups or ()) for rank in each
        }

    def are_replicas(self, rank: int, other: int) -> bool:
        """Whether a name and a box are known to mean the same weights on two ranks."""
        # Ranks that share a batch split the model, so their equal names may mean different shards.
        # The two defaults differ, so that this is False without batch groups.
        is_one_batch = self._batch_of.get(rank, -1) == self._batch_of.get(other)
        is_one_stage = self._stage_by_rank[rank] == self._stage_by_rank[other]
        # A script with placements has named its stages and shards, so the rest are replicas.
        return self._has_placements or (is_one_stage and not is_one_batch)

    def check_sizes(self) -> None:
        """Raises unless all stages have equally many ranks, as a pipeline's stages do."""
        stages = Counter(self.first_ranks).most_common()
        majority_rank, most_ranks = stages[0]
        minority_rank, fewest_ranks = stages[-1]
        if fewest_ranks < most_ranks:
            majority_names, minority_names = (
                set(self._names_by_stage[self._stage_by_rank[x]])
                for x in (majority_rank, minority_rank)
            )
            name = min(majority_names ^ minority_names)
            raise UsageError(
                Reason.LAYOUT_MISMATCH,
                f"only one of rank {majority_rank} and rank {minority_rank} has parameter "
                f"{name!r}; give all ranks the same model, or pass data_parallel if this is a "
                "pipeline",
                tensor=name,
            )


def _own_boxes(own: ModuleParameters) -> dict[str, Box]:
    if any(isinstance(x, FullyShardedDataParallel) for x in own.module.modules()):
        raise impossible("FSDP1 flattens parameters; use torch.distributed.fsdp.fully_shard")
    return {name: box_of(name, parameter) for name, parameter in own.named.items()}


def _describe_parameters(
    own: ModuleParameters, boxes: Mapping[str, Box]
) -> dict[str, _Description]:
    merged = {spec.name for spec in own.tensors}

    @functools.cache
    def digest_of(mesh: Any) -> str:  # noqa: ANN401 - a DeviceMesh
        return "" if mesh is None else digest_of_values(mesh.mesh.flatten().tolist())

    return {
        name: _Description(
            shape=whole_shape(own.named[name]),
            dtype=spec.dtype,
            is_merged=name in merged,
            is_embedding=spec.role is Role.EMBEDDING,
            aliases=tuple(map(whole_name, spec.aliases)),
            box=boxes[name],
            is_source=is_source(own.named[name]),
            mesh=digest_of(getattr(own.named[name], "device_mesh", None)),
        )
        for name, spec in own.specs.items()
    }


def _aliases_in(*columns: Column[_Description]) -> tuple[str, ...]:
    """Returns the tied names that any rank has for a parameter, each once and in order."""
    descriptions = (_Description(*x) for column in columns for x in column.by_rank.values())
    return tuple({alias: None for x in descriptions for alias in x.aliases})


def _first_names(groups: Iterable[Sequence[str]]) -> dict[str, str]:
    """Maps each name to the first name of the first group that it is tied to."""
    names: dict[str, str] = {}
    for group in groups:
        first = next((names[name] for name in group if name in names), group[0] if group else "")
        names |= {name: first for name in group if name not in names}
    return names


def _check_known(known: Collection[str], argument: str, names: Iterable[str]) -> None:
    if unknown := [name for name in names if name not in known]:
        raise invalid(
            f"{argument} has {unknown[0]!r}, which is a parameter on no rank; the names are those "
            "of model.named_parameters()"
        )


def _combine(
    name: str, columns: Sequence[Column[_Description]], stages: _Stages, *, has_views: bool
) -> _Combined:
    """Combines all ranks' descriptions of a parameter, which has a column for each of its names.

    Only errors depend on ``name``, so equal layers can share the result.
    """
    cells = ((rank, i, _Description(*x)) for rank, i, x in cells_of(columns))
    descriptions = {Shard(x.box, rank, i, x.is_source): x for rank, i, x in cells}
    _check_alike(name, descriptions)
    if has_views:
        # Two stages may cut a tied embedding differently, so that their boxes overlap. Each element
        # must count once, so only the earlier stage's boxes remain sources.
        sources = sorted(
            (shard for shard in descriptions if shard.is_source),
            key=lambda shard: stages.first_ranks[shard.rank],
        )
        kept = set(disjoint(x.box for x in sources))
        descriptions = {
            shard if shard.box in kept else shard._replace(is_source=False): description
            for shard, description in descriptions.items()
        }
    sharding = Sharding(descriptions)
    description = descriptions[sharding.shards[0]]._replace(
        is_embedding=any(x.is_embedding for x in descriptions.values()),
        aliases=_aliases_in(*columns),
    )
    if sum(map(volume, sharding.sources)) != prod(description.shape):
        raise impossible(
            f"the shards of parameter {name!r} do not add up to one tensor; every rank of its mesh "
            "must pass it, placements must cover it, and tied DTensors must be sharded alike",
            name,
        )
    return _Combined(description, sharding, _find_suspects(sharding, descriptions, stages))


def _find_suspects(
    sharding: Sharding, descriptions: Mapping[Shard, _Description], stages: _Stages
) -> list[tuple[Shard, Shard]]:
    """Pairs the first holder of each box with later ones that are not known to be its replicas.

    Holders under another of the parameter's tied names are left out. The tie says that they mean
    the same weights.
    """
    suspects = []
    for first, *others in sharding.by_box.values():
        for other in others:
            if other.name_index != first.name_index or stages.are_replicas(first.rank, other.rank):
                continue
            mesh = descriptions[first].mesh
            is_one_dtensor = mesh and mesh == descriptions[other].mesh
            if not is_one_dtensor:
                suspects.append((first, other))
    return suspects


def _check_alike(name: str, descriptions: Mapping[Shard, _Description]) -> None:
    """Raises unless all ranks agree on a parameter's shape and dtype, and whether it is frozen."""
    first_ranks: dict[tuple[object, ...], int] = {}
    for shard, description in descriptions.items():
        frozen = [] if description.is_merged else ["frozen"]
        first_ranks.setdefault((description.shape, description.dtype, *frozen), shard.rank)
    if len(first_ranks) > 1:
        first, other, *_ = first_ranks
        raise UsageError(
            Reason.LAYOUT_MISMATCH,
            f"parameter {name!r} is {first} on rank {first_ranks[first]} and {other} on rank "
            f"{first_ranks[other]}; a name must mean the same parameter on every rank, and shards "
            "need a placement",
            tensor=name,
        )


def _build_spec(name: str, own_names: Iterable[str], description: _Description) -> TensorSpec:
    return TensorSpec(
        name=name,
        shape=description.shape,
        dtype=description.dtype,
        role=Role.EMBEDDING if description.is_embedding else Role.BODY,
        aliases=tuple({*map(whole_name, own_names), *description.aliases} - {name}),
    )


def _hash_sample(parameter: torch.Tensor) -> str:
    """Returns a digest of some elements."""
    return (digest_of_weights(sample_of(local_tensor(parameter))) or b"").hex()
