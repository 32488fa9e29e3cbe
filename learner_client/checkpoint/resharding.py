"""Decides which rank loads which part of an optimizer's state, from files and from peers alike.

If the sharding is unchanged, each rank gets back exactly what it saved. Otherwise each rank cuts
its shards from whole tensors. State that forms no whole tensor, or in which a rank differs from its
replicas, is that rank's *own*, and is listed as ``KEY@rank-R/OWN_KEY``.
"""

import functools
import logging
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from math import prod
from typing import Any, Final, NamedTuple

from decoupled_diloco.errors import Reason, UsageError
from learner_client.core.rank_table import Column, RankTable, cells_of
from learner_client.model.boxes import Box, disjoint, shape_of, volume, whole_box
from learner_client.model.group_values import GROUPS, rename_parameters
from learner_client.model.inner_state import PREFIX, parameter_of
from learner_client.model.sharding import Holders, Shard, Sharding
from learner_client.model.views import whole_name

_LOG: Final = logging.getLogger("learner_client")
_OWN: Final = "@rank-"

Shape = tuple[int, ...]

Kind = tuple[Shape, str, str]
"""The shape, dtype and digest of a rank's tensor. The digest may be empty if no replica differs."""


class TensorShard(NamedTuple):
    """A rank's box of a tensor, which has this name and shape in the whole model."""

    name: str
    shape: Shape
    box: Box


class Whole(NamedTuple):
    """A whole tensor. Holders of the same box are verified to be equal."""

    shape: Shape
    dtype: str
    holders: Holders


class _Held(NamedTuple):
    """A rank's tensor, and that rank's box of its parameter if that is known."""

    rank: int
    name_index: int
    shape: Shape
    dtype: str
    digest: str
    box: Box | None


def renamed(key: str, name: str) -> str:
    """Returns a key of the state with another name for its parameter."""
    prefix = PREFIX if key.startswith(PREFIX) else ""
    return prefix + name + key.removeprefix(prefix).removeprefix(parameter_of(key))


def combine(
    boxes: RankTable[Box], kinds: RankTable[Kind], whole_of: Callable[[str], tuple[str, Shape]]
) -> dict[str, Whole]:
    """Combines the optimizer states of all ranks into whole tensors, and returns those by key.

    Args:
        boxes: each rank's parameters, by its own names for them.
        kinds: each rank's state, by its own keys.
        whole_of: returns the name and shape in the whole model for a name in ``boxes``.
    """
    keys: dict[tuple[str, Shape], list[str]] = {}
    for key in kinds.columns:
        name = parameter_of(key)
        name, shape = whole_of(name) if name in boxes.columns else (name, ())
        keys.setdefault((renamed(key, name), shape), []).append(key)
    divide = functools.cache(_divide)
    found = {}
    for (key, shape), own_keys in keys.items():
        states = tuple(kinds.columns[x] for x in own_keys)
        parameters = tuple(boxes.columns.get(parameter_of(x)) for x in own_keys)
        joined, others = divide(states, parameters, shape)
        if joined is not None:
            found[key] = Whole(*joined[:2], Holders(joined[2], own_keys))
        for own, sharding in others:
            listed = f"{key}{_OWN}{own.rank}/{own_keys[own.name_index]}"
            found[listed] = Whole(own.shape, own.dtype, Holders(sharding, own_keys))
    return found


def has_own_state(keys: Iterable[str]) -> bool:
    """Whether `combine` has listed any state as a rank's own."""
    return any(_OWN in key for key in keys)


def _divide(
    states: Sequence[Column[Kind]], parameters: Sequence[Column[Box] | None], shape: Shape
) -> tuple[tuple[Shape, str, Sharding] | None, list[tuple[_Held, Sharding]]]:
    """Sorts the ranks' tensors for one key into the shards of a whole tensor, and own state."""
    boxes = [{} if x is None else x.by_rank for x in parameters]
    held = [_Held(rank, i, *kind, boxes[i].get(rank)) for rank, i, kind in cells_of(states)]
    shape, shards = _joined(held, shape)
    joined = {(x.rank, x.name_index) for x in shards}
    own = (x for x in held if (x.rank, x.name_index) not in joined)
    others = [(x, Sharding([Shard(whole_box(x.shape), x.rank, x.name_index)])) for x in own]
    return (shape, held[0].dtype, Sharding(shards)) if shards else None, others


def _joined(held: Sequence[_Held], shape: Shape) -> tuple[Shape, list[Shard]]:
    """Returns the whole tensor's shape and shards; no shards if they do not cover it exactly."""
    first = held[0]
    if any(x.dtype != first.dtype for x in held):
        return shape, []
    boxes = [x.box for x in held if x.box and x.shape == shape_of(x.box)]
    if len(boxes) < len(held):
        is_sharded = any(x.box and shape_of(x.box) != shape for x in held)
        shape = first.shape
        boxes = [whole_box(shape)] * len(held)
        are_replicas = not is_sharded and len({x.digest for x in held}) == 1
        if any(x.shape != shape for x in held) or (shape and not are_replicas):
            return shape, []
    firsts: dict[Box, str] = {}
    shards = [
        Shard(box, x.rank, x.name_index)
        for x, box in zip(held, boxes, strict=True)
        if firsts.setdefault(box, x.digest) == x.digest
    ]
    kept = set(firsts)
    if sum(map(volume, kept)) > prod(shape):  # The replicas are cut differently.
        kept = set(disjoint(firsts))
        shards = [x for x in shards if x.box in kept]
    return shape, shards if sum(map(volume, kept)) == prod(shape) else []


def select(
    shapes: Mapping[str, Sequence[int]],
    shards: Mapping[str, TensorShard],
    *,
    elsewhere: Container[str] = (),
    rank: int | None = None,
) -> dict[str, tuple[str, Box]]:
    """Returns the whole tensor and the box to load for each of one rank's own state keys.

    Args:
        shapes: of the tensors that `combine` has listed.
        shards: the parameters whose state this rank keeps, by its own names for them.
        elsewhere: the parameters whose state other ranks keep.
        rank: this rank if the layout is the one that saved the state, and otherwise None.

    Raises:
        UsageError: ``LAYOUT_MISMATCH`` if the layout has changed and the state does not fit it.
    """
    names = names_by_whole(shards)
    taken = {}
    own = {}
    differing = []
    for listed, shape in shapes.items():
        key, _, ending = listed.partition(_OWN)
        writer, _, own_key = ending.partition("/")
        if writer and rank is None:
            if key not in shapes:
                raise not_reshardable(key)
            differing.append(key)
        elif writer == str(rank):
            own[own_key] = listed, whole_box(shape)
        elif not writer and parameter_of(key) in names:
            for name in names[parameter_of(key)]:
                _, whole, box = shards[name]
                if shape and tuple(shape) != whole and shape_of(box) != whole:
                    raise not_reshardable(key)
                taken[renamed(key, name)] = key, box if tuple(shape) == whole else whole_box(shape)
        elif not writer and parameter_of(key) not in elsewhere:
            taken[key] = key, whole_box(shape)
    if differing:
        _LOG.warning(
            "replicas differed in state %s or in its partition, and all now have the first one's",
            differing[0],
        )
    return taken | own


def names_by_whole(shards: Mapping[str, TensorShard]) -> dict[str, list[str]]:
    """Returns a rank's own names for each of its parameters. Tied weights may have several."""
    names: dict[str, list[str]] = {}
    for name, shard in shards.items():
        names.setdefault(shard.name, []).append(name)
    return names


def own_notes(
    notes: Mapping[str, Any], shards: Mapping[str, TensorShard], rank: int
) -> dict[str, Any]:
    """Translates a state's notes from the whole model's parameter names to a rank's own."""
    names = names_by_whole(shards)
    own = dict(notes)
    own["forms"] = {
        renamed(key, name): form
        for key, form in notes.get("forms", {}).items()
        for name in names.get(whole_name(parameter_of(key)), ())
    }
    if GROUPS in notes:
        # Ranks that share a parameter may have learned different values. The first group counts.
        groups = sorted(notes[GROUPS], key=lambda group: rank not in group.get("ranks", ()))
        own[GROUPS] = rename_parameters(groups, lambda name: names.get(whole_name(name), ()))
    return own


def merged_notes(notes: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Merges the notes that `OptimizerState.live` has returned on several ranks."""
    keys = defaultdict[str, set[str]](set)
    forms = dict[str, Any]()
    merged = dict[str, Any]()
    for each in notes:
        forms |= each.get("forms", {})
        for kind, own in each.get("keys", {}).items():
            keys[kind].update(own)
        if GROUPS in each:
            merged.setdefault(GROUPS, []).extend(each[GROUPS])
    if keys:
        merged |= {"keys": {kind: sorted(own) for kind, own in keys.items()}, "forms": forms}
    return merged


def not_reshardable(key: str) -> UsageError:
    """Returns the error for state that fits only the layout that saved it."""
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"state {key} is neither a number nor of its parameter's shape, so it cannot be resharded; "
        "to keep it, start as many ranks as saved it, with the same sharding",
    )
