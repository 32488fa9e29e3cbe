"""DeepSpeed and Megatron-Core on the stand-in device, without their adaptations to the CPU.

Only the ranks import the libraries, after they have their device.
"""

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file

from examples.common import SAMPLES, ByteModel
from learner_client import Island
from tests.gpu.trainer_check import assert_weights_are_exported, train_and_extend

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

TO_HOST = {"device": "cpu", "pin_memory": True}
ZERO = {
    "stage-2": {"stage": 2, "overlap_comm": True},
    "stage-2-offloaded": {"stage": 2, "offload_optimizer": TO_HOST},
    "stage-3": {"stage": 3, "stage3_param_persistence_threshold": 100},
    "stage-3-offloaded": {"stage": 3, "offload_optimizer": TO_HOST, "offload_param": TO_HOST},
}
OVERLAPPED = {"overlap_grad_reduce": True, "overlap_param_gather": True}


def train_with_deepspeed(zero: dict) -> dict:
    import deepspeed

    torch.manual_seed(0)
    model = ByteModel(16)
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "bf16": {"enabled": True},
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": {"reduce_bucket_size": 10_000, **zero},
    }
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    batch = SAMPLES.split(8)[dist.get_rank()].cuda()
    losses = []
    with Island(engine, check_updates="strict") as island:
        while not island.finished:
            loss = engine(batch)
            engine.backward(loss)
            engine.step()
            island.step(num_tokens=batch.numel(), loss=loss)
            losses.append(loss.detach())
        island.adopt_published()
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        weights = {name: x.tolist() for name, x in model.named_parameters()}
    return {"losses": [x.item() for x in losses], "weights": weights}


@pytest.mark.parametrize("zero", ZERO.values(), ids=ZERO)
def test_deepspeed_resumes_and_ends_with_the_export(on_standin, zero):
    assert_weights_are_exported(*train_and_extend(on_standin, train_with_deepspeed, zero, ranks=2))


def build_megatron(sizes: dict):
    """Returns the example's module, the stages of this rank, and micro-batches."""
    torch.compiler.set_stance("force_eager")  # Megatron's fused functions would need Triton.
    from examples import megatron_gpt as gpt

    gpt.parallel_state.initialize_model_parallel(**sizes)
    gpt.tensor_parallel.model_parallel_cuda_manual_seed(0)
    batches = gpt.draw(SAMPLES.flatten(), torch.Generator().manual_seed(0))
    return gpt, gpt.build_chunks(gpt.configure(**sizes)), batches


def train_with_megatron(sizes: dict, ddp: dict) -> dict:
    gpt, chunks, batches = build_megatron(sizes)
    model = [gpt.wrap(x, use_distributed_optimizer=True, **ddp) for x in chunks]
    settings = gpt.OptimizerConfig(lr=gpt.RATE, bf16=True, use_distributed_optimizer=True)
    settings.overlap_param_gather = bool(ddp)
    optimizer = gpt.get_megatron_optimizer(settings, model)
    losses = []
    with gpt.MegatronCallback(check_updates="strict") as diloco:
        diloco.begin(model, optimizer)
        while not losses or not diloco.end_step(batches.numel(), losses[-1]):
            losses.append(gpt.train_step(model, optimizer, batches))
    with torch.no_grad():
        losses.append(gpt.run_batches(model, batches, forward_only=True))
    return {"losses": [float(x) for x in losses if x is not None]}


def megatron_loss_of_export() -> float:
    gpt, (chunk,), batches = build_megatron({})
    model = [gpt.wrap(chunk)]
    chunk.load_state_dict(load_file("export/model.safetensors"), strict=True)
    with torch.no_grad():
        return float(gpt.run_batches(model, batches, forward_only=True))


@pytest.mark.parametrize(
    ("sizes", "ddp"),
    [
        ({"tensor_model_parallel_size": 2}, {}),
        ({"pipeline_model_parallel_size": 2}, {}),
        ({}, OVERLAPPED),
    ],
    ids=["tensor", "pipeline", "overlapped"],
)
def test_megatron_resumes_and_its_export_has_the_same_loss(on_standin, sizes, ddp):
    ranks, _ = train_and_extend(on_standin, train_with_megatron, sizes, ddp, ranks=2)
    (loss,) = on_standin.run(megatron_loss_of_export, ranks=1)
    assert loss == pytest.approx(ranks[-1]["losses"][-1], rel=3e-3)
