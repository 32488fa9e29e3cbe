"""Streams this learner's share of local text files with `datasets`."""

import torch
from common import BATCH, CONTEXT, ByteModel, example, text_files, train_step
from datasets import IterableDataset
from torch.utils.data import DataLoader

from learner_client import Learner
from learner_client.integrations.loading import ShardedStream

model = ByteModel()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
with (
    example(__doc__) as args,
    Learner(model, address=args.address, learner_id=args.learner_id) as learner,
):
    text = IterableDataset.from_text(text_files(args.output))
    stream = ShardedStream(text, learner, samples_per_step=BATCH, shuffle_buffer=256)
    for rows in learner.batches(DataLoader(stream, BATCH)):
        batch = torch.tensor([list(line.encode()) for line in rows["text"]])
        learner.step(num_tokens=BATCH * CONTEXT, loss=train_step(model, optimizer, batch))
