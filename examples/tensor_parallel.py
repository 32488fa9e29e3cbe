"""Hand-made tensor parallelism over plain tensors, which a placement describes to the island.

    diloco run --learners 2 --total-global-steps 60 -- \
        torchrun --standalone --nproc-per-node 2 examples/tensor_parallel.py

Each rank has some of the hidden units of one MLP. The export has the whole MLP, for any number of
ranks that divides them. See docs/islands.md.

A loop that calls `island.step` gives the same `placement` to `OptimizerState`. Buffers have no
placement, and come from the lowest rank that has them. With local experts, name each by its number
in the whole model, and pass `data_parallel=(rank, world_size)`.
"""

from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

from learner_client import Island, Placement

CONTEXT, WIDTH, HIDDEN, BATCH = 8, 16, 128, 64
SHARDED = {"up.weight": 0, "up.bias": 0, "down.weight": 1}
"""The dimension along which the ranks share each of these parameters."""


def placement(name: str, parameter: nn.Parameter) -> Placement | None:
    """Says which block of the whole tensor this rank has. The other parameters are replicas."""
    if (dim := SHARDED.get(name)) is None:
        return None
    shape, size = list(parameter.shape), parameter.shape[dim]
    shape[dim] = size * dist.get_world_size()
    block = [(0, length) for length in shape]
    block[dim] = size * dist.get_rank(), size * (dist.get_rank() + 1)
    return Placement(name, shape, [block])


def summed(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the sum over all ranks."""
    total = tensor.detach().clone()
    dist.all_reduce(total)
    return total


class Mlp(nn.Module):
    """Predicts a byte from the `CONTEXT` before it."""

    def __init__(self) -> None:
        super().__init__()
        own = HIDDEN // dist.get_world_size()
        self.embed = nn.Embedding(256, WIDTH)
        self.up, self.down = nn.Linear(CONTEXT * WIDTH, own), nn.Linear(own, 256, bias=False)

    def forward(self, context: torch.Tensor) -> torch.Tensor:
        """Returns logits [batch, 256] for bytes [batch, CONTEXT]."""
        features = self.embed(context).flatten(1)
        features.register_hook(summed)  # Every rank's hidden units add to the embedding's gradient.
        own = self.down(F.gelu(self.up(features)))
        return own - own.detach() + summed(own)


def train() -> None:
    """Trains until the run is complete, or this island is drained."""
    text = bytearray("".join(topics.values()).encode())
    samples = torch.frombuffer(text, dtype=torch.uint8).unfold(0, CONTEXT + 1, 1)
    torch.manual_seed(dist.get_rank())
    model = Mlp()
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    with Island(model, optimizer, tokens_per_step=BATCH, placement=placement) as island:
        chance = torch.Generator().manual_seed(island.seed())  # All ranks draw the same batch.
        while not (island.finished or island.draining):
            batch = samples[torch.randint(len(samples), (BATCH,), generator=chance)].long()
            loss = F.cross_entropy(model(batch[:, :-1]), batch[:, -1])
            loss.backward()
            island.record_loss(loss)
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train()
    dist.destroy_process_group()
