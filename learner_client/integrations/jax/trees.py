"""Holds a script's pytree by the names of its leaves, and moves whole leaves to and from torch.

The script and the learner pass the tree back and forth. After the learner has replaced a leaf, the
script must `Tree.take` the tree before its next step, or that step would undo the fleet's update.
"""

from collections import Counter
from collections.abc import Mapping, MutableMapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import torch

from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from learner_client.core.progress import note_progress
from learner_client.integrations.jax.shards import place_like, read_whole

type PyTree = Any
type Leaf = Any
"""An array of JAX or NumPy, or a Python number."""


class Tree:
    """The newest value of a pytree. Arrays are immutable, so the learner replaces leaves here.

    Args:
        label: what messages call it, which is also the learner's attribute for it.

    Attributes:
        leaves: by their dotted paths.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` in a job of several processes, ``CONFIG_INVALID`` if two
            leaves have the same name.
    """

    def __init__(self, label: str, value: PyTree) -> None:
        if (count := jax.process_count()) > 1:
            raise conflict(
                f"this JAX job has {count} processes, but one process must hold the whole model; "
                "leave out jax.distributed.initialize(), and make each host a learner of its own"
            )
        self.label = label
        self._structure = jax.tree.structure(value)
        self._is_taken = True
        self._last_taken: PyTree = None
        self._taken_ids: list[int] = []
        self.leaves = _name_leaves(label, value)

    @property
    def is_deleted(self) -> bool:
        """Whether the script has donated any leaf since it passed the tree."""
        return any(isinstance(x, jax.Array) and x.is_deleted() for x in self.leaves.values())

    def take(self) -> PyTree:
        """Returns the pytree to the script."""
        self._is_taken = True
        self._last_taken = self._structure.unflatten(self.leaves.values())
        self._taken_ids = list(map(id, self.leaves.values()))
        return self._last_taken

    def refill(self) -> None:
        """Puts the newest leaves into the pytree that the script took last, if that is a dict.

        A dict in which the script has replaced a leaf stays as it is.
        """
        taken = self._last_taken
        if self._is_taken or not isinstance(taken, MutableMapping):
            return
        if list(map(id, jax.tree.leaves(taken))) == self._taken_ids:
            taken.update(self.take())

    def replace(self, name: str, leaf: Leaf) -> None:
        """Sets a leaf, which the script must then take."""
        self.leaves[name] = leaf
        self._is_taken = False

    def accept(self, value: PyTree) -> None:
        """Stores the result of a training step.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if that step has ignored replaced leaves, or is being
                traced. ``LAYOUT_MISMATCH`` if the tree has another structure.
        """
        leaves, structure = jax.tree.flatten(value)
        if any(isinstance(leaf, jax.core.Tracer) for leaf in leaves):
            raise conflict(
                "learner.step cannot be traced; call it outside jit and scan, with their results"
            )
        if not self._is_taken:
            raise conflict(
                f"the loop has trained on outdated {self.label}, which would undo the fleet's "
                "work; write `params, opt_state = learner.step(...)`, and `params, opt_state = "
                "learner.state` after entering, batches, wait_synced and adopt_published"
            )
        if structure != self._structure:
            raise UsageError(
                Reason.LAYOUT_MISMATCH,
                f"{self.label} has another structure than when the learner was made; pass "
                "params, opt_state and any buffers and private in this order, with the same "
                "containers and leaves",
            )
        self._last_taken = None  # It would keep the previous step's arrays alive.
        self.leaves = dict(zip(self.leaves, leaves, strict=True))
        self.check_alive()

    def check_alive(self) -> None:
        """Raises ``CONFIG_CONFLICT`` if `is_deleted`."""
        if self.is_deleted:
            raise conflict(
                f"the arrays of {self.label} have been donated; pass the results of each "
                "training step to learner.step before any other call of the learner"
            )

    def copy_to_host(self) -> dict[str, torch.Tensor]:
        """Returns a copy of each whole leaf, under the label and its name."""
        return {f"{self.label}.{name}": to_torch(leaf) for name, leaf in self.leaves.items()}

    def check_fit(self, saved: Mapping[str, torch.Tensor]) -> None:
        """Raises ``LAYOUT_MISMATCH`` unless tensors have the keys and shapes of `copy_to_host`."""
        here = {f"{self.label}.{k}": np.shape(_unwrap_key(x)) for k, x in self.leaves.items()}
        there = {key: tuple(tensor.shape) for key, tensor in saved.items()}
        for key in here | there:
            if here.get(key) != there.get(key):
                raise UsageError(
                    Reason.LAYOUT_MISMATCH,
                    f"the saved state is of another model or optimizer: {key} is "
                    f"{there.get(key, 'missing')} there, and {here.get(key, 'missing')} here",
                )

    def load(self, saved: Mapping[str, torch.Tensor]) -> list[str]:
        """Undoes `copy_to_host`. Returns the keys that are missing or have another shape."""
        unfit = []
        for name, leaf in self.leaves.items():
            key = f"{self.label}.{name}"
            if key in saved and saved[key].shape == np.shape(_unwrap_key(leaf)):
                self.replace(name, convert_like(leaf, saved[key]))
            else:
                unfit.append(key)
        return unfit


def convert_like(leaf: Leaf, tensor: torch.Tensor) -> Leaf:
    """Returns a copy of a CPU tensor, with the dtype, the sharding and the layout of a leaf."""
    note_progress()  # Keeps a long series of copies from counting as a hang.
    # The detour over bytes serves the dtypes that NumPy itself lacks, such as bfloat16.
    data = tensor.detach().reshape(-1).view(torch.uint8).numpy()
    values = data.view(jnp.dtype(str(tensor.dtype).removeprefix("torch."))).reshape(tensor.shape)
    if isinstance(leaf, int | float):
        return values.item()
    values = values.astype(_unwrap_key(leaf).dtype)
    if not isinstance(leaf, jax.Array):
        return values
    if is_key(leaf):
        values = jax.random.wrap_key_data(values, impl=jax.random.key_impl(leaf))
    # Committing an array to its device would make jit compile again, or refuse it beside a mesh.
    placed = jax.device_put(values, leaf.sharding if leaf.committed else None)
    return placed if is_key(leaf) else place_like(leaf, placed)


def to_torch(leaf: Leaf) -> torch.Tensor:
    """Returns a copy of a whole leaf on the CPU; of a random key, its data."""
    note_progress()  # Keeps a long series of copies from counting as a hang.
    values = _unwrap_key(leaf) if isinstance(leaf, jax.Array) else np.asarray(leaf)
    tensor = torch.empty(values.size, dtype=getattr(torch, values.dtype.name), device="cpu")
    out = tensor.view(torch.uint8).numpy().view(values.dtype).reshape(values.shape)
    if isinstance(values, jax.Array):
        read_whole(values, out)
    else:
        out[...] = values
    return tensor.view(values.shape)


def is_key(leaf: Leaf) -> bool:
    """Whether a leaf is a result of ``jax.random.key``."""
    return isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _unwrap_key(leaf: Leaf) -> Leaf:
    return jax.random.key_data(leaf) if is_key(leaf) else leaf


def _name_leaves(label: str, value: PyTree) -> dict[str, Leaf]:
    """Returns the leaves by dotted path, without the ``.value`` of wrappers like ``nnx.Param``."""
    found = jax.tree.leaves_with_path(value)
    num_children = Counter(path[:-1] for path, _ in found)
    leaves = {}
    for path, leaf in found:
        is_boxed = len(path) > 1 and str(path[-1]) == ".value" and num_children[path[:-1]] == 1
        name = jax.tree_util.keystr(path[:-1] if is_boxed else path, simple=True, separator=".")
        if name in leaves:
            raise invalid(f"{label} has two leaves called {name!r}; rename one")
        leaves[name] = leaf
    return leaves
