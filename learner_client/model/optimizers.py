"""Looks through optimizer wrappers to their parameters and their state."""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from torch.optim import Optimizer

Slots = dict[str, Any]
"""One parameter's state in an optimizer: tensors and numbers by key."""

MASTER_GROUPS: Final = ("param_groups_master", "param_groups_full_precision")
"""Attributes in which Apex's fused optimizers keep fp32 weights, parallel to ``param_groups``."""

# Where Accelerate, Lightning, ZeroRedundancyOptimizer, Lookahead, SAM and torchtitan keep the
# optimizers that they wrap.
_WRAPPED: Final = (
    *("optimizer", "_optimizer", "optim", "_optim", "base_optimizer", "_base_optimizer"),
    *("inner_optimizer", "optimizers"),
)
_KNOWN_LIBRARIES: Final = (
    *("torch", "torchao", "torchtitan", "accelerate"),
    *("lightning", "lightning_fabric", "pytorch_lightning"),
)
_MUON_NAMES: Final = re.compile("muon|dion")
"""Optimizers that flatten the singular values of each step, such as AdaMuon and NorMuon."""


def wrapped_by(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizers that a wrapper delegates to; none for a plain optimizer."""
    if (found := _known_inner(optimizer)) or hasattr(optimizer, "state"):
        return found
    # Its state must be in optimizers that it holds, as in torchao's CPUOffloadOptimizer.
    attributes = getattr(optimizer, "__dict__", {}).values()
    values = (list(x.values()) if isinstance(x, Mapping) else x for x in attributes)
    return list(dict.fromkeys(x for value in values for x in _others_in(value, optimizer)))


def _known_inner(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizers of a known kind of wrapper, which steps them in this order."""
    found = (_others_in(getattr(optimizer, name, None), optimizer) for name in _WRAPPED)
    return next(filter(None, found), [])


def _others_in(value: object, wrapper: Optimizer) -> list[Optimizer]:
    candidates = value if isinstance(value, list | tuple) else [value]
    return [x for x in candidates if isinstance(x, Optimizer) and x is not wrapper]


def layers_of(optimizer: Optimizer) -> list[Optimizer]:
    """Returns an optimizer and all that it wraps, outermost first."""
    return [optimizer, *(layer for inner in wrapped_by(optimizer) for layer in layers_of(inner))]


def hookable_layers(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the layers whose ``step`` may end an inner step and runs hooks, outermost first.

    A wrapper that skips ``Optimizer.__init__`` never runs its hooks.
    """
    runs_hooks = getattr(type(optimizer).step, "hooked", False)
    has_hooks = "_optimizer_step_post_hooks" in vars(optimizer)
    inner = _known_inner(optimizer)
    own = [optimizer] if runs_hooks and has_hooks else []
    return own + (hookable_layers(inner[-1]) if inner else [])


def has_own_state_dict(optimizer: Optimizer) -> bool:
    """Whether an optimizer may save more than its parameters' state and its groups."""
    module = getattr(getattr(type(optimizer), "state_dict", None), "__module__", "torch")
    return module.partition(".")[0] not in _KNOWN_LIBRARIES


def is_partitioned(optimizer: Optimizer) -> bool:
    """Whether the ranks each keep a share of the state, as in ``ZeroRedundancyOptimizer``."""
    return hasattr(optimizer, "consolidate_state_dict")


def uses_muon(optimizers: Iterable[Optimizer]) -> bool:
    """Whether Muon or one of its kind trains most of the matrices.

    Matrices count alike, because a small model's embedding may outweigh all its layers.
    """
    layers = (x for each in optimizers for x in layers_of(each) if not wrapped_by(x))
    verdicts = [
        _is_muon(layer, group)
        for layer in layers
        for group in getattr(layer, "param_groups", ())
        for tensor in group["params"]
        if tensor.dim() > 1 and tensor.requires_grad
    ]
    return sum(verdicts) > len(verdicts) / 2


def _is_muon(optimizer: Optimizer, group: Mapping[str, Any]) -> bool:
    """One class may leave some groups to AdamW, so what a group says comes first."""
    if "use_muon" in group:
        return bool(group["use_muon"])
    names = group.get("algorithm") or " ".join(x.__name__ for x in type(optimizer).__mro__)
    return bool(_MUON_NAMES.search(str(names).lower()))
