"""The case that the four ranks run in test_frozen_pushes.py."""

import torch
import torch.distributed as dist

from learner_client import Island
from learner_client.model.tensors import local_tensor
from tests.support.learner.island_cases import now, spread


def step_with_frozen_layer(kind: str, address: str) -> None:
    """Freezes the third layer after the join. Only the last rank changes that layer's bias."""
    model = spread(kind)
    now.joined = Island(model, learner_id="island", address=address).__enter__()
    model[2].requires_grad_(False)
    if dist.get_rank() == 3:
        with torch.no_grad():
            local_tensor(model[2].bias)[-1] += 1
    now.joined.step(num_tokens=1)


def leave() -> None:
    now.joined.__exit__(None, None, None)
