"""Decides which rank takes which part of an optimizer's state, from files and from peers alike.

In the layout that saved it, each rank gets back exactly what it had. Any other layout cuts its
shards from whole tensors. State that forms no whole tensor, or in which a rank differs from its
replicas, is that rank's *own*, and is listed as ``KEY@rank-R/OWN_KEY``.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from math import prod
from typing import Any, Final, NamedTuple

from decoupled_diloco.errors import Reason, UsageError
from learner_client.model.boxes import disjoint, volume
from learner_client.model.inner_state import PREFIX, parameter_of
from learner_client.model.views import whole_name

_LOG: Final = logging.getLogger("learner_client")
_OWN: Final = "@rank-"

Box = list[list[int]]
"""Start and stop in each dimension of the whole tensor."""

Kind = tuple[Sequence[int], str, str]
"""The shape, dtype and digest of a rank's tensor. The digest is empty if it has no replica."""


class TensorShard(NamedTuple):
    """A rank's box of a tensor, which has this name and shape in the whole model."""

    name: str
    shape: list[int]
    box: Box


class Piece(NamedTuple):
    """A box of a whole tensor, and a rank's own key for it."""

    rank: int
    key: str
    box: Box


class Whole(NamedTuple):
    """A whole tensor. Pieces with the same box are verified to be equal."""

    shape: list[int]
    dtype: str
    pieces: list[Piece]


def whole_box(shape: Sequence[int]) -> Box:
    """Returns the box of a tensor that is not sharded."""
    return [[0, size] for size in shape]


def shape_of(box: Box) -> list[int]:
    """Returns the shape of the tensor that holds a box."""
    return [stop - start for start, stop in box]


def renamed(key: str, name: str) -> str:
    """Returns a key of the state with another name for its parameter."""
    prefix = PREFIX if key.startswith(PREFIX) else ""
    return prefix + name + key.removeprefix(prefix).removeprefix(parameter_of(key))


def combine(
    shards: Sequence[Mapping[str, TensorShard]], states: Sequence[Mapping[str, Kind]]
) -> dict[str, Whole]:
    """Returns the tensors that hold the states of all ranks.

    Args:
        shards: each rank's parameters, by its own names for them.
        states: each rank's state, by its own keys.
    """
    alone: dict[str, list[tuple[Whole, TensorShard | None, str]]] = defaultdict(list)
    for rank, state in enumerate(states):
        for key, (shape, dtype, digest) in state.items():
            shard = shards[rank].get(parameter_of(key))
            own = Whole(list(shape), dtype, [Piece(rank, key, whole_box(shape))])
            alone[key if shard is None else renamed(key, shard.name)].append((own, shard, digest))
    found = {}
    for key, held in alone.items():
        if (whole := _joined(held)) is not None:
            found[key] = whole
        joined = {x[:2] for x in whole.pieces} if whole else set()
        for own, _, _ in held:
            if (piece := own.pieces[0])[:2] not in joined:
                found[f"{key}{_OWN}{piece.rank}/{piece.key}"] = own
    return found


def _joined(held: Sequence[tuple[Whole, TensorShard | None, str]]) -> Whole | None:
    """Returns the whole tensor that the first replica of each box forms, if they form one."""
    first, shard, _ = held[0]
    if any(own.dtype != first.dtype for own, _, _ in held):
        return None
    if shard and first.shape and all(x and own.shape == shape_of(x.box) for own, x, _ in held):
        shape, boxes = shard.shape, [x.box for _, x, _ in held if x]
    else:
        shape, boxes = first.shape, [whole_box(first.shape)] * len(held)
        is_sharded = any(x and shape_of(x.box) != x.shape for _, x, _ in held)
        if any(own.shape != shape for own, _, _ in held) or (
            shape and (is_sharded or len({digest for _, _, digest in held}) > 1)
        ):
            return None
    firsts: dict[Any, str] = {}
    pieces = [
        own.pieces[0]._replace(box=box)
        for (own, _, digest), box in zip(held, boxes, strict=True)
        if firsts.setdefault(tuple(map(tuple, box)), digest) == digest
    ]
    kept = set(firsts)
    if sum(map(volume, kept)) > prod(shape):  # The replicas are cut differently.
        kept = set(disjoint(firsts))
        pieces = [x for x in pieces if tuple(map(tuple, x.box)) in kept]
    return Whole(shape, first.dtype, pieces) if sum(map(volume, kept)) == prod(shape) else None


def select(
    shapes: Mapping[str, Sequence[int]],
    shards: Mapping[str, TensorShard],
    *,
    elsewhere: Container[str] = (),
    rank: int | None = None,
) -> dict[str, tuple[str, Box]]:
    """Returns the tensor and the box that one rank takes, by its own key for them.

    Args:
        shapes: of the tensors that `combine` has listed.
        shards: the parameters whose state this rank keeps, by its own names for them.
        elsewhere: the parameters whose state other ranks keep.
        rank: this rank if the layout is the one that saved the state, and otherwise None.

    Raises:
        UsageError: ``LAYOUT_MISMATCH`` if the layout has changed and the state does not fit it.
    """
    names = names_by_whole(shards)
    taken, own, differing = {}, {}, []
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
                if shape and list(shape) != whole and shape_of(box) != whole:
                    raise not_reshardable(key)
                taken[renamed(key, name)] = key, box if list(shape) == whole else whole_box(shape)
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


def own_forms(forms: Mapping[str, Any], shards: Mapping[str, TensorShard]) -> dict[str, Any]:
    """Returns the forms of a state in the whole model by a rank's own keys."""
    names = names_by_whole(shards)
    return {
        renamed(key, name): form
        for key, form in forms.items()
        for name in names.get(whole_name(parameter_of(key)), ())
    }


def merged_notes(notes: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns the notes of `OptimizerState.live` that cover the states of several ranks."""
    keys, forms = defaultdict[str, set[str]](set), dict[str, Any]()
    for each in notes:
        forms |= each.get("forms", {})
        for kind, own in each.get("keys", {}).items():
            keys[kind].update(own)
    return {"keys": {k: sorted(x) for k, x in keys.items()}, "forms": forms} if keys else {}


def not_reshardable(key: str) -> UsageError:
    """Returns the error for state that fits only the layout that saved it."""
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"state {key} is neither a number nor of its parameter's shape, so it cannot be resharded; "
        "to keep it, start as many ranks as saved it, with the same sharding",
    )
