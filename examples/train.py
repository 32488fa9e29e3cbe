"""A small language model that trains alone or in a fleet. docs/getting-started.md deploys it.

    python examples/train.py
    diloco run --learners 2 --global-steps 400 -- python examples/train.py

A script needs three changes. It enters a `Learner`, it takes its own share of the data, and it
lets the run decide the learning rate and the end. The copies need no common seed, because one
learner's initial weights are sent to all. A killed copy returns with the fleet's weights and
learning rate, its AdamW state, and data that the run has not merged yet.
"""

import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
from safetensors.torch import save_model
from torch import nn
from torch.utils.data import DataLoader

from learner_client import Learner, RunSettings
from learner_client.integrations.loading import FleetBatchSampler

BATCH, LENGTH = 16, 32


class Model(nn.Module):
    """Predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, 32)
        self.rnn = nn.GRU(32, 32, batch_first=True)
        self.head = nn.Linear(32, 256)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Maps bytes [batch, length] to logits [batch, length, 256]."""
        return self.head(self.rnn(self.embed(tokens))[0])


# Every window of Python's documentation is a sample.
text = torch.tensor(list("".join(topics.values()).encode())).unfold(0, LENGTH + 1, 1)
model = Model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)
alone = {"mode": "local", "settings": RunSettings(num_learners=1, total_global_steps=8)}

with Learner(
    model,
    optimizer,
    tokens_per_step=BATCH * LENGTH,
    scheduler=schedule,  # the learner steps it,
    scheduler_steps=1000,  # and spreads these steps over the whole run
    **({} if "DILOCO_ADDRESS" in os.environ else alone),  # set in a fleet
) as learner:
    print(f"starting at global step {learner.global_step}")
    sampler = FleetBatchSampler(learner, len(text), BATCH)  # this learner's share of the data
    for batch in learner.batches(DataLoader(text, batch_sampler=sampler)):
        loss = nn.functional.cross_entropy(model(batch[:, :-1]).mT, batch[:, 1:])
        loss.backward()
        learner.record_loss(loss)
        optimizer.step()
        optimizer.zero_grad()
    if learner.finished:  # False after Ctrl-C
        learner.adopt_published()  # loads the merged model, which is the same everywhere
        folder = Path(os.environ.get("DILOCO_RUN_DIR", "."))  # a container can write only there
        save_model(model, folder / f"{os.environ.get('DILOCO_LEARNER_ID', 'own')}.safetensors")
