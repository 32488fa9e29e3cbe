"""A user's training script, written against the released API; both versions run it unchanged.

Arguments: the synchronizer's address and the learner's id. The model has a frozen layer, buffers
and tied weights, because each of these is handled separately at a join.
"""

import json
import sys
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

import learner_client
from learner_client import Learner

address, learner_id = sys.argv[1:]
torch.manual_seed(0)
model = nn.Sequential(
    nn.Embedding(16, 8), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Linear(8, 16)
)
model[1].requires_grad_(False)
model[4].weight = model[0].weight
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.03)


def loss_on(tokens: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(tokens), (tokens + 1) % 16)


with Learner(
    model, optimizer, address=address, learner_id=learner_id, tokens_per_step=32, recover="peer"
) as learner:
    Path(f"{learner_id}.joined").touch()
    loss_before = loss_on(torch.arange(16)).item()
    torch.manual_seed(learner.shard)
    while not learner.finished:
        optimizer.zero_grad()
        loss_on(torch.randint(0, 16, (32,))).backward()
        optimizer.step()
        time.sleep(0.02)  # The pace of a real model; the step itself takes microseconds.
    result = {
        "source": learner_client.__file__,
        "global_step": learner.adopt_published(),
        "loss_before": loss_before,
        "loss_after": loss_on(torch.arange(16)).item(),
    }
save_file({name: p.detach() for name, p in model.named_parameters()}, f"{learner_id}.safetensors")
Path(f"{learner_id}.json").write_text(json.dumps(result))
