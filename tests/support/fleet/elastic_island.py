"""An island that fits a linear map to leased samples, under ``ddp`` or ``fsdp``.

Each rank appends a JSON line to INCARNATION-RANK.trace when it has joined, and after each step.
"""

import hashlib
import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from learner_client import Island
from learner_client.integrations.loading import FleetBatchSampler

NUM_SAMPLES = 100_000
BATCH = 4
WIDTH = 6


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    inputs, teacher = torch.randn(NUM_SAMPLES, WIDTH), torch.randn(WIDTH, WIDTH)
    layers = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))
    if sys.argv[1] == "fsdp":
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(layers)
    else:
        model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)

    def trace(samples):
        states = [optimizer.state.get(x, {}) for x in model.parameters()]
        moments = [whole(x[key]).tolist() for x in states if x for key in ("exp_avg", "exp_avg_sq")]
        first, second = (whole(x.detach()) for x in model.parameters())
        line = {
            "num_ranks": island.world_size,
            "samples": samples,
            "error": ((second @ first).T - teacher).norm().item() / teacher.norm().item(),
            "optimizer": [
                int(states[0].get("step", 0)),
                hashlib.sha256(b"%a" % moments).hexdigest(),
            ],
        }
        with Path(f"{island.incarnation.number}-{island.rank}.trace").open("a") as file:
            file.write(json.dumps(line) + "\n")

    with Island(model, optimizer, tokens_per_step=BATCH * WIDTH, automatic="declared") as island:
        trace([])
        sampler = FleetBatchSampler(island, NUM_SAMPLES, BATCH)
        for samples in island.batches(DataLoader(range(NUM_SAMPLES), batch_sampler=sampler)):
            batch = inputs[samples]
            optimizer.zero_grad()
            (model(batch) - batch @ teacher).square().mean().backward()
            optimizer.step()
            trace(samples.tolist())
            time.sleep(0.02)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
