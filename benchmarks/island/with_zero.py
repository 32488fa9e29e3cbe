"""A rank of an `Island` under ZeRO 3, in bf16 with fp32 master weights."""

from __future__ import annotations

import deepspeed
import torch
from deepspeed.utils import safe_get_local_fp32_param

from benchmarks.island.rank import Job, matrices
from benchmarks.island.with_ours import Member

__all__ = ["Member", "make_job"]

_CONFIG = {
    "train_micro_batch_size_per_gpu": 1,
    "bf16": {"enabled": True},
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 1_000_000},
}


def make_job(millions: float) -> Job:
    """Returns an engine whose matrices are partitioned one by one, as they are created."""
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # gloo needs no compiler.
    deepspeed.init_distributed("gloo")
    with deepspeed.zero.Init(config_dict_or_path=_CONFIG):
        model = matrices(millions)
    parameters = list(model.parameters())
    optimizer = torch.optim.AdamW(parameters)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=_CONFIG)
    masters = [safe_get_local_fp32_param(x).detach() for x in parameters]
    noise = 1e-3 * torch.randn_like(masters[0])

    def move(index: int) -> None:
        parameters[index].ds_tensor.copy_(masters[index].add_(noise))

    return Job(engine, sum(x.ds_numel for x in parameters), move)
