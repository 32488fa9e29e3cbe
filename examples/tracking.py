"""Logs a learner to TensorBoard and an offline W&B run. Pass --output to keep the logs."""

import torch
from common import BATCH, CONTEXT, SAMPLES, ByteModel, example, train_step
from torch.utils.data import DataLoader

from learner_client import Learner
from learner_client.integrations.trackers import Trackers

model = ByteModel()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
with (
    example(__doc__) as args,
    Learner(model, address=args.address, learner_id=args.learner_id) as learner,
    Trackers(learner, ["tensorboard", "wandb"], folder=args.output, name=args.learner_id) as curves,
):
    for batch in learner.batches(DataLoader(SAMPLES, BATCH, shuffle=True)):
        loss = train_step(model, optimizer, batch)
        learner.step(num_tokens=BATCH * CONTEXT, loss=loss)
        curves.log(loss=loss)
