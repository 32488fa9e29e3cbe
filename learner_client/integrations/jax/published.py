"""Loads a run's published (merged) model into a pytree, once or for each evaluation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from learner_client.evaluator import Evaluator, PublishedCopy
from learner_client.integrations.jax.axes import LeafForm, describe_leaves
from learner_client.integrations.jax.trees import PyTree, Tree, convert_like
from learner_client.model.recipes import evaluate
from learner_client.published import loading
from learner_client.published.sources import Source


class JaxEvaluator(Evaluator):
    """An ``Evaluator`` for a pytree. It keeps one more copy of the model in host memory.

    ::

        with JaxEvaluator(params) as evaluator:
            for copy in evaluator:
                copy.record(loss=held_out_loss(evaluator.params))

    Args:
        params: gives the structure, dtypes and shardings.
        axes: as the learners declare them.
        tied: likewise.
        rename: likewise.
        options: as for ``Evaluator``.
    """

    def __init__(
        self,
        params: PyTree,
        *,
        axes: Mapping[str, str] | None = None,
        tied: Mapping[str, str] | None = None,
        rename: Callable[[str], str] | None = None,
        **options: Any,  # noqa: ANN401 - those of Evaluator
    ) -> None:
        self._tree = Tree("params", params)
        self._host = _HostModel(describe_leaves(self._tree.leaves, axes, tied, rename))
        super().__init__(self._host, **options)

    @property
    def params(self) -> PyTree:
        """The parameters of the copy that the loop has yielded last."""
        return self._tree.take()

    def __iter__(self) -> Iterator[PublishedCopy]:
        """Waits for the next copy that is due, loads it into `params`, and yields it."""
        for copy in super().__iter__():
            self._host.copy_into(self._tree)
            yield copy


def load_published(
    params: PyTree,
    source: Source = "",
    *,
    axes: Mapping[str, str] | None = None,
    tied: Mapping[str, str] | None = None,
    rename: Callable[[str], str] | None = None,
    **options: Any,  # noqa: ANN401 - those of learner_client.load_published
) -> tuple[PyTree, int]:
    """Returns a run's newest published parameters, and their global step.

    See `JaxEvaluator` for ``params`` and the declarations, and ``learner_client.load_published``
    for the other arguments and the errors.
    """
    tree = Tree("params", params)
    host = _HostModel(describe_leaves(tree.leaves, axes, tied, rename))
    global_step = loading.load_published(host, source, **options)
    host.copy_into(tree)
    return tree.take(), global_step


class _HostModel(nn.Module):
    """Receives the run's tensors on the CPU, as a PyTorch model would."""

    def __init__(self, forms: Sequence[LeafForm]) -> None:
        super().__init__()
        self._forms = forms
        self._named: dict[str, nn.Parameter] = {}
        for spec in (form.spec for form in forms):
            values = torch.empty(spec.shape, dtype=getattr(torch, spec.dtype), device="cpu")
            self._named |= dict.fromkeys((spec.name, *spec.aliases), nn.Parameter(values))

    def named_parameters(self, *_: object, **__: object) -> Iterator[tuple[str, nn.Parameter]]:
        """Yields the tensors under all their names, which need not be valid names of attributes."""
        return iter(self._named.items())

    def copy_into(self, tree: Tree) -> None:
        """Replaces every leaf by the run's tensor, rearranged into the leaf's own axes."""
        for form in self._forms:
            values = evaluate(form.recipe, lambda name: self._named[name].detach())
            tree.replace(form.name, convert_like(tree.leaves[form.name], values))
