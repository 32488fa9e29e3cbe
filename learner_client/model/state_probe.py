"""Finds out which state an optimizer creates, by stepping a copy of it on a stand-in."""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer, SparseAdam

from decoupled_diloco.errors import Reason, UsageError
from learner_client.model.optimizers import MASTER_GROUPS, Slots, slots_of


class StateProbe:
    """Probes one parameter after another, in a time that does not depend on their number.

    It remembers the optimizers' groups and options, so use a new probe for each pass.
    """

    def __init__(self) -> None:
        self._templates: dict[Optimizer, Optimizer] = {}
        self._groups: dict[Optimizer, dict[torch.Tensor, dict[str, Any]]] = {}
        self._tiny_slots: dict[Hashable, Slots] = {}

    def blank_slots(self, optimizer: Optimizer, parameter: torch.Tensor) -> Slots:
        """As `first_slots`, but the tensors may be uninitialized.

        Stepping a stand-in takes about six times the parameter's memory. The state of PyTorch's
        own optimizers does not depend on size, so for them a tiny stand-in is stepped.
        """
        is_plain = type(parameter) in {nn.Parameter, torch.Tensor}
        is_dense = is_plain and parameter.layout == torch.strided
        if not is_dense or not type(optimizer).__module__.startswith("torch.optim."):
            return self.first_slots(optimizer, parameter)
        shape = tuple(min(size, 2) for size in parameter.shape)
        kind = id(self._group_of(optimizer, parameter)), shape, parameter.dtype, parameter.device
        if kind not in self._tiny_slots:
            tiny = parameter.new_empty(shape)
            self._tiny_slots[kind] = self.first_slots(optimizer, parameter, tiny)

        def enlarged(value: object) -> object:
            if not isinstance(value, torch.Tensor):
                return value
            if not value.ndim:
                return value.clone()
            if value.shape == shape:
                return torch.empty_like(parameter, dtype=value.dtype)
            # Adafactor's factors have size 1 in the dimensions that they average over.
            sizes = zip(value.shape, parameter.shape, strict=True)
            return value.new_empty([whole if size > 1 else size for size, whole in sizes])

        return {key: enlarged(x) for key, x in self._tiny_slots[kind].items()}

    def first_slots(
        self, optimizer: Optimizer, parameter: torch.Tensor, like: torch.Tensor | None = None
    ) -> Slots:
        """Returns the state that a first step with a zero gradient creates for a parameter.

        Only the optimizer knows its keys, shapes and dtypes, so a copy of it steps a stand-in. The
        stand-in is shaped as ``like``, by default as the parameter.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the optimizer cannot step like that.
        """
        group = self._group_of(optimizer, parameter)
        like = parameter if like is None else like
        stand_in = nn.Parameter(torch.zeros_like(like))
        zeros = torch.zeros_like(like)
        stand_in.grad = zeros.to_sparse() if isinstance(optimizer, SparseAdam) else zeros
        twin = _detached_copy(self._templates[optimizer])
        options = {k: v.clone() if isinstance(v, torch.Tensor) else v for k, v in group.items()}
        twin.param_groups = [{**options, "params": [stand_in]}]
        for name in MASTER_GROUPS:
            if hasattr(optimizer, name):
                master = stand_in.detach().to(torch.float32, copy=True)
                setattr(twin, name, [{"params": [master]}])
        try:
            twin.step()
        except Exception as error:  # It is the user's code, called in a way that it may not expect.
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"cannot tell what {type(optimizer).__name__} keeps before its first step "
                f"({error!r}); pass an inner_state of your own",
            ) from error
        return slots_of(twin, stand_in)

    def _group_of(self, optimizer: Optimizer, parameter: torch.Tensor) -> dict[str, Any]:
        if optimizer not in self._templates:
            groups = optimizer.param_groups
            self._groups[optimizer] = {x: group for group in groups for x in group["params"]}
            # Copying an optimizer visits all its parameters, so the template keeps only one.
            self._templates[optimizer] = template = _detached_copy(optimizer)
            template.param_groups = [{**groups[0], "params": groups[0]["params"][:1]}]
        return self._groups[optimizer][parameter]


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
