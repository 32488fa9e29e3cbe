"""A loop with distributed checkpoints: meta device, FSDP2, accumulation, a stateful loader.

A single process runs as a learner, and a torchrun job as an island. With the same --output, it
resumes from its newest checkpoint, even with a different number of ranks.
"""

import os
from pathlib import Path

import torch
import torch.distributed as dist
from common import BATCH, CONTEXT, SAMPLES, ByteModel, example
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader

from learner_client import Island, Learner, OptimizerState
from learner_client.integrations.dcp import load_checkpoint, save_checkpoint
from learner_client.integrations.loading import FleetBatchSampler

MICROBATCHES = 2
CHECKPOINT_EVERY = 50


def build_model() -> ByteModel:
    """Shards the model, then allocates it. The values matter only if this learner seeds the run."""
    with torch.device("meta"):
        model = ByteModel()
    if dist.is_initialized():
        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        for part in (model.embedding, model):
            fully_shard(part, mesh=mesh)
    model.to_empty(device="cpu")
    for layer in model.children():
        layer.reset_parameters()
    return model


def train(address: str, learner_id: str, output: Path) -> None:
    """Trains until the run is complete, or this learner is drained."""
    model = build_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    warm_up = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 5, 1.0))
    learner = (Island if dist.is_initialized() else Learner)(
        model,
        address=address,
        learner_id=learner_id,
        scheduler=warm_up,
        inner_state=OptimizerState(model, optimizer),
        recover="checkpoint",
    )
    sampler = FleetBatchSampler(learner, len(SAMPLES), BATCH, batches_per_step=MICROBATCHES)
    loader = StatefulDataLoader(SAMPLES, batch_sampler=sampler)
    states = {"learner": learner, "loader": loader, "scheduler": warm_up}
    ranks = f"-of-{dist.get_world_size() if dist.is_initialized() else 1}-ranks"
    if newest := max(output.glob("step-*"), default=None):
        # The model and optimizer can be resharded. The other states need the same ranks.
        load_checkpoint(newest, model, optimizer, **(states if newest.name.endswith(ranks) else {}))
        print(f"resuming from {newest.name}")

    with learner:
        for microbatches in zip(*[learner.batches(loader)] * MICROBATCHES, strict=False):
            optimizer.zero_grad()
            total = torch.zeros(())
            for batch in microbatches:
                loss = model(batch) / MICROBATCHES
                loss.backward()
                total += loss.detach()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            learner.step(num_tokens=MICROBATCHES * BATCH * CONTEXT, loss=total)
            if learner.local_step % CHECKPOINT_EVERY == 0:
                folder = output / f"step-{learner.local_step:09}{ranks}"
                save_checkpoint(folder, model, optimizer, **states)
        learner.adopt_published()
        if learner.finished and not (output / "final").exists():
            save_checkpoint(output / "final", model, optimizer)


with example(__doc__) as args:
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    train(args.address, args.learner_id, args.output)
    if dist.is_initialized():
        dist.destroy_process_group()
