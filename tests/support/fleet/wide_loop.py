"""A training script that costs little CPU, whose three fragments each span two slabs.

The second slab of a fragment always moves twice as far as the first. Doubling is exact in floating
point, so the script can tell if two shards merged different pushes, or if it got half a round.
The matrices are tall, because flattening then maps every row in the same way.
Release 0.1.0 runs it unchanged. Optional arguments: the synchronizer's address, the learner's id.
"""

import random
import sys
import time

import torch
from safetensors.torch import save_file
from torch import nn

import learner_client

SLAB = 1 << 18
WIDTH = 16
STEP_S = 0.1

model = nn.ParameterList(torch.zeros(2 * SLAB // WIDTH, WIDTH) for _ in range(3))
identity = dict(zip(("address", "learner_id"), sys.argv[1:], strict=False))
sys.stdout.write(f"source: {learner_client.__file__}\n")
with learner_client.Learner(model, recover="params", **identity) as learner, torch.no_grad():
    while not learner.finished:
        time.sleep(STEP_S)
        for parameter in model:
            slabs = parameter.view(2, SLAB)
            slabs.add_(random.uniform(-1e-3, 2e-3) * torch.tensor([[1.0], [2.0]]))
        learner.step(num_tokens=32)
        assert all(x[SLAB // WIDTH, 0] == 2 * x[0, 0] for x in model), "the slabs disagree"
        assert learner.status.num_digest_mismatches == 0
    if identity:
        learner.adopt_published()
        save_file(model.state_dict(), f"{identity['learner_id']}.safetensors")
