"""A training script with one tiny matrix per expert and AdamW's state. Argument: their number."""

import sys
import time

import torch
from torch import nn

from learner_client import Learner, OptimizerState

names = (f"model_layers_{i // 384}_mlp_experts_{i % 384}_proj" for i in range(int(sys.argv[1])))
model = nn.ParameterDict({name: torch.ones(2, 2) for name in names})
optimizer = torch.optim.AdamW(model.parameters(), lr=0.0, fused=True)
weights = [x.detach() for x in model.parameters()]
with Learner(model, inner_state=OptimizerState(model, optimizer)) as learner:
    sys.stdout.write(f"tensors with state: {len(optimizer.state)}\n")
    sys.stdout.flush()
    if not optimizer.state:
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
    while not (learner.finished or learner.draining):
        torch._foreach_add_(weights, 1e-3)
        learner.step(num_tokens=32)
        time.sleep(0.2)
