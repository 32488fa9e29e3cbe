"""Presents a model, or parts such as a rank's pipeline stages, as one module without wrappers.

The wrappers of trainers would add prefixes to all its names.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from learner_client.compat.prefixes import prefixes_in
from learner_client.model.parameters import plain_name

Model = nn.Module | Sequence[nn.Module]
"""A model, or parts of one whose tensors have the names that they have in the whole model."""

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


def parts_of(model: Model) -> list[nn.Module]:
    """Returns the parts of a model, with their wrappers. An ``nn.Module`` is one part."""
    return [model] if isinstance(model, nn.Module) else list(model)


def module_of(model: Model) -> nn.Module:
    """Returns one module for a model, without the trainer's wrappers.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` if there is no part, or two parameters have one name.
    """
    parts = [unwrapped(part) for part in parts_of(model)]
    return parts[0] if len(parts) == 1 else Parts(parts)


def own_names(module: nn.Module, given: Collection[str] | None) -> list[str] | None:
    """Translates a script's names, which may have a wrapper's prefix, to the module's names."""
    if given is None:
        return None
    names = list(map(plain_name, given))
    own = {plain_name(name) for name, _ in module.named_parameters(remove_duplicate=False)}
    return list(map(prefixes_in(names, own).removed, names))


class Parts(nn.Module):
    """Unlike ``nn.ModuleList``, it adds no prefix to the names within its parts."""

    def __init__(self, parts: Sequence[nn.Module]) -> None:
        super().__init__()
        self.parts = nn.ModuleList(parts)
        if not parts:
            raise UsageError(Reason.LAYOUT_IMPOSSIBLE, "the list of model parts is empty")
        found: dict[str, nn.Parameter] = {}
        for name, parameter in self.named_parameters(remove_duplicate=False):
            if found.setdefault(plain_name(name), parameter) is not parameter:
                raise UsageError(
                    Reason.LAYOUT_IMPOSSIBLE,
                    f"two model parts have a parameter {plain_name(name)!r}; give each parameter "
                    "the name that it has in the whole model",
                    tensor=plain_name(name),
                )

    def named_modules(
        self, memo: set[nn.Module] | None = None, prefix: str = "", remove_duplicate: bool = True
    ) -> Iterator[tuple[str, nn.Module]]:
        """Yields the modules of all parts."""
        memo = set() if memo is None else memo
        for part in self.parts:
            yield from part.named_modules(memo, prefix, remove_duplicate)

    def state_dict(self, *arguments: Any, **options: Any) -> dict[str, Any]:  # type: ignore[override] # noqa: ANN401
        """Returns the states of all parts in one dict."""
        states = (part.state_dict(*arguments, **options) for part in self.parts)
        return {name: value for state in states for name, value in state.items()}
