"""Loads a run's published (merged) model into a pytree, once or for each evaluation."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from learner_client.evaluator import Evaluator, PublishedCopy
from learner_client.integrations.jax.axes import describe_leaves
from learner_client.integrations.jax.buffers import name_buffers
from learner_client.integrations.jax.trees import PyTree, Tree, convert_like, to_torch
from learner_client.model.recipes import evaluate
from learner_client.published import loading
from learner_client.published.sources import ModelLocation


class JaxEvaluator(Evaluator):
    """An ``Evaluator`` for a pytree. It keeps one more copy of the model in host memory.

    ::

        with JaxEvaluator(params) as evaluator:
            for copy in evaluator:
                copy.record(loss=held_out_loss(evaluator.params))

    ``params`` and ``buffers`` give the structure, dtypes and shardings. Declare ``axes``, ``tied``
    and ``rename`` as the learners do. The other arguments are those of ``Evaluator``.
    """

    def __init__(
        self,
        params: PyTree,
        *,
        buffers: PyTree = None,
        axes: Mapping[str, str] | None = None,
        tied: Mapping[str, str] | None = None,
        rename: Callable[[str], str] | None = None,
        **options: Any,  # noqa: ANN401 - those of Evaluator
    ) -> None:
        self._host = _HostModel(params, buffers, axes, tied, rename)
        super().__init__(self._host, **options)

    @property
    def params(self) -> PyTree:
        """The parameters of the copy that the loop has yielded last."""
        return self._host.params_tree.take()

    @property
    def buffers(self) -> PyTree:
        """The buffers of that copy."""
        return self._host.buffers_tree.take()

    def __iter__(self) -> Iterator[PublishedCopy]:
        """Waits for the next copy that is due, loads it into `params`, and yields it."""
        for copy in super().__iter__():
            self._host.copy_into_trees()
            yield copy


def load_published(
    params: PyTree,
    source: ModelLocation = "",
    *,
    buffers: PyTree = None,
    axes: Mapping[str, str] | None = None,
    tied: Mapping[str, str] | None = None,
    rename: Callable[[str], str] | None = None,
    **options: Any,  # noqa: ANN401 - those of learner_client.load_published
) -> tuple[Any, ...]:
    """Returns a run's newest ``(params, global_step)``, or ``(params, buffers, global_step)``.

    See `JaxEvaluator` for ``params``, ``buffers`` and the declarations, and
    ``learner_client.load_published`` for the other arguments and the errors.
    """
    host = _HostModel(params, buffers, axes, tied, rename)
    global_step = loading.load_published(host, source, **options)
    host.copy_into_trees()
    if buffers is None:
        return host.params_tree.take(), global_step
    return host.params_tree.take(), host.buffers_tree.take(), global_step


class _HostModel(nn.Module):
    """Receives the run's tensors on the CPU, as a PyTorch model would."""

    def __init__(
        self,
        params: PyTree,
        buffers: PyTree,
        axes: Mapping[str, str] | None,
        tied: Mapping[str, str] | None,
        rename: Callable[[str], str] | None,
    ) -> None:
        super().__init__()
        self.params_tree = Tree("params", params)
        self.buffers_tree = Tree("buffers", buffers)
        self._forms = describe_leaves(self.params_tree.leaves, axes, tied, rename)
        self._named: dict[str, nn.Parameter] = {}
        for spec in (form.spec for form in self._forms):
            values = torch.empty(spec.shape, dtype=getattr(torch, spec.dtype), device="cpu")
            self._named |= dict.fromkeys((spec.name, *spec.aliases), nn.Parameter(values))
        self._buffer_names = name_buffers(self.buffers_tree, rename, self._named)
        leaves = self.buffers_tree.leaves
        self._held = {name: to_torch(leaves[own]) for name, own in self._buffer_names.items()}

    def named_parameters(self, *_: object, **__: object) -> Iterator[tuple[str, nn.Parameter]]:
        """Yields the tensors under all their names, which need not be valid names of attributes."""
        return iter(self._named.items())

    def named_buffers(self, *_: object, **__: object) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields the buffers likewise."""
        return iter(self._held.items())

    def copy_into_trees(self) -> None:
        """Replaces every leaf by the run's tensor, rearranged into the leaf's own axes."""
        params = self.params_tree
        for form in self._forms:
            values = evaluate(form.recipe, lambda name: self._named[name].detach())
            params.replace(form.name, convert_like(params.leaves[form.name], values))
        buffers = self.buffers_tree
        for name, own in self._buffer_names.items():
            buffers.replace(own, convert_like(buffers.leaves[own], self._held[name]))
