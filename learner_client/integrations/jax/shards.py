"""Reads and writes a box of an array, on each device that holds a part of it.

No device needs another's data, so any sharding works and nothing is gathered. No call waits for a
device. On the host, a box has its axes in the run's order, and the devices transpose it.

A *box* is a (start, stop) for each axis. An ``order`` lists the array's axes as the run holds them.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import SingleDeviceSharding

from decoupled_diloco.kernels import Floats
from learner_client.model.boxes import Box, index_within, intersection, shape_of, whole_box

Order = tuple[int, ...]


class _Shard(NamedTuple):
    """The box of an array that one device holds."""

    data: jax.Array
    box: Box

    def locate(self, part: Box) -> tuple[int, ...]:
        """Returns the index in ``data`` at which a part of the box begins."""
        return tuple(x.start for x in index_within(part, self.box))


def start_reading(
    leaf: jax.Array, box: Box, order: Order, out: Floats
) -> Iterator[tuple[Floats, jax.Array]]:
    """Yields views that cover ``out``, each with a copy of its values on its way to the host.

    The copies outlive a donation of the leaf. Of several replicas, only one is read.
    """
    for shard in {x.box: x for x in _list_shards(leaf)}.values():
        if (part := intersection(box, shard.box)) is not None:
            with jax.set_mesh(None):  # The script's mesh would forbid work on a single device.
                copy = _slice(shard.data, shard.locate(part), shape_of(part), order)
            copy.copy_to_host_async()
            yield _narrow(out, box, part, order), copy


def write_box(
    leaf: jax.Array, box: Box, order: Order, published: Floats, pushed: Floats | None = None
) -> jax.Array:
    """Returns a leaf whose box holds ``published``, plus its change since ``pushed`` if given.

    ``published`` holds the run's merged values, and ``pushed`` those that this learner had sent for
    that merge. The change since then is local training, which is thus kept.
    """
    # JAX may read its arguments after the learner has reused their memory, so it gets copies.
    sources = (
        [published.astype(leaf.dtype)] if pushed is None else [published.copy(), pushed.copy()]
    )
    results = []
    for shard in _list_shards(leaf):
        if (part := intersection(box, shard.box)) is None:
            results.append(shard.data)
            continue
        values = [_narrow(source, box, part, order) for source in sources]
        with jax.set_mesh(None):
            results.append(_update(shard.data, shard.locate(part), order, *values))
    if not leaf.committed:  # It is its own only shard; see `_list_shards`.
        return results[0]
    return jax.make_array_from_single_device_arrays(leaf.shape, leaf.sharding, results)


def copy_first(leaf: jax.Array) -> jax.Array:
    """Copies one element. It is ready once the leaf is, and outlives a donation of the leaf."""
    data = _list_shards(leaf)[0].data
    with jax.set_mesh(None):
        return _slice(data, (0,) * leaf.ndim, (1,) * leaf.ndim, tuple(range(leaf.ndim)))


def _list_shards(leaf: jax.Array) -> list[_Shard]:
    # An array that is not committed to a device must stay so, or jit would compile the step again.
    if not leaf.committed:
        return [_Shard(leaf, whole_box(leaf.shape))]
    shards = []
    for shard in leaf.addressable_shards:
        box = tuple(at.indices(n)[:2] for at, n in zip(shard.index, leaf.shape, strict=True))
        shards.append(_Shard(_drop_mesh(shard.data, shard.device), box))
    return shards


def _drop_mesh(data: jax.Array, device: jax.Device) -> jax.Array:
    """Returns a shard's data with a plain single-device sharding, without a copy.

    On a mesh of one device, only some shards name the mesh, and each kind would be compiled anew.
    """
    if isinstance(data.sharding, SingleDeviceSharding):
        return data
    sharding = SingleDeviceSharding(device, memory_kind=data.sharding.memory_kind)
    return jax.make_array_from_single_device_arrays(data.shape, sharding, [data])


def _narrow(values: Floats, box: Box, part: Box, order: Order) -> Floats:
    """Returns the view of ``part`` in a host array that holds ``box``, transposed to ``order``."""
    index = index_within(part, box)
    return values[tuple(index[axis] for axis in order)] if order else values


@partial(jax.jit, static_argnames=("shape", "order"))
def _slice(
    data: jax.Array, start: tuple[int, ...], shape: tuple[int, ...], order: Order
) -> jax.Array:
    return jnp.copy(jax.lax.dynamic_slice(data, start, shape).transpose(order))


# Where a scalar is overwritten, the unused argument still selects the device.
@partial(jax.jit, static_argnames="order", keep_unused=True)
def _update(
    data: jax.Array,
    start: tuple[int, ...],
    order: Order,
    published: jax.Array,
    pushed: jax.Array | None = None,
) -> jax.Array:
    inverse = np.argsort(order).tolist()
    values = published.transpose(inverse)
    if pushed is not None:
        now = jax.lax.dynamic_slice(data, start, values.shape).astype(jnp.float32)
        values = (now - pushed.transpose(inverse)) + values
    return jax.lax.dynamic_update_slice(data, values.astype(data.dtype), start)
