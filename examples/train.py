"""A small language model that trains alone or in a fleet. docs/getting-started.md runs it.

    python examples/train.py
    diloco run --learners 2 -- python examples/train.py

A script needs two changes: it enters a `Learner`, and takes its batches from `learner.batches`. The
copies then share one pass over the data, or train up to a budget such as --total-tokens. They need
no common seed, because one learner's initial weights are sent to all. A killed copy returns with
the fleet's weights and learning rate, its AdamW state, and data that the run has not merged yet.
"""

import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
from safetensors.torch import save_model
from torch import nn
from torch.utils.data import DataLoader

from learner_client import Learner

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


# The samples are consecutive pieces of Python's documentation.
text = torch.tensor(list("".join(topics.values()).encode())).unfold(0, LENGTH + 1, LENGTH)
loader = DataLoader(text, BATCH, shuffle=True)
model = Model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))

# The learner spreads a scheduler that it is given over the run, however long that is.
with Learner(model, optimizer, tokens_per_step=BATCH * LENGTH, scheduler=schedule) as learner:
    print(f"starting at global step {learner.global_step}")
    for batch in learner.batches(loader):  # this learner's share of the data
        loss = nn.functional.cross_entropy(model(batch[:, :-1]).mT, batch[:, 1:])
        loss.backward()
        learner.record_loss(loss)
        optimizer.step()
        optimizer.zero_grad()
    if learner.finished:  # False after Ctrl-C. Otherwise all copies now have the same model.
        folder = Path(os.environ.get("DILOCO_RUN_DIR", "."))  # a container can write only there
        save_model(model, folder / f"{os.environ.get('DILOCO_LEARNER_ID', 'own')}.safetensors")
