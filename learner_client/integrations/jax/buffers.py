"""Lets the run average a pytree of statistics, as it does the buffers of a PyTorch model."""

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Final

import jax
import jax.numpy as jnp
import torch
from torch import nn

from decoupled_diloco.errors import invalid
from learner_client.errors import some_of
from learner_client.integrations.jax.trees import Tree, convert_like, is_key, to_torch
from learner_client.model.module_buffers import ModuleBuffers

_LOG: Final = logging.getLogger("learner_client")


def name_buffers(
    tree: Tree, rename: Callable[[str], str] | None, parameters: Collection[str]
) -> dict[str, str]:
    """Returns the leaves' names by their names in the run, which the parameters must not have.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a leaf that cannot be averaged, or a name that is taken.
    """
    names: dict[str, str] = {}
    for own, leaf in tree.leaves.items():
        name = own if rename is None else rename(own)
        if not own or not isinstance(leaf, jax.Array) or is_key(leaf):
            raise invalid(
                f"buffers has a {type(leaf).__name__} at {own!r}; pass a pytree of JAX arrays, "
                "such as variables['batch_stats'], and put random keys into private"
            )
        if name in names or name in parameters:
            raise invalid(
                f"the buffer {own!r} is called {name!r} in the run, as another leaf is; pass "
                "buffers={'batch_stats': ...} to give the buffers a prefix"
            )
        names[name] = own
    return names


class TreeBuffers(ModuleBuffers):
    """Reads and replaces the leaves of a pytree, whose ``names`` come from `name_buffers`."""

    def __init__(self, tree: Tree, names: Mapping[str, str]) -> None:
        super().__init__(nn.Module())
        self._tree = tree
        self._names = names
        self._copies: dict[str, jax.Array] | None = None

    def read_ahead(self) -> bool:
        """Starts the copy for a `read` at the next step, so that no step waits for a device."""
        self._copies = self._copy()
        return True

    def read(self, *, was_started: bool = False) -> tuple[dict[str, torch.Tensor], list[str]]:
        """See `ModuleBuffers.read`."""
        copies = self._copies if was_started and self._copies is not None else self._copy()
        self._copies = None
        omitted = [name for name in self._names if name not in copies]
        return {name: to_torch(copy) for name, copy in copies.items()}, omitted

    def write(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Replaces the leaves of these names; those that do not fit are reported."""
        self._copies = None
        unfit = []
        for name, values in tensors.items():
            leaf = self._tree.leaves[self._names[name]] if name in self._names else None
            if leaf is None or leaf.shape != values.shape:
                unfit.append(name)
            else:
                self._tree.replace(self._names[name], convert_like(leaf, values))
        if unfit:
            _LOG.warning("the run's buffers %s fit no leaf of buffers", some_of(sorted(unfit)))

    def _sizes(self) -> dict[str, int | None]:
        return {name: self._tree.leaves[own].nbytes for name, own in self._names.items()}

    def _copy(self) -> dict[str, jax.Array]:
        """Returns copies that outlive a donation, on their way to the host."""
        self._tree.check_alive()
        shared = self._shared(self._sizes())
        copies = {name: jnp.copy(self._tree.leaves[self._names[name]]) for name in shared}
        for copy in copies.values():
            copy.copy_to_host_async()
        return copies
