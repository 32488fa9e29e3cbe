"""One job that joins a run with one DeepSpeed configuration after the other.

    torchrun --nproc-per-node 3 deepspeed_cases.py FP32_ADDRESS BF16_ADDRESS

A run has one dtype. Each engine resumes the checkpoint of the one before it in that run.
DeepSpeed's own functions read the results.
"""

# ruff: noqa: T201 - the test reads the output

import sys
from unittest import mock

import deepspeed
import pytest
import torch
import torch.distributed as dist
from deepspeed.moe.layer import MoE
from deepspeed.pipe import PipelineModule
from deepspeed.runtime.zero.offload_config import DeepSpeedZeroOffloadOptimizerConfig
from deepspeed.utils import safe_get_full_fp32_param, safe_get_full_optimizer_state
from torch import nn

from learner_client import Island, Learner, RunSettings, UsageError, load_published
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.schedule import span_of
from learner_client.model.deepspeed import inner_optimizer

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False

BF16 = {"bf16": {"enabled": True}}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}
CASES = {
    **{f"stage {x}": (x, {}, {}) for x in range(4)},
    **{f"stage {x} in bf16": (x, BF16, {}) for x in (3, 2, 1, 0)},
    "fp32 gradients": (1, BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}, {}),
    "fused": (0, BF16, {}),
    "subgroups": (3, BF16, {"sub_group_size": 50, "stage3_param_persistence_threshold": 0}),
    "stage 2 offloaded": (2, BF16, OFFLOAD),
    "stage 3 offloaded": (3, BF16, OFFLOAD | {"offload_param": {"device": "cpu"}}),
    "aligned": (2, BF16, {"parameter_alignment": True}),
    "round robin": (2, BF16, {"round_robin_gradients": True}),
}
"""The stage, further options, and further options of ZeRO."""
TOKENS = torch.arange(48).reshape(4, 12) % 11


class Model(nn.Module):
    """Has tied and frozen weights, sizes that need padding, and a bias that some ranks lack."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(11, 7), nn.Linear(7, 11, bias=False)
        self.layers = nn.Sequential(nn.Linear(7, 13), nn.Tanh(), nn.Linear(13, 1), nn.Linear(1, 7))
        self.head.weight = self.embedding.weight
        self.layers[3].bias.requires_grad_(False).fill_(0.5)

    def forward(self, tokens):
        hidden = self.embedding(tokens[:, :-1])
        logits = self.head(hidden + self.layers(hidden)).float()
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def engine_of(stage, options=None, zero=None, model=None):
    model = model or Model()
    trained = [x for x in model.parameters() if x.requires_grad]
    groups = [{"params": [x for x in trained if x.ndim == ndim]} for ndim in (2, 1)]
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": 2,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 1000, **(zero or {})},
    }
    optimizer = torch.optim.AdamW(groups, lr=1e-2)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config | (options or {}))[
        0
    ]


def step(engine, scale=1.0) -> None:
    for _ in range(2):
        engine.backward(scale * engine((TOKENS + dist.get_rank()) % 11))
        engine.step()
    assert engine.was_step_applied()


def idle_step(engine) -> dict[str, dict[str, torch.Tensor]]:
    """Takes a step that moves no weight. Returns the whole masters and moments after it."""
    optimizer = inner_optimizer(engine)
    for group in optimizer.param_groups:
        group["lr"] = 0.0
    step(engine, scale=0.0)
    for group in optimizer.param_groups:
        group["lr"] = 1e-2
    trained = {k: x for k, x in engine.module.named_parameters() if x.requires_grad}
    if engine.zero_optimization_stage() in (1, 2):  # DeepSpeed links only the first group.
        engine.optimizer._hp_optimizer_states_linked = False
        engine.optimizer._lazy_init_hp_params_optimizer_state()
    if engine.zero_optimization():
        return {
            "master": {k: safe_get_full_fp32_param(x).clone() for k, x in trained.items()},
            "moment": {
                k: safe_get_full_optimizer_state(x, "exp_avg").clone() for k, x in trained.items()
            },
        }
    stepped = [x for group in optimizer.param_groups for x in group["params"]]
    names = sorted(trained, key=lambda k: -trained[k].ndim)

    def by_name(tensors):
        parts = torch.cat([x.detach().flatten() for x in tensors])
        parts = parts.split([trained[k].numel() for k in names])
        return {k: x.view_as(trained[k]) for k, x in zip(names, parts, strict=True)}

    moments = (optimizer.state[x]["exp_avg"] for x in stepped)
    return {"master": by_name(stepped), "moment": by_name(moments)}


def check_training(address: str, name: str, before: dict | None) -> dict:
    # Only its class selects the wrapper for FusedAdam, which would have to be compiled.
    fused = torch.optim.AdamW if name == "fused" else deepspeed.runtime.engine.FusedAdam
    with mock.patch.object(deepspeed.runtime.engine, "FusedAdam", fused):
        engine = engine_of(*CASES[name])
    # DeepSpeed's functions ignore the order of round robin, so only the weights can be read.
    is_readable = name != "round robin"
    options = {
        "learner_id": "a",
        "checkpoints": f"saved-{address[-5:]}",
        "frozen_weights": "shared",
    }
    with Island(engine, address=address, **options) as island:
        assert island.data_parallel == (dist.get_rank(), dist.get_world_size())
        if before is not None and is_readable:
            torch.testing.assert_close(idle_step(engine)["moment"], before, rtol=0, atol=0)
        # After only one sync, bf16 weights plus a single int4 update may fit into bf16 again.
        last = island.global_step + (12 if before is None else 4)
        while island.global_step < last:
            step(engine)
            island.step(num_tokens=1)
        island.wait_synced()
        engine(TOKENS)  # ZeRO 3 keeps copies of what it has gathered.
        published, is_behind = Model(), torch.tensor(1)
        while is_behind:  # A round may still be in flight.
            is_behind.fill_(island.adopt_published() != load_published(published, address))
            dist.all_reduce(is_behind)
    exact = {k: x.detach().clone() for k, x in published.named_parameters() if x.requires_grad}
    # Rounding would show in every tensor. A single number may fit into bf16 by chance.
    assert not any(torch.equal(x, x.bfloat16().float()) for x in exact.values() if x.numel() > 1)
    published.to(next(engine.parameters()).dtype)
    with torch.no_grad():
        assert engine(TOKENS) == published(TOKENS)
    after = idle_step(engine)
    with torch.no_grad():
        assert engine(TOKENS) == published(TOKENS)
    if is_readable:
        torch.testing.assert_close(after["master"], exact, rtol=0, atol=0)
    assert any(x.any() for x in after["moment"].values())
    return after["moment"]


def check_schedule() -> None:
    params = {"warmup_max_lr": 0.1, "warmup_num_steps": 2, "total_num_steps": 1000}
    engine = engine_of(2, {"scheduler": {"type": "WarmupDecayLR", "params": params}})
    run, rates = RunSettings(total_global_steps=8, num_fragments=4, sync_interval=4), []
    with LearnerCallback(mode="local", settings=run) as diloco:
        diloco.join(engine)
        diloco.drive_scheduler(engine.lr_scheduler, span_of(engine.lr_scheduler))
        while not rates or not diloco.end_step(1):
            rates.append(engine.get_lr()[0])
            step(engine)
    assert max(rates) == pytest.approx(0.1, rel=0.01)
    assert rates[0] == 0 <= engine.get_lr()[0] < 0.001


def check_refusals() -> None:
    def refused(match, model, *arguments, kind=Island, **options):
        with pytest.raises(UsageError, match=match):
            kind(model, *arguments, mode="local", **options)

    engine = engine_of(3)
    refused("use Island", engine, kind=Learner)
    refused("pass the engine", engine.module)
    refused("was_step_applied", engine, inner_optimizer(engine), tokens_per_step=1)
    # An engine that really offloads to NVMe needs libaio and a compiler.
    nvme = DeepSpeedZeroOffloadOptimizerConfig(device="nvme")
    with mock.patch.object(engine._config.zero_config, "offload_optimizer", nvme):
        refused("NVMe", engine)
    refused("zero_hpz_partition_size", engine_of(3, zero={"zero_hpz_partition_size": 3}))
    refused("MoE", engine_of(0, model=MoE(4, nn.Linear(4, 4), num_experts=2)))
    config = {"train_micro_batch_size_per_gpu": 1}
    refused("no optimizer", deepspeed.initialize(model=Model(), config=config)[0])
    stages = PipelineModule([nn.Linear(4, 4) for _ in range(3)], num_stages=1)
    refused("pipeline engine", engine_of(0, model=stages))


if __name__ == "__main__":
    deepspeed.init_distributed("gloo")
    moments = {}
    for case, (_, options, _) in CASES.items():
        address = sys.argv[2 if "bf16" in options else 1]
        moments[address] = check_training(address, case, moments.get(address))
        print("passed:", case, flush=True)
    check_schedule()
    check_refusals()
    print("passed: all", flush=True)
    dist.destroy_process_group()
