"""Reads and writes a box of an array, on each device that holds a part of it.

No device needs another's data, so any sharding works and nothing is gathered. No call waits for a
device. On the host, a box has its axes in the run's order, and the devices transpose it.

A *box* is a (start, stop) for each axis. An ``order`` lists the array's axes as the run holds them.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from decoupled_diloco.kernels import Floats
from learner_client.model.boxes import Box, index_within, intersection, shape_of, whole_box

Order = tuple[int, ...]

_SAMPLE_SIZE: Final = 64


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
                copy = _slice(
                    _to_device_memory(shard.data), shard.locate(part), shape_of(part), order
                )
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
            updated = _update(_to_device_memory(shard.data), shard.locate(part), order, *values)
            results.append(place_like(shard.data, updated))
    if not leaf.committed:  # It is its own only shard; see `_list_shards`.
        return results[0]
    return jax.make_array_from_single_device_arrays(leaf.shape, leaf.sharding, results)


def copy_first(leaf: jax.Array) -> jax.Array:
    """Copies one element. It is ready once the leaf is, and outlives a donation of the leaf."""
    with jax.set_mesh(None):
        data = _to_device_memory(_list_shards(leaf)[0].data)
        return _slice(data, (0,) * leaf.ndim, (1,) * leaf.ndim, tuple(range(leaf.ndim)))


def read_whole(leaf: jax.Array, out: npt.NDArray[Any]) -> None:
    """Copies a leaf to the host, one shard at a time, and waits for it.

    JAX keeps the result of ``np.asarray`` for as long as the array lives. So each shard is read
    through a second array on the same memory, which ends here.
    """
    for data, box in {x.box: x for x in _list_shards(leaf)}.values():
        twin = jax.make_array_from_single_device_arrays(data.shape, data.sharding, [data])
        out[index_within(box, whole_box(leaf.shape))] = np.asarray(twin)


def read_sample(leaf: jax.Array) -> Floats:
    """Returns a few elements from the start of a leaf, and waits for them."""
    sizes = [*(1 for _ in leaf.shape[1:]), _SAMPLE_SIZE]
    box = whole_box(tuple(map(min, leaf.shape, sizes)))
    out = np.empty(shape_of(box), np.float32)
    for view, copy in start_reading(leaf, box, tuple(range(leaf.ndim)), out):
        view[...] = np.asarray(copy)
    return out


def shift(leaf: jax.Array, before: jax.Array, after: jax.Array) -> jax.Array:
    """Returns ``leaf + (after - before)``, with the leaf's dtype and placement."""
    own = _to_device_memory(leaf)
    ends = [_to_device_memory(x) for x in (before, after)]
    if own.committed:
        ends = [jax.device_put(x, own.sharding) for x in ends]
    return place_like(leaf, _shift(own, *ends))


def place_like(leaf: jax.Array, values: jax.Array) -> jax.Array:
    """Returns an array with a leaf's sharding, kind of memory and layout."""
    if not leaf.committed:
        return values
    # Asking for a layout runs a program on the device, so only an unusual layout is asked for.
    if values.sharding != leaf.sharding:
        values = jax.device_put(values, leaf.sharding)
    return values if values.format == leaf.format else jax.device_put(values, leaf.format)


def _to_device_memory(array: jax.Array) -> jax.Array:
    """Returns an array that may be offloaded to the host where a device can compute with it."""
    kind = next(iter(array.devices())).default_memory().kind
    if array.sharding.memory_kind == kind:
        return array
    return jax.device_put(array, array.sharding.with_memory_kind(kind))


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
    if jax.sharding.is_single_device_sharding(data.sharding):
        return data
    sharding = jax.sharding.make_single_device_sharding(
        device, memory_kind=data.sharding.memory_kind
    )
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


@jax.jit  # type: ignore[untyped-decorator]
def _shift(leaf: jax.Array, before: jax.Array, after: jax.Array) -> jax.Array:
    move = after.astype(jnp.float32) - before.astype(jnp.float32)
    return (leaf + move).astype(leaf.dtype)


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
