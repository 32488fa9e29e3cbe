"""A user's script that records whatever loss the file of its argument holds."""

import sys
from pathlib import Path

import torch

from learner_client import Learner

model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4)))
optimizer = torch.optim.AdamW(model.parameters())
order = Path(sys.argv[1])
with Learner(model, optimizer, tokens_per_step=64) as learner:
    while not learner.finished:
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        learner.record_loss(float(order.read_text()))
        optimizer.step()
