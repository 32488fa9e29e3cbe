"""A learner that is a torchrun job: a byte-level language model under DDP or FSDP2.

    diloco-synchronizer serve --num-learners 2 --total-global-steps 200 --store store &
    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
    torchrun --standalone --nproc-per-node 2 --max-restarts 9 examples/island.py a &
    torchrun --standalone --nproc-per-node 2 --max-restarts 9 examples/island.py b --fsdp

Kill any rank: its island restarts while the other keeps training. See docs/islands.md.
"""

import argparse
import hashlib
import logging
import os
import time
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from learner_client import Island, OptimizerState

CONTEXT = 8
BATCH = 64  # Per rank, so an island with fewer ranks has a smaller batch and less weight.
WIDTH = 127  # shards need not be even
log = logging.getLogger("example")


def make_model(device: torch.device, *, fsdp: bool) -> nn.Module:
    """Predicts a byte from the `CONTEXT` before it."""
    model = nn.Sequential(
        nn.Embedding(256, 16),
        nn.Flatten(),
        nn.Linear(CONTEXT * 16, WIDTH),
        nn.GELU(),
        nn.Linear(WIDTH, 256),
    ).to(device)
    if not fsdp:
        return DistributedDataParallel(model)
    fully_shard(model[2])
    return fully_shard(model)


def digest(model: nn.Module) -> str:
    """Returns the SHA-256 of all parameters as this rank sees them."""
    sha = hashlib.sha256()
    for parameter in model.parameters():
        whole = parameter.full_tensor() if isinstance(parameter, DTensor) else parameter
        sha.update(whole.detach().cpu().numpy().tobytes())
    return sha.hexdigest()


def train(args: argparse.Namespace, device: torch.device) -> None:
    """Trains until the run is complete, or this island is drained."""
    text = args.text.read_bytes() if args.text else "".join(topics.values()).encode()
    samples = torch.frombuffer(bytearray(text), dtype=torch.uint8).unfold(0, CONTEXT + 1, 1)
    model = make_model(device, fsdp=args.fsdp)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    loader = DataLoader(samples, BATCH, sampler=DistributedSampler(samples))

    with Island(
        model,
        address=args.address,
        learner_id=args.learner_id,
        inner_state=OptimizerState(model, optimizer),
    ) as island:
        log.info("rank %d of %d trains, pid %d", island.rank, island.world_size, os.getpid())
        for on_host in island.batches(loader):
            batch = on_host.to(device, non_blocking=True).long()
            loss = F.cross_entropy(model(batch[:, :-1]), batch[:, -1])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            island.step(num_tokens=BATCH, loss=loss)
            if island.rank == 0 and island.local_step % 50 == 0:
                log.info("global step %d, loss %.3f", island.global_step, loss.item())
            time.sleep(args.pause)
        global_step = island.global_step
    log.info("rank %d ends at global step %d with %s", island.rank, global_step, digest(model))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("learner_id")
    parser.add_argument("--address", default="127.0.0.1:50051")
    parser.add_argument("--fsdp", action="store_true", help="FSDP2 in place of DDP")
    parser.add_argument("--text", type=Path, help="a text file; Python's help by default")
    parser.add_argument("--pause", type=float, default=0.02, help="seconds after each step")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    has_gpu = torch.cuda.is_available()
    if has_gpu:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if has_gpu else "gloo")
    train(arguments, torch.device("cuda" if has_gpu else "cpu"))
    dist.destroy_process_group()
