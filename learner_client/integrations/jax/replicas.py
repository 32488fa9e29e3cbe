"""Keeps the copies equal in a tree from ``flax.jax_utils.replicate``.

Such a tree has one copy for each device along the first axis of every leaf. The run takes them for
different weights, so its updates would move them apart, and ``pmap`` never compares them.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Final

import jax
import jax.numpy as jnp
import numpy as np

from learner_client.integrations.jax.shards import place_like, read_sample

_LOG: Final = logging.getLogger("learner_client")


def are_replicated(leaves: Collection[jax.Array]) -> bool:
    """Whether every leaf stacks equal copies, one on each device. If so, it warns of the cost."""
    if not all(map(_is_stacked, leaves)):
        return False
    samples = [[read_sample(x.data) for x in leaf.addressable_shards] for leaf in leaves]
    are_equal = all(np.array_equal(first, x) for first, *others in samples for x in others)
    if is_replicated := are_equal and any(first.any() for first, *_ in samples):
        _LOG.warning(
            "params holds a replica for each device along its first axis, so the run stores and "
            "sends the model %d times, and each update sets all replicas to the first; to avoid "
            "that, pass one copy with a replicated sharding, and use in_axes=None or jax.shard_map",
            len(samples[0]),
        )
    return is_replicated


def repeat_first(leaf: jax.Array) -> jax.Array:
    """Returns a leaf in which every copy has the values of the first."""
    return place_like(leaf, _repeat_first(leaf))


def _is_stacked(leaf: jax.Array) -> bool:
    num_devices = len(leaf.devices())
    has_row_each = num_devices > 1 and leaf.shape[:1] == (num_devices,)
    return bool(has_row_each and leaf.sharding.shard_shape(leaf.shape)[0] == 1)


@jax.jit  # type: ignore[untyped-decorator]
def _repeat_first(leaf: jax.Array) -> jax.Array:
    return jnp.broadcast_to(leaf[:1], leaf.shape)
