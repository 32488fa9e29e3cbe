"""Refuses models that would train without an error and be merged wrongly, or not at all."""

from collections.abc import Container, Iterable, Mapping
from typing import Final

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decoupled_diloco.errors import Reason, UsageError, conflict
from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.layout.parts import impossible
from learner_client.model.devices import is_capturing
from learner_client.model.views import whole_name

CHECK_EVERY: Final = 32
"""Inner steps between two walks over the model, which take time in proportion to its modules."""
TENSORS_PER_STEP: Final = 128
"""The most tensors that these walks visit per step, on average. A larger model walks less often."""
SHAPES_PER_STEP: Final = 1024
"""The same for the check of shapes, which is cheap enough for each step of an ordinary model."""

_ISLAND: Final = "several ranks take part as one island, see docs/islands.md"


def check_single_process(model: nn.Module) -> None:
    """Checks that a ``Learner`` can read and write all of a model.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` if the model is spread over ranks, has lazy parameters, or
            has two parameters in the same memory.
    """
    for module in model.modules():
        if isinstance(module, DistributedDataParallel) and module.process_group.size() > 1:
            raise impossible(f"updates would reach one rank of DistributedDataParallel; {_ISLAND}")
    names: dict[object, str] = {}
    for name, parameter in model.named_parameters():
        if hasattr(parameter, "device_mesh"):  # a DTensor, whose module is slow to import
            raise impossible(f"parameter {name!r} is a DTensor; {_ISLAND}")
        if nn.parameter.is_lazy(parameter):
            raise impossible(f"parameter {name!r} has no shape yet; run one forward pass first")
        if parameter.requires_grad and parameter.numel() and parameter.data_ptr():
            first = names.setdefault((parameter.device, parameter.data_ptr()), name)
            if first != name:
                raise impossible(
                    f"{first!r} and {name!r} are two parameters in the same memory, whose updates "
                    "would overwrite each other; tie them as one: b.weight = a.weight"
                )


def check_all_merged(model: nn.Module, merged: Container[int]) -> None:
    """Checks that every trainable parameter is among the merged ones, given by their ``id``.

    Raises:
        UsageError: ``LAYOUT_MISMATCH``, naming the first that is not.
    """
    for name, parameter in model.named_parameters():
        if id(parameter) not in merged and parameter.requires_grad:
            raise UsageError(
                Reason.LAYOUT_MISMATCH,
                f"parameter {name!r} was added, replaced or unfrozen after the Learner was made, "
                "and would never be merged; create all parameters before the Learner, and begin "
                'the run with frozen_weights="shared" if some are unfrozen later',
                tensor=name,
            )


def check_shapes(
    names: Iterable[str], named: Mapping[str, nn.Parameter], specs: Mapping[str, TensorSpec]
) -> None:
    """Checks that some parameters still have the shapes of their specs.

    Raises:
        UsageError: ``LAYOUT_MISMATCH``, naming the first that has not.
    """
    for name in names:
        if named[name].shape != specs[name].shape:
            raise UsageError(
                Reason.LAYOUT_MISMATCH,
                f"parameter {whole_name(name)!r} changed its shape from {specs[name].shape} to "
                f"{tuple(named[name].shape)} after the Learner was made, and a run's shapes are "
                "fixed; resize it before the Learner, or export the model and begin a new run",
                tensor=whole_name(name),
            )


def check_not_capturing() -> None:
    """Checks that the step boundary is not being recorded into a CUDA graph.

    Raises:
        UsageError: ``CONFIG_CONFLICT``.
    """
    if is_capturing():
        raise conflict(
            "an inner step cannot end inside a CUDA graph, because a replay would neither count "
            "the step nor apply updates; capture only the forward and backward passes, and call "
            "optimizer.step() and learner.step() outside the graph"
        )
