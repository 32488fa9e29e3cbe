"""Looks through optimizer wrappers, and finds out which state an optimizer creates."""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer, SparseAdam

from decoupled_diloco.errors import Reason, UsageError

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


def wrapped_by(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizers that a wrapper delegates to; none for a plain optimizer."""
    for name in _WRAPPED:
        value = getattr(optimizer, name, None)
        candidates = value if isinstance(value, list | tuple) else [value]
        if found := [x for x in candidates if isinstance(x, Optimizer) and x is not optimizer]:
            return found
    return []


def layers_of(optimizer: Optimizer) -> list[Optimizer]:
    """Returns an optimizer and all that it wraps, outermost first."""
    return [optimizer, *(layer for inner in wrapped_by(optimizer) for layer in layers_of(inner))]


def hookable_layers(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the layers whose ``step`` may end an inner step and runs hooks, outermost first.

    A wrapper that skips ``Optimizer.__init__`` never runs its hooks.
    """
    runs_hooks = getattr(type(optimizer).step, "hooked", False)
    has_hooks = "_optimizer_step_post_hooks" in vars(optimizer)
    inner = wrapped_by(optimizer)
    own = [optimizer] if runs_hooks and has_hooks else []
    return own + (hookable_layers(inner[-1]) if inner else [])


def is_partitioned(optimizer: Optimizer) -> bool:
    """Whether the ranks each keep a share of the state, as in ``ZeroRedundancyOptimizer``."""
    return hasattr(optimizer, "consolidate_state_dict")


def parameters_of(optimizer: Optimizer) -> Iterator[torch.Tensor]:
    """Yields the tensors in all parameter groups."""
    for group in getattr(optimizer, "param_groups", ()):
        yield from group["params"]


def slots_of(optimizer: Optimizer, parameter: torch.Tensor) -> Slots:
    """Returns a parameter's state without creating it; empty before the first step."""
    slots = optimizer.state.get(parameter, {})
    return {key: value for key, value in slots.items() if value is not None}


def blank_slots(optimizer: Optimizer, parameter: torch.Tensor) -> Slots:
    """As `first_slots`, but the tensors may be uninitialized.

    Stepping a stand-in takes about six times the parameter's memory. The state of PyTorch's own
    optimizers does not depend on size, so for them a tiny stand-in is stepped.
    """
    is_dense = type(parameter) in {nn.Parameter, torch.Tensor} and parameter.layout == torch.strided
    if not is_dense or not type(optimizer).__module__.startswith("torch.optim."):
        return first_slots(optimizer, parameter)
    tiny = parameter.new_empty([min(size, 2) for size in parameter.shape])

    def enlarged(value: object) -> object:
        if not isinstance(value, torch.Tensor) or not value.ndim:
            return value
        if value.shape == tiny.shape:
            return torch.empty_like(parameter, dtype=value.dtype)
        # Adafactor's factors have size 1 in the dimensions that they average over.
        sizes = zip(value.shape, parameter.shape, strict=True)
        return value.new_empty([whole if size > 1 else size for size, whole in sizes])

    return {key: enlarged(x) for key, x in first_slots(optimizer, parameter, tiny).items()}


def first_slots(
    optimizer: Optimizer, parameter: torch.Tensor, like: torch.Tensor | None = None
) -> Slots:
    """Returns the state that a first step with a zero gradient creates for a parameter.

    Only the optimizer knows its keys, shapes and dtypes, so a copy of it steps a stand-in. The
    stand-in is shaped as ``like``, by default as the parameter.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the optimizer cannot step like that.
    """
    group = next(g for g in optimizer.param_groups if any(p is parameter for p in g["params"]))
    like = parameter if like is None else like
    stand_in = nn.Parameter(torch.zeros_like(like))
    zeros = torch.zeros_like(like)
    stand_in.grad = zeros.to_sparse() if isinstance(optimizer, SparseAdam) else zeros
    twin = _detached_copy(optimizer)
    options = {k: v.clone() if isinstance(v, torch.Tensor) else v for k, v in group.items()}
    twin.param_groups = [{**options, "params": [stand_in]}]
    for name in MASTER_GROUPS:
        if hasattr(optimizer, name):
            setattr(twin, name, [{"params": [stand_in.detach().to(torch.float32, copy=True)]}])
    try:
        twin.step()
    except Exception as error:  # It is the user's code, called in a way that it may not expect.
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"cannot tell what {type(optimizer).__name__} keeps before its first step "
            f"({error!r}); pass an inner_state of your own",
        ) from error
    return slots_of(twin, stand_in)


def _detached_copy(optimizer: Optimizer) -> Optimizer:
    """Returns a copy with the same options that cannot reach the original's tensors or hooks."""
    twin = copy.copy(optimizer)  # Optimizer.__getstate__ drops the attributes of subclasses.
    for name, value in vars(optimizer).items():
        if isinstance(value, torch.Tensor):
            vars(twin)[name] = value.clone()
        elif not _refers_to_training(value):
            vars(twin)[name] = value
    vars(twin).pop("step", None)  # A scheduler binds one there, which steps the original.
    twin._optimizer_step_pre_hooks = OrderedDict()
    twin._optimizer_step_post_hooks = OrderedDict()
    twin.state = defaultdict(dict)
    return twin


def _refers_to_training(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(map(_refers_to_training, (*value.keys(), *value.values())))
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return any(map(_refers_to_training, value))
    return isinstance(value, torch.Tensor | Optimizer | nn.Module)
