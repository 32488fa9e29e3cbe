"""Refuses models that would train without an error and be merged wrongly, or not at all."""

from __future__ import annotations

from typing import Final

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decoupled_diloco.errors import Reason, UsageError

CHECK_EVERY: Final = 32
"""Inner steps between two walks over the model, which take time in proportion to its modules."""

_ISLAND: Final = "several ranks take part as one island, see docs/islands.md"


class ModelGuard:
    """Holds a model to the trainable parameters that it had when its learner was made.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` where the model is spread over ranks, has parameters
            without a shape yet, or has two parameters in the same memory.
    """

    def __init__(self, model: nn.Module, *, is_island: bool = False) -> None:
        if not is_island:
            _check_whole(model)
            _check_ties(model)
        self._model = model
        self._merged = {parameter for parameter in model.parameters() if parameter.requires_grad}

    def check(self, num_steps: int) -> None:
        """Looks for trainable parameters that nobody merges, every ``CHECK_EVERY`` steps from 0.

        Raises:
            UsageError: ``LAYOUT_MISMATCH``, naming the first.
        """
        if num_steps % CHECK_EVERY:
            return
        for name, parameter in self._model.named_parameters():
            if parameter.requires_grad and parameter not in self._merged:
                raise UsageError(
                    Reason.LAYOUT_MISMATCH,
                    f"parameter {name!r} was added, replaced or unfrozen after the Learner was "
                    "made, and would never be merged; make the Learner while all that will ever "
                    "train has requires_grad, and freeze afterwards what is to begin later",
                    tensor=name,
                )


def _check_whole(model: nn.Module) -> None:
    for module in model.modules():
        if isinstance(module, DistributedDataParallel) and module.process_group.size() > 1:
            raise _impossible(f"updates would reach one rank of DistributedDataParallel; {_ISLAND}")
    for name, parameter in model.named_parameters():
        if hasattr(parameter, "device_mesh"):  # a DTensor, whose module is slow to import
            raise _impossible(f"parameter {name!r} is a DTensor; {_ISLAND}")
        if nn.parameter.is_lazy(parameter):
            raise _impossible(f"parameter {name!r} has no shape yet; run one forward pass first")


def _check_ties(model: nn.Module) -> None:
    names: dict[object, str] = {}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter.numel() and parameter.data_ptr():
            first = names.setdefault((parameter.device, parameter.data_ptr()), name)
            if first != name:
                raise _impossible(
                    f"{first!r} and {name!r} are two parameters in the same memory, whose updates "
                    "would overwrite each other; tie them as one: b.weight = a.weight"
                )


def _impossible(message: str) -> UsageError:
    return UsageError(Reason.LAYOUT_IMPOSSIBLE, message)
