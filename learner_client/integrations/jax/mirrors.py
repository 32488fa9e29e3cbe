"""Finds the parts of a pytree that *mirror* the parameters: they have their names and shapes.

Adam's moments are mirrors, and so are copies of the weights. An *anchor* is a copy from which an
optimizer computes the weights, so it must move with the fleet's updates. An *origin* is a copy from
which an optimizer measures how far the weights have moved, so it must stay in place.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

import jax
import jax.numpy as jnp
import numpy as np

from learner_client.integrations.jax.shards import read_sample
from learner_client.integrations.jax.trees import Leaf, PyTree

ANCHORS: Final = {
    "COCOBState": "init_particles",
    "MadgradState": "x0",
    "MechanicState": "x0",
    "SAMState": "cache",
}
"""The field that holds the anchor, by the class of optax's state."""
ORIGINS: Final = {
    "DoGState": "init_params",
    "DoWGState": "init_params",
    "ProdigyState": "params0",
}
"""Likewise for the origin."""

Mirrors = dict[str, dict[str, str]]
"""For the path of each mirror, the name of each leaf's parameter by the leaf's own name."""


def find_mirrors(leaves: Mapping[str, Leaf], params: Mapping[str, jax.Array]) -> Mirrors:
    """Matches each floating-point array with the parameter whose name its own ends in."""
    mirrors: Mirrors = {}
    for name, leaf in leaves.items():
        if not isinstance(leaf, jax.Array) or not jnp.issubdtype(leaf.dtype, jnp.floating):
            continue
        parts = name.split(".")
        for start in range(len(parts)):
            ending = ".".join(parts[start:])
            if ending in params and params[ending].shape == leaf.shape:
                mirrors.setdefault(".".join(parts[:start]), {})[name] = ending
                break
    return mirrors


def find_fields(state: PyTree, fields: Mapping[str, str], prefix: str = "") -> Iterator[str]:
    """Yields the paths of the `ANCHORS` or `ORIGINS` in optax's state, also inside wrappers."""

    def has_field(node: object) -> bool:
        return type(node).__name__ in fields

    for path, node in jax.tree.leaves_with_path(state, is_leaf=has_field):
        if has_field(node):
            inside = prefix + "".join(f"{jax.tree_util.keystr((x,), simple=True)}." for x in path)
            yield inside + fields[type(node).__name__]
            yield from find_fields(node._asdict(), fields, inside)


def holds_weights(
    mirror: Mapping[str, str], leaves: Mapping[str, Leaf], params: Mapping[str, jax.Array]
) -> bool:
    """Whether a mirror equals the parameters, judged by a sample of the largest that is not 0."""
    for name in sorted(mirror, key=lambda name: -leaves[name].size):
        parameter = params[mirror[name]]
        if (weights := read_sample(parameter)).any():
            narrow = min(parameter.dtype, leaves[name].dtype, key=lambda dtype: dtype.itemsize)
            return np.array_equal(read_sample(leaves[name]).astype(narrow), weights.astype(narrow))
    return False
