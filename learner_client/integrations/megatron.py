"""Makes a training loop of Megatron-Core an island. It needs the ``megatron`` extra.

Learners may use different parallelisms, so the run knows only the whole model. A `Placement` names
the whole tensor that a local parameter belongs to, and the blocks of it that the parameter holds.
It also names the *master* weights that the optimizer steps. An update must reach those too, or the
next step would undo it.
"""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import torch
from megatron.core.dist_checkpointing.mapping import ShardedTensor, ShardedTensorFactory
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer import (
    ChainedOptimizer,
    DistributedOptimizer,
    Float16OptimizerWithFloat16Params,
    FP32Optimizer,
    MegatronOptimizer,
)
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.tensor_parallel import VocabParallelEmbedding
from torch import nn

from decoupled_diloco.errors import UsageError, conflict, invalid
from learner_client import FlatRange, Placement
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.schedule import Span, stretched
from learner_client.model.parameters import plain_name
from learner_client.model.parts import parts_of, unwrapped

_ROUTING_BIAS: Final = "*.router.expert_bias"
"""Balances the load of the experts. Training changes it, although it is a buffer."""

_NUMBER_IN_NAME: Final = re.compile(r"(?:(?<=\.)|^)\d+(?=\.)|(?:(?<=\.weight)|(?<=\.bias))\d+$")
"""The number of a layer or an expert. Transformer Engine has ``weight0``, ``weight1`` and so on."""

_OPTIMIZERS: Final = (FP32Optimizer, Float16OptimizerWithFloat16Params, DistributedOptimizer)
_REFUSED_SETTINGS: Final = {
    "fp8_param": "FP8 parameters",
    "fp8_param_gather": "FP8 parameters",
    "reuse_grad_buf_for_mxfp8_param_ag": "FP8 parameters",
    "fp4_param": "FP4 parameters",
    "fp16": "fp16 with its loss scale",
    "use_megatron_fsdp": "Megatron's FSDP",
    "use_custom_fsdp": "Megatron's FSDP",
    "optimizer_cpu_offload": "an optimizer that is offloaded to the CPU",
    "use_precision_aware_optimizer": "the precision-aware optimizer",
}


class MegatronCallback(LearnerCallback):
    """Joins a run with a model and an optimizer of Megatron-Core, in any of their parallelisms.

    ::

        with MegatronCallback() as diloco:
            diloco.begin(model, optimizer, scheduler, increment=global_batch_size)
            while True:
                ...  # forward, backward and optimizer.step()
                if diloco.end_step(num_tokens, loss):
                    break

    All ranks make the same calls. The arguments are those of ``LearnerCallback``, except
    ``split_data``. Call ``end_step`` after the steps of the optimizer and the scheduler, with the
    tokens of this data-parallel rank's batch. Only the last pipeline stage needs to give a loss.
    """

    def begin(
        self,
        model: nn.Module | Sequence[nn.Module],
        optimizer: MegatronOptimizer,
        scheduler: OptimizerParamScheduler | None = None,
        *,
        increment: int | None = None,
        is_resumed: bool = False,
    ) -> None:
        """Joins the run. Call it after Megatron has loaded its checkpoint, before the first step.

        Args:
            model: this rank's chunks, each in Megatron's ``DistributedDataParallel``.
            optimizer: the result of ``get_megatron_optimizer``.
            scheduler: it then follows the fleet's progress, whether or not the loop steps it.
            increment: what one step adds to the scheduler. In Megatron-LM, the global batch size.
            is_resumed: whether to keep the optimizer state that the script has loaded, even if a
                peer or the island's own checkpoint has a newer one. See `join` for a restored run.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` before joining, naming what cannot be served.
            DilocoError: as creating and entering an ``Island``.
        """
        if self.split_data:
            raise conflict(
                "split_data does not know Megatron's loaders; choose the data by "
                "learner.rank_shard or learner.seed()"
            )
        if scheduler is not None and (increment is None or increment < 1):
            raise invalid(
                f"increment is {increment}; give what the loop passes to scheduler.step, such as "
                "the global batch size"
            )
        chunks = parts_of(model)
        placement = MegatronPlacement(chunks, optimizer)
        has_bias = getattr(chunks[0].config, "moe_router_enable_expert_bias", False)
        self.join(
            chunks,
            placement.optimizers,
            is_resumed=is_resumed,
            data_parallel=placement.data_parallel,
            placement=placement,
            embedding_names=placement.embedding_names,
            merged_buffers=_ROUTING_BIAS if has_bias else None,
        )
        if scheduler is not None and increment is not None:
            self.follow_progress(partial(self._move_scheduler, scheduler, increment))

    def _move_scheduler(
        self, scheduler: OptimizerParamScheduler, increment: int, fleet_steps: float
    ) -> None:
        """Sets the scheduler to the run's progress, converted from steps to Megatron's unit."""
        cooldown = scheduler.wsd_decay_steps if scheduler.lr_decay_style == "WSD" else 0
        phases = Span(scheduler.lr_decay_steps, scheduler.lr_warmup_steps, cooldown)
        # With 0, the schedule keeps its own length instead of ending with the run.
        run_length = self.run_steps * increment if self.stretch_schedule else 0
        scheduler.num_steps = int(stretched(fleet_steps * increment, phases, run_length))
        scheduler.step(0)  # Applies the rates of `num_steps` without advancing it.


class MegatronPlacement:
    """The provider of placements for a model and optimizer of Megatron-Core.

    Tensors get the names and shapes of the same model without any parallelism.

    Args:
        chunks: this rank's model chunks, each in Megatron's ``DistributedDataParallel``.
        optimizer: the result of ``get_megatron_optimizer``.

    Attributes:
        optimizers: the torch optimizers within Megatron's.
        embedding_names: this rank's embeddings, including a last stage's tied copy.
        data_parallel: as for ``Island``.

    Raises:
        UsageError: ``CONFIG_CONFLICT``, naming a setting, an optimizer or a parameter that cannot
            be served.
    """

    def __init__(
        self, chunks: Sequence[DistributedDataParallel], optimizer: MegatronOptimizer
    ) -> None:
        optimizers = list(_flatten_chain(optimizer))
        _check_supported(chunks, optimizers)
        self._chunks = chunks
        optimizers = [x for x in optimizers if not x.is_stub_optimizer]
        self.optimizers = [x.optimizer for x in optimizers]
        self.data_parallel = chunks[0].dp_group.rank(), chunks[0].dp_group.size()
        masters = dict(pair for each in optimizers for pair in _masters_in(each))
        self._placements: dict[tuple[str, nn.Parameter], Placement] = {}
        self.embedding_names: set[str] = set()
        for chunk in chunks:
            model: Any = unwrapped(chunk)
            # By default, the layers are stacked into one tensor, and their keys have no number.
            sharded = model.sharded_state_dict(metadata={"non_homogeneous_layers": True})
            kinds = nn.Embedding, VocabParallelEmbedding
            embeddings = {x.weight for x in model.modules() if isinstance(x, kinds)}
            for name, parameter in model.named_parameters(remove_duplicate=False):
                master = masters.get(parameter)
                if master is None and chunk.ddp_config.use_distributed_optimizer:
                    # Other ranks step all of this parameter, so this rank's range is empty.
                    master = FlatRange(parameter, 0, 0) if parameter.requires_grad else None
                placement = _placement_of(name, parameter, sharded.get(name), master)
                self._placements[plain_name(name), parameter] = placement
                if parameter.requires_grad and (parameter in embeddings or _is_tied(parameter)):
                    self.embedding_names.add(placement.name)

    def __call__(self, name: str, parameter: nn.Parameter) -> Placement:
        """Returns the placement of one of this rank's parameters."""
        return self._placements[name, parameter]

    def settle(self) -> None:
        """Waits for a parameter gather that the optimizer's step has started.

        Otherwise the gather could overwrite the merged weights that the learner writes next. The
        handle is not cleared, because Megatron waits on it again.
        """
        for chunk in self._chunks:
            for group in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups):
                if group.param_gather_handle is not None:
                    group.param_gather_handle.wait()


def _flatten_chain(optimizer: MegatronOptimizer) -> Iterator[MegatronOptimizer]:
    # A subclass, such as the layer-wise optimizer, divides the parameters in a way of its own.
    if type(optimizer) is ChainedOptimizer:
        for each in optimizer.chained_optimizers:
            yield from _flatten_chain(each)
    else:
        yield optimizer


def _check_supported(chunks: Sequence[Any], optimizers: Sequence[MegatronOptimizer]) -> None:
    configs = [
        getattr(owner, key, None)
        for owner in (*chunks, *optimizers)
        for key in ("config", "ddp_config")
    ]
    for setting, what in _REFUSED_SETTINGS.items():
        if any(getattr(config, setting, False) for config in configs):
            raise _refusal(what, f"turn off {setting}")
    if any(getattr(x, "num_distributed_optimizer_instances", 1) > 1 for x in configs):
        remedy = "set num_distributed_optimizer_instances to 1"
        raise _refusal("several instances of the distributed optimizer", remedy)
    for chunk in chunks:
        if not isinstance(chunk, DistributedDataParallel):
            remedy = "wrap each chunk in megatron.core.distributed.DistributedDataParallel"
            raise _refusal(f"a model chunk of type {type(chunk).__name__}", remedy)
    for optimizer in optimizers:
        if type(optimizer) not in _OPTIMIZERS:
            raise _refusal(type(optimizer).__name__, "pass the result of get_megatron_optimizer")
        if optimizer.config.optimizer not in ("adam", "sgd"):
            raise _refusal(f"the optimizer {optimizer.config.optimizer!r}", "use adam or sgd")


def _masters_in(
    optimizer: MegatronOptimizer,
) -> Iterator[tuple[nn.Parameter, torch.Tensor | FlatRange]]:
    """Yields the parameters for which an optimizer steps another tensor, each with that tensor."""
    if isinstance(optimizer, DistributedOptimizer):
        # The shard of an fp32 parameter is a view of it.
        groups = optimizer.model_float16_groups + optimizer.model_fp32_groups
        shards = optimizer.shard_fp32_from_float16_groups + optimizer.shard_fp32_groups
        for parameter, shard in _zip_groups(groups, shards):
            elements = optimizer._get_model_param_range_map(parameter)["param"]
            yield parameter, FlatRange(shard, elements.start, elements.end)
    elif isinstance(optimizer, Float16OptimizerWithFloat16Params):
        yield from _zip_groups(optimizer.float16_groups, optimizer.fp32_from_float16_groups)


def _zip_groups(
    groups: Sequence[Sequence[nn.Parameter]], others: Sequence[Sequence[torch.Tensor]]
) -> Iterator[tuple[nn.Parameter, torch.Tensor]]:
    for group, other in zip(groups, others, strict=True):
        yield from zip(group, other, strict=True)


def _placement_of(
    name: str, parameter: nn.Parameter, sharded: object, master: torch.Tensor | FlatRange | None
) -> Placement:
    """Converts a parameter's value in the sharded state dict, after checking that it fits."""
    pieces: Any = sharded.build() if isinstance(sharded, ShardedTensorFactory) else [sharded]
    if not _are_parts_of(parameter, pieces):
        raise _refusal(
            f"the parameter {name!r}, which sharded_state_dict() does not describe as blocks of "
            "one tensor",
            "build that layer from ColumnParallelLinear and RowParallelLinear, or their "
            "counterparts in Transformer Engine",
        )
    first = pieces[0]
    # Megatron's checkpoint stacks experts along leading axes, which the parameter itself lacks.
    num_prepended = first.prepend_axis_num
    blocks = [
        [
            (start, start + size)
            for start, size in zip(
                piece.global_offset[num_prepended:], piece.local_shape, strict=True
            )
        ]
        for piece in pieces
    ]
    whole_name = first.key if _is_tied(parameter) else _renumber(name, first)
    return Placement(whole_name, first.global_shape[num_prepended:], blocks, master=master)


def _are_parts_of(parameter: nn.Parameter, pieces: object) -> bool:
    """Whether the pieces have one key, and are the parameter's rows in their order."""
    if not isinstance(pieces, list) or not all(isinstance(x, ShardedTensor) for x in pieces):
        return False
    if len(pieces) == 1:
        return bool(pieces[0].data.is_set_to(parameter))
    sizes = [len(x.data) for x in pieces]
    if len({x.key for x in pieces}) != 1 or sum(sizes) != len(parameter):
        return False
    parts = parameter.split_with_sizes(sizes)
    return all(x.data.is_set_to(part) for x, part in zip(pieces, parts, strict=True))


def _is_tied(parameter: nn.Parameter) -> bool:
    """Whether it is a later stage's copy of the embedding, which the whole model does not have."""
    return getattr(parameter, "shared", False) and getattr(parameter, "shared_embedding", False)


def _renumber(name: str, sharded: ShardedTensor) -> str:
    """Returns a parameter's name with the numbers that its layer and expert have in the model.

    ``name`` numbers them within this rank, and the checkpoint's key and offsets within the whole
    model. The key cannot serve as the name, since it follows Transformer Engine's fused layers.
    """
    numbers = [
        *_NUMBER_IN_NAME.findall(sharded.key),
        *sharded.global_offset[: sharded.prepend_axis_num],
    ]
    if len(numbers) != len(_NUMBER_IN_NAME.findall(name)):
        raise _refusal(
            f"the parameter {name!r}, whose numbers do not match its key {sharded.key!r} in "
            "sharded_state_dict()",
            "use the layers of TransformerBlock, and SequentialMLP or TEGroupedMLP for experts",
        )
    return _NUMBER_IN_NAME.sub(lambda _: str(numbers.pop(0)), name)


def _refusal(what: str, remedy: str) -> UsageError:
    return conflict(f"an island cannot serve {what}; {remedy}")
