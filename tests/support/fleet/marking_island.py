"""An island whose step s moves only element s of its row in each tensor.

The learner with shard 1 has a third of the speed. Each writes its number of steps, and by tensor
the share of its middle steps that the published model holds, to SHARD.json in the given folder.
"""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from learner_client import Island

STEPS_S = (0.15, 0.45)

dist.init_process_group("gloo")
model = torch.nn.ParameterList(torch.zeros(2, 2000) for _ in range(24))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with Island(model, optimizer, tokens_per_step=8) as island:
    num_steps = 0
    while not island.finished:
        time.sleep(STEPS_S[island.shard])
        for parameter in model:
            parameter.grad = torch.zeros_like(parameter)
            parameter.grad[island.shard, num_steps] = 1.0
        optimizer.step()
        num_steps += 1
    island.adopt_published()
    if dist.get_rank() == 0:
        middle = slice(num_steps // 4, num_steps * 2 // 3)
        shares = [(x[island.shard, middle] != 0).float().mean().item() for x in model]
        result = {"num_steps": num_steps, "shares": shares}
        Path(sys.argv[1], f"{island.shard}.json").write_text(json.dumps(result))
dist.destroy_process_group()
