"""Refuses batch statistics and master weights in a tree where they would spoil the model.

The outer optimizer can drive a variance in ``params`` below zero, and statistics in a tree that the
run does not hold are missing from its model. Master weights outside ``params`` undo every update.
"""

import contextlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

import numpy as np
import torch

from decoupled_diloco.errors import UsageError, conflict, invalid
from learner_client.errors import some_of
from learner_client.integrations.jax.shards import read_sample
from learner_client.integrations.jax.state import find_mirrors, holds_weights
from learner_client.integrations.jax.trees import Leaf, Tree
from learner_client.services.undone_updates import SurvivalCheck

_VARIANCE: Final = re.compile(r"(?<![a-z])var(?:iance)?(?![a-z])")
"""Matches the names of Flax, Haiku and Keras: ``var``, ``var_ema`` and ``moving_variance``."""


def check_statistics(
    params: Tree, local: Iterable[Tree], buffers: Tree, declared: Collection[str]
) -> None:
    """Raises ``CONFIG_INVALID`` for batch statistics outside ``buffers``.

    The ``local`` trees are those that the run does not hold. They may copy the parameters and the
    buffers. A leaf whose full name is ``declared`` in ``axes`` is trained.
    """
    misplaced = {params.label: [name for name in _variances(params.leaves) if name not in declared]}
    for tree in () if _variances(buffers.leaves) else local:
        mirrors = find_mirrors(tree.leaves, params.leaves).values()
        misplaced[tree.label] = sorted(set(_variances(tree.leaves)).difference(*mirrors))
    for label, names in misplaced.items():
        if names:
            raise invalid(
                f"{label} holds the batch statistics {some_of(names)}, which would spoil the run's "
                "model there; pass them as buffers, or name each in axes if gradients train it"
            )


def _variances(leaves: Mapping[str, Leaf]) -> list[str]:
    """Returns the names of the arrays that are a variance with a mean beside it."""
    named = (name for name, leaf in leaves.items() if _VARIANCE.search(name) and np.ndim(leaf))
    return sorted(name for name in named if _VARIANCE.sub("mean", name) in leaves)


class CopyCheck:
    """Finds out whether the loop computes its parameters from a copy of the weights.

    At the start, such a copy looks like an average or a reference model, which are harmless. Master
    weights show at the first step that moves the parameters. Any other such copy shows when it has
    undone a few updates. The check waits for the devices, so it is idle if there is no copy.

    Args:
        copies: each unknown copy, as its tree and the parameter's name by each leaf's.
    """

    def __init__(self, params: Tree, copies: Iterable[tuple[Tree, Mapping[str, str]]]) -> None:
        self._params = params
        self._undecided = list(copies)
        names = [name for _, mirror in self._undecided for name in mirror.values()]
        self._name = max(names, key=lambda name: params.leaves[name].size, default=None)
        self._first = None if self._name is None else self._read()
        self._survival = SurvivalCheck()

    @contextlib.contextmanager
    def around_write(self, fragment: int, name: str) -> Iterator[None]:
        """Returns a context in which an update replaces the first elements of a parameter."""
        if name == self._name:
            self._survival.before_write(fragment, {name}, name, self._read)
        yield
        self._survival.after_write()

    def on_step(self, *, is_restarted: bool) -> None:
        """Checks a step's result. Raises ``CONFIG_CONFLICT`` if it came from a copy."""
        if is_restarted:  # An earlier process has decided, and an average may have caught up.
            self._undecided = []
        if self._undecided and self._first is not None and not self._read().equal(self._first):
            for tree, mirror in self._undecided:
                if self._is_master(tree, mirror):
                    raise _conflict(f"{tree.label} holds master weights, such as {min(mirror)!r}")
            self._undecided = []
        try:
            self._survival.on_step()
        except UsageError:
            raise _conflict(f"the step computes {self._name!r} from a copy") from None

    def _is_master(self, tree: Tree, mirror: Mapping[str, str]) -> bool:
        """Whether the parameters are these leaves, rounded. A plain copy has no further bits."""
        params = self._params.leaves
        name = max(mirror, key=lambda name: tree.leaves[name].size)
        is_exact = np.array_equal(read_sample(tree.leaves[name]), read_sample(params[mirror[name]]))
        return not is_exact and holds_weights(mirror, tree.leaves, params)

    def _read(self) -> torch.Tensor:
        assert self._name is not None, "there is a copy"
        return torch.from_numpy(read_sample(self._params.leaves[self._name]))


def _conflict(cause: str) -> UsageError:
    return conflict(
        f"{cause}, which undoes the fleet's updates; pass the weights from which the step begins "
        "as params, and cast them inside the step"
    )
