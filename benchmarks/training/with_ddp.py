"""A site that is a rank of PyTorch's DDP, and restarts from checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch import nn

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.training.plan import CHECKPOINT_PERIOD
from benchmarks.training.site import Job


def join(job: Job, trainee: FusedTrainee) -> Callable[[int], None]:
    """See `train`. Checkpoints reach both sites without crossing the link."""
    checkpoint, size = Path(job.folder, "checkpoint"), job.num_started
    if checkpoint.exists():
        trainee.restore(state := load_file(checkpoint))
        trainee.weights.copy_(state["weights"])
    rendezvous = f"file://{job.folder}/rendezvous-{job.started_at}"
    dist.init_process_group("gloo", rendezvous, rank=job.site, world_size=size)
    # The gradient of this layer's weight is its input, so it hands a finished gradient to DDP.
    layer = nn.Linear(len(trainee.weights), 1, bias=False)
    model = nn.parallel.DistributedDataParallel(layer, init_sync=False)
    weight = size * job.row.batch(job.site) / sum(map(job.row.batch, range(size)))
    job.finish_start_up()

    def take_step(now: int) -> None:
        tokens = trainee.next_batch()
        gradient = torch.from_numpy(trainee.backward(tokens[:, :-1], tokens[:, 1:])[1])
        model.zero_grad()
        model(weight * gradient).backward()
        assert layer.weight.grad is not None
        gradient.copy_(layer.weight.grad[0])
        trainee.descend(now)
        if job.site == 0 and now % CHECKPOINT_PERIOD < job.row.duration(0):
            unfinished = checkpoint.with_suffix(".new")
            save_file({"weights": trainee.weights.clone(), **trainee.capture()}, unfinished)
            unfinished.rename(checkpoint)

    return take_step
