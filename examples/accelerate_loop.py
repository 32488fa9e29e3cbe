"""A plain Accelerate loop with gradient accumulation and a schedule, as one process or an island.

    diloco run --learners 2 --global-steps 100 -- python accelerate_loop.py
    diloco run --learners 2 --global-steps 100 -- torchrun --nproc-per-node 2 accelerate_loop.py

It saves the run's final model in models/LEARNER_ID.
"""

import os

import torch
from accelerate import Accelerator
from common import BATCH, CONTEXT, SAMPLES, ByteModel
from torch.utils.data import DataLoader

from learner_client import Island, Learner
from learner_client.integrations.loading import FleetBatchSampler

ACCUMULATE, SCHEDULE_STEPS = 2, 1000

# Without cpu=True, Accelerate would not connect ranks that have no GPUs.
has_gpu = torch.accelerator.is_available()
accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATE, cpu=not has_gpu)
model = ByteModel()
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, SCHEDULE_STEPS, eta_min=3e-4)
model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)

participant = Island if accelerator.num_processes > 1 else Learner
with participant(
    model,
    optimizer,
    tokens_per_step=ACCUMULATE * BATCH * CONTEXT,
    scheduler=scheduler,  # The learner steps it, and spreads its steps over the run.
    scheduler_steps=SCHEDULE_STEPS,
    stateful={"scaler": accelerator.scaler} if accelerator.scaler else None,
) as learner:
    # The sampler gives each rank of each site its own samples. Do not prepare this loader, because
    # Accelerate would divide its batches among the ranks once more.
    sampler = FleetBatchSampler(learner, len(SAMPLES), BATCH, batches_per_step=ACCUMULATE)
    for batch in learner.batches(DataLoader(SAMPLES, batch_sampler=sampler)):
        with accelerator.accumulate(model):
            loss = model(batch.to(accelerator.device))
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            learner.record_loss(loss)
            optimizer.step()
            optimizer.zero_grad()
    learner.adopt_published()

if learner.finished:
    accelerator.save_model(model, f"models/{os.environ['DILOCO_LEARNER_ID']}")
accelerator.end_training()
