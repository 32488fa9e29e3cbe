"""Finds the weights, master weights and optimizer of a DeepSpeed engine, without importing it."""

# ruff: noqa: ANN401 - DeepSpeed's objects have no types here

import logging
from collections.abc import Iterator, Sequence
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from decoupled_diloco.errors import conflict
from learner_client.model.inner_state import InnerState, OptimizerState
from learner_client.model.parts import Model, parts_of
from learner_client.model.placement import FlatRange, Placement, PlacementProvider

_LOG = logging.getLogger(__name__)

_FLAT: Final = {
    "DeepSpeedZeroOptimizer": (
        "bit16_groups",
        "bit16_groups_flat",
        "single_partition_of_fp32_groups",
    ),
    "BF16_Optimizer": ("bf16_groups", "bf16_groups_flat", "fp32_groups_flat_partition"),
    "FP16_Optimizer": ("fp16_groups", "fp16_groups_flat", "fp32_groups_flat"),
}
"""By class, the attributes with each group's parameters, their buffer, and this rank's masters."""
_UNFUSED: Final = "FP16_UnfusedOptimizer"
_STAGE_3: Final = "DeepSpeedZeroOptimizer_Stage3"


class EnginePlacement:
    """The provider of placements for an engine that keeps master weights."""

    def __init__(self, engine: Any) -> None:
        self._optimizer = engine.optimizer
        self._masters = dict(_masters_in(engine.optimizer))

    def __call__(self, name: str, parameter: Any) -> Placement:
        """Describes a parameter. A frozen one has no master weights."""
        master = self._masters.get(parameter)
        if not hasattr(parameter, "ds_tensor"):
            return Placement(name, parameter.shape, master=master)
        weights = FlatRange(parameter.ds_tensor, *_partition_of(parameter))
        return Placement(name, parameter.ds_shape, weights=weights, master=master)

    def before_write(self, _parameters: Sequence[nn.Parameter]) -> None:
        """Drops the gathered copies that ZeRO 3 keeps of small and of prefetched parameters."""
        if type(self._optimizer).__name__ == _STAGE_3:
            self._optimizer.empty_partition_cache()


def is_engine(model: object) -> bool:
    """Whether this is what ``deepspeed.initialize`` returns."""
    return "DeepSpeedEngine" in _deepspeed_classes(model)


def inner_optimizer(engine: Any) -> Optimizer:
    """Returns the torch optimizer that an engine steps."""
    inner: Optimizer = engine.optimizer.optimizer if _has_masters(engine) else engine.optimizer
    return inner


def describe_engine(
    model: Model, inner_state: InnerState | None, *, is_hooked: bool
) -> tuple[PlacementProvider | None, InnerState | None]:
    """Returns the ``placement`` and the ``inner_state`` of an island, whose model may be an engine.

    Args:
        model: as for ``Island``.
        inner_state: the script's own, which is kept.
        is_hooked: whether the script has passed an optimizer.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` for a configuration or a call that cannot work.
    """
    parts = parts_of(model)
    if len(parts) != 1 or not is_engine(engine := parts[0]):
        _check_without_engine(parts)
        return None, inner_state
    if (unsupported := next(_unsupported(engine), None)) is not None:
        raise conflict(
            f"DeepSpeed with {unsupported} is not supported; train with ZeRO 0 to 3 over all "
            "ranks, and without it"
        )
    if is_hooked and _has_masters(engine):
        raise conflict(
            "a DeepSpeed engine still changes the weights after its optimizer's step, which cannot "
            "be hooked; leave out optimizer and tokens_per_step, and call island.step after "
            "engine.step() if engine.was_step_applied()"
        )
    placement = EnginePlacement(engine) if _has_masters(engine) else None
    if inner_state is None and not is_hooked:
        inner_state = OptimizerState(model, inner_optimizer(engine), placement=placement)
    return placement, inner_state


def check_single_engine(model: Any) -> None:
    """Refuses an engine whose weights a ``Learner`` cannot reach.

    Raises:
        UsageError: ``CONFIG_CONFLICT``.
    """
    if is_engine(model) and (_has_masters(model) or model.world_size > 1):
        raise conflict(
            "this DeepSpeed engine has master weights or other ranks, which a Learner would not "
            "update; use Island(engine), also with one rank"
        )


def _check_without_engine(parts: Sequence[nn.Module]) -> None:
    """Notices a model that is passed instead of the engine that trains it."""
    trained = [x for part in parts for x in part.parameters() if x.requires_grad]
    remedy = "pass the engine that deepspeed.initialize returns, instead of its model"
    if any(hasattr(x, "ds_tensor") for x in trained):
        raise conflict(f"ZeRO 3 has partitioned this model's parameters; {remedy}")
    # A script may refresh the master weights itself.
    if any(hasattr(x, "_hp_mapping") for x in trained):
        _LOG.warning("DeepSpeed's master weights will undo the fleet's updates; %s", remedy)


def _unsupported(engine: Any) -> Iterator[str]:
    """Yields the names of the features that keep weights or state where no placement has them."""
    classes = _deepspeed_classes(engine)
    optimizer = type(engine.optimizer).__name__
    offloads = engine.zero_offload_optimizer(), engine.zero_offload_param()
    features = {
        "the pipeline engine": "PipelineEngine" in classes,
        "the hybrid engine": "DeepSpeedHybridEngine" in classes,
        "no optimizer": engine.basic_optimizer is None,
        "offloading to NVMe": any(x is not None and x.device == "nvme" for x in offloads),
        "partial offloading (offload_optimizer.ratio)": engine.zero_partial_offload() < 1,
        "MoE layers": engine.has_moe_layers,
        "tensor parallelism": engine.mp_world_size > 1 or engine.autotp_size() > 1,
        "sequence parallelism": engine.sequence_parallel_size > 1,
        "zero_hpz_partition_size": engine.zero_hpz_partition_size() > 1,
        "zero_quantized_weights": engine.zero_quantized_weights(),
        "zero_quantized_nontrainable_weights": engine.zero_quantized_nontrainable_weights(),
        "DeepCompile": engine.is_deepcompile_enabled(),
        "its Muon optimizer": "MuonWithAuxAdam" in _deepspeed_classes(engine.basic_optimizer),
        optimizer: _has_masters(engine) and optimizer not in (*_FLAT, _UNFUSED, _STAGE_3),
    }
    return (name for name, is_used in features.items() if is_used)


def _masters_in(optimizer: Any) -> Iterator[tuple[Tensor, Tensor | FlatRange]]:
    """Yields each trained parameter with this rank's master weights of it."""
    kind = type(optimizer).__name__
    if kind == _UNFUSED:
        for group, masters in zip(optimizer.fp16_groups, optimizer.fp32_groups, strict=True):
            yield from zip(group, masters, strict=True)
    elif kind == _STAGE_3:
        for parameter in (x for group in optimizer.fp16_groups for x in group):
            index, at, _ = optimizer.grad_position[optimizer.get_param_id(parameter)]
            master = optimizer.fp32_partitioned_groups_flat[index]
            yield parameter, FlatRange(master, *_partition_of(parameter), at)
    else:
        for group, flat, master in zip(*(getattr(optimizer, x) for x in _FLAT[kind]), strict=True):
            is_partition = master.numel() < flat.numel()
            first = dist.get_rank(optimizer.dp_process_group) * len(master) if is_partition else 0
            for parameter in group:
                # DeepSpeed's own `_hp_mapping` ignores the order of `round_robin_gradients`.
                at = parameter.storage_offset() - flat.storage_offset() - first
                start = max(-at, 0)
                stop = max(len(master) - at, 0)
                yield parameter, FlatRange(master, start, stop, max(at, 0))


def _partition_of(parameter: Any) -> tuple[int, int]:
    """Returns the elements of a parameter that this rank has under ZeRO 3, with their padding."""
    size = parameter.ds_tensor.numel()
    rank = dist.get_rank(parameter.ds_process_group)
    return rank * size, (rank + 1) * size


def _has_masters(engine: Any) -> bool:
    return engine.optimizer is not engine.basic_optimizer


def _deepspeed_classes(value: object) -> set[str]:
    return {x.__name__ for x in type(value).__mro__ if x.__module__.startswith("deepspeed.")}
