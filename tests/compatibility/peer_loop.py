"""A script for both versions that records the optimizer state with which it starts, then steps.

Arguments: the synchronizer's address and the learner's id. Only the learner ``first`` computes a
state for its parameters, and no learner changes that afterwards.
"""

import sys
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

from learner_client import Learner, OptimizerState

address, learner_id = sys.argv[1:]
model = nn.Sequential(*(nn.Linear(300, 300) for _ in range(4)))  # Its state fills three chunks.
optimizer = torch.optim.AdamW(model.parameters())
state = OptimizerState(model, optimizer)
if learner_id == "first":
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()
    optimizer.zero_grad()

with Learner(
    model, address=address, learner_id=learner_id, inner_state=state, recover="peer"
) as learner:
    save_file(state.capture(), f"{learner_id}.safetensors")
    began_at = learner.global_step
    while True:
        learner.step(num_tokens=1)
        if learner.global_step > began_at + 1:
            Path(f"{learner_id}.trained").touch()
        time.sleep(0.1)  # stands in for the work of an inner step
