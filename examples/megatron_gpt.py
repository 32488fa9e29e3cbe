"""Trains a small GPT of Megatron-Core on the bytes of a text file, as one island.

    diloco run --learners 2 --global-steps 200 -- \
        torchrun --nproc-per-node 4 examples/megatron_gpt.py book.txt --tensor 2 --pipeline 2

Only `main` differs from a script without DiLoCo. Split the data by `diloco.learner.rank_shard`, or
let every rank read a `FleetBatchSampler`.

`begin` refuses fp16, FP8 and FP4 parameters, Megatron's FSDP, Mamba layers, Muon, and the
offloaded, precision-aware and layer-wise optimizers. Transformer Engine and Apex are untested.
"""

import argparse
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.core import parallel_state, tensor_parallel
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import MegatronOptimizer, OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module

from learner_client.integrations.megatron import MegatronCallback

LENGTH, MICRO_BATCH, NUM_MICRO_BATCHES, RATE = 32, 4, 2, 3e-3


def configure(dtype: torch.dtype = torch.bfloat16, **settings: object) -> TransformerConfig:
    """Returns the configuration of a model with SwiGLU and RMSNorm."""
    model = {"num_layers": 2, "hidden_size": 32, "ffn_hidden_size": 64, "num_attention_heads": 4}
    return TransformerConfig(
        gated_linear_unit=True,
        activation_func=torch.nn.functional.silu,
        normalization="RMSNorm",
        hidden_dropout=0.0,
        attention_dropout=0.0,
        bf16=dtype is torch.bfloat16,
        params_dtype=dtype,
        pipeline_dtype=dtype,
        finalize_model_grads_func=finalize_model_grads,
        **model | settings,
    )


def build_chunks(config: TransformerConfig, *, is_tied: bool = True) -> list[GPTModel]:
    """Returns this rank's pipeline stages."""
    layer = get_gpt_layer_local_spec(config.num_moe_experts, normalization=config.normalization)
    num_stages = config.virtual_pipeline_model_parallel_size
    return [
        GPTModel(
            config,
            layer,
            vocab_size=256,
            max_sequence_length=LENGTH,
            pre_process=parallel_state.is_pipeline_first_stage(False, stage),
            post_process=parallel_state.is_pipeline_last_stage(False, stage),
            share_embeddings_and_output_weights=is_tied,
            vp_stage=stage,
        ).cuda()
        for stage in (range(num_stages) if num_stages else [None])
    ]


def wrap(chunk: GPTModel, **settings: object) -> DistributedDataParallel:
    """Adds the wrappers for mixed precision and data parallelism."""
    module = Float16Module(chunk.config, chunk) if chunk.config.bf16 else chunk
    ddp_config = DistributedDataParallelConfig(grad_reduce_in_fp32=True, **settings)
    return DistributedDataParallel(chunk.config, ddp_config, module)


def run_batches(
    model: Sequence[torch.nn.Module], batches: torch.Tensor, *, forward_only: bool = False
) -> torch.Tensor | None:
    """Runs micro-batches of shape (count, size, LENGTH + 1). Only the last stage gets the loss."""

    def forward(data: Iterator[torch.Tensor], chunk: torch.nn.Module) -> tuple[object, ...]:
        tokens = next(data)
        positions = torch.arange(LENGTH, device=tokens.device).expand(len(tokens), -1)
        output = chunk(tokens[:, :-1], positions, None, labels=tokens[:, 1:])
        return output, lambda losses: (losses.mean(), {"loss": losses.detach().mean()})

    results = get_forward_backward_func()(
        forward_step_func=forward,
        data_iterator=[iter(batches.cuda(non_blocking=True)) for _ in model],
        model=list(model),
        num_microbatches=len(batches),
        seq_length=LENGTH,
        micro_batch_size=batches.shape[1],
        forward_only=forward_only,
    )
    return torch.stack([x["loss"] for x in results]).mean() if results else None


def train_step(
    model: Sequence[DistributedDataParallel], optimizer: MegatronOptimizer, batches: torch.Tensor
) -> torch.Tensor | None:
    """Takes one optimizer step."""
    for chunk in model:
        chunk.zero_grad_buffer()
    optimizer.zero_grad()
    loss = run_batches(model, batches)
    optimizer.step()
    return loss


def draw(text: torch.Tensor, generator: torch.Generator) -> torch.Tensor:
    """Returns the micro-batches of one step."""
    shape = NUM_MICRO_BATCHES, MICRO_BATCH, 1
    starts = torch.randint(len(text) - LENGTH, shape, generator=generator)
    return text[starts + torch.arange(LENGTH + 1)]


def main() -> None:
    """Trains until the run is complete."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path)
    parser.add_argument("--tensor", type=int, default=1, help="tensor-parallel size")
    parser.add_argument("--pipeline", type=int, default=1, help="pipeline-parallel size")
    arguments = parser.parse_args()
    text = torch.tensor(list(arguments.text.read_bytes()))

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group()
    parallel_state.initialize_model_parallel(arguments.tensor, arguments.pipeline)
    tensor_parallel.model_parallel_cuda_manual_seed(0)
    config = configure(
        tensor_model_parallel_size=arguments.tensor, pipeline_model_parallel_size=arguments.pipeline
    )
    model = [wrap(chunk, use_distributed_optimizer=True) for chunk in build_chunks(config)]
    settings = OptimizerConfig(lr=RATE, min_lr=0.0, bf16=True, use_distributed_optimizer=True)
    optimizer = get_megatron_optimizer(settings, model)
    scheduler = OptimizerParamScheduler(
        optimizer,
        init_lr=0.0,
        max_lr=RATE,
        min_lr=0.0,
        lr_decay_style="cosine",
        lr_warmup_steps=4,
        lr_decay_steps=1000,
        start_wd=0.1,
        end_wd=0.1,
        wd_incr_steps=1000,
        wd_incr_style="constant",
    )

    with MegatronCallback() as diloco:
        diloco.begin(model, optimizer, scheduler, increment=1)
        generator = torch.Generator().manual_seed(diloco.learner.seed())
        is_over = diloco.learner.finished
        while not is_over:
            batches = draw(text, generator)
            loss = train_step(model, optimizer, batches)
            is_over = diloco.end_step(batches[..., 1:].numel(), loss)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
