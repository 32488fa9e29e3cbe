"""A training script with AdamW that costs little CPU. It prints where its state came from.

Arguments: the synchronizer's address, the learner's id, and the folder of the checkpoints.
It joins after a line of input, so that a test can leave the slow imports out of a restart.
"""

import sys
import time

import torch
from torch import nn

from learner_client import Learner

STEP_S = 0.25

address, name, folder = sys.argv[1:]
torch.set_num_threads(1)
model = nn.ParameterList(torch.zeros(400, 400) for _ in range(12))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
for parameter in model:
    parameter.grad = torch.randn_like(parameter)
sys.stdin.readline()
place = {"address": address, "learner_id": name, "checkpoints": folder}
with Learner(model, optimizer, tokens_per_step=64, checkpoint_every_s=5, **place) as learner:
    sys.stdout.write(f"{learner.status.state_source}: {learner.status.state_reason}\n")
    sys.stdout.flush()
    while True:
        began = time.monotonic()
        optimizer.step()
        time.sleep(max(0.0, began + STEP_S - time.monotonic()))
