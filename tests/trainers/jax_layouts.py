"""Builds the layout of a pytree of JAX parameters."""

from decoupled_diloco.layout import Strategy, build_layout
from learner_client.integrations.jax.axes import describe_leaves
from learner_client.integrations.jax.trees import Tree


def lay_out(params, axes=None, tied=None):
    specs = [x.spec for x in describe_leaves(Tree("params", params).leaves, axes, tied, None)]
    return build_layout(specs, strategy=Strategy.BALANCED, num_fragments=2, overlap=1)
