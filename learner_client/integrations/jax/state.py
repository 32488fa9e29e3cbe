"""Brings pytrees into checkpoints and snapshots, and the optimizer's to recovering peers."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Final

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.outline import Tensors
from learner_client.checkpoint.registry import Extent, Registry
from learner_client.checkpoint.stateful import Stateful
from learner_client.checkpoint.training_state import TrainingState
from learner_client.data.position import DataPosition
from learner_client.integrations.jax.trees import Leaf, PyTree, Tree, convert_like
from learner_client.model.inner_state import check_finite

_LOG: Final = logging.getLogger("learner_client")


class TreeState:
    """The ``InnerState`` of an optax optimizer, or of any other pytree of arrays and numbers.

    Attributes:
        tree: holds the state.

    Raises:
        UsageError: ``CONFIG_INVALID`` for any other leaf, and for a schedule-free optimizer.
    """

    def __init__(self, opt_state: PyTree) -> None:
        for node in jax.tree.leaves(opt_state, is_leaf=_is_schedule_free):
            if _is_schedule_free(node):
                raise UsageError(
                    Reason.CONFIG_INVALID,
                    "a schedule-free optimizer keeps weights in its state, which the fleet's "
                    "updates would not reach; use another, with a schedule over learner.progress",
                )
            if not isinstance(node, jax.Array | np.ndarray | np.generic | int | float):
                raise UsageError(
                    Reason.CONFIG_INVALID,
                    f"opt_state holds a {type(node).__name__}, which cannot be saved; pass the "
                    "result of optimizer.init(params)",
                )
        self.tree = Tree("opt_state", opt_state)

    def capture(self) -> Tensors:
        """Returns a copy of each leaf on the host, by name."""
        return self.tree.copy_to_host()

    def restore(self, state: Mapping[str, torch.Tensor]) -> None:
        """Loads a result of `capture`. If it does not fit or is not finite, nothing changes."""
        self.tree.check_fit(state)
        check_finite(state)
        self.tree.load(state)

    def repair(self) -> None:
        """Sets the leaves that are not finite to zero.

        The nearest step count begins again too, or Adam's bias correction would not fit the zeros.
        """
        leaves = self.tree.leaves
        broken = [name for name, leaf in leaves.items() if _is_broken(leaf)]
        counts = [name for name in leaves if name.rpartition(".")[2] == "count"]
        reset = set(broken)
        for name in broken:
            enclosing_counts = (x for x in counts if name.startswith(x.removesuffix("count")))
            reset.add(max(enclosing_counts, key=len, default=name))
        for name in reset:
            zeros = torch.zeros(np.shape(leaves[name]), device="cpu")
            self.tree.replace(name, convert_like(leaves[name], zeros))


class TreeRegistry(Registry):
    """Collects a checkpoint's contents from pytrees. Files hold whole leaves, for any sharding."""

    def __init__(
        self,
        params: Tree,
        state: TreeState,
        stateful: Mapping[str, Stateful] | None,
        position: DataPosition,
    ) -> None:
        # The base class gets an empty model. `_copy` and `restore` handle the parameters instead.
        super().__init__(nn.Module(), state, stateful, position, None)
        self._params = params
        self._opt_state = state.tree

    @property
    def is_stateless(self) -> bool:
        """Whether the optimizer keeps no state."""
        return not self._opt_state.leaves

    @property
    def can_capture(self) -> bool:
        """False, with a warning, if the loop has ended between a donation and ``step``."""
        if is_deleted := self._params.is_deleted or self._opt_state.is_deleted:
            _LOG.warning(
                "no last checkpoint is written, because the learner's arrays have been donated; "
                "call learner.step before leaving the loop"
            )
        return not is_deleted

    def restore(self, main: TrainingState, path: Location, extent: Extent) -> None:
        """Loads a checkpoint. With the extent "published", the weights stay as they are."""
        self._params.check_fit(main.model)
        super().restore(main, path, extent)
        if extent != "published":
            self._params.load(main.model)

    def _copy(
        self, model: Tensors, inner: Tensors, extra: Tensors, *, may_overlap: bool
    ) -> TrainingState:
        """Adds the parameters to the host copy from which a checkpoint is written."""
        state = super()._copy(model, inner, extra, may_overlap=may_overlap)
        state.model.update(self._params.copy_to_host())
        return state

    def _copied_sizes(self, merged: Collection[str]) -> dict[str, int]:
        """Returns the bytes that a checkpoint copies to the host, which are both whole trees."""
        trees = {"params": self._params, "opt_state": self._opt_state}
        return {
            label: sum(getattr(leaf, "nbytes", 0) for leaf in tree.leaves.values())
            for label, tree in trees.items()
        }


def _is_schedule_free(node: object) -> bool:
    return type(node).__name__ == "ScheduleFreeState"


def _is_broken(leaf: Leaf) -> bool:
    return jnp.issubdtype(jnp.result_type(leaf), jnp.inexact) and not jnp.isfinite(leaf).all()
