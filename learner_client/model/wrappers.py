"""Finds the model within the wrappers of trainers, which would add prefixes to all its names."""

from typing import Final

from torch import nn

_MODEL_ATTRIBUTES: Final = {
    ("torch", "DataParallel"): "module",
    ("torch", "DistributedDataParallel"): "module",
    ("lightning", "_FabricModule"): "_original_module",
    ("lightning_fabric", "_FabricModule"): "_original_module",
    ("deepspeed", "DeepSpeedEngine"): "module",
    ("megatron", "_BaseDataParallel"): "module",
    ("megatron", "DistributedDataParallel"): "module",
    ("megatron", "Float16Module"): "module",
}
"""Where each wrapper keeps its model, by package and class, so that no package is imported."""


def unwrapped(model: nn.Module) -> nn.Module:
    """Removes the wrappers of torch, Fabric, DeepSpeed and Megatron, compiled or not.

    Only a wrapper's class counts, so a model's own submodule may be called ``module``.
    """
    outer = getattr(model, "_orig_mod", model)
    # Wrappers forward unknown attributes, so `_orig_mod` may belong to the model within.
    for candidate in (model, outer):
        for kind in type(candidate).__mro__:
            key = kind.__module__.partition(".")[0], kind.__name__
            if key in _MODEL_ATTRIBUTES:
                return unwrapped(getattr(candidate, _MODEL_ATTRIBUTES[key]))
    return model
