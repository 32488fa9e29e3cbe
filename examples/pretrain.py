"""Pre-trains a transformer over bytes with FSDP2, on GPUs if there are any and otherwise on CPUs.

    torchrun --standalone --nproc-per-node 2 examples/pretrain.py --alone 96
    diloco run --learners 2 --global-steps 96 -- torchrun examples/pretrain.py

The first command trains without a fleet. `--width 4096 --layers 32` gives 7.8 billion parameters.
docs/guide.md takes this script to two sites.
"""

import argparse
import math
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler

from learner_client import Island, RunSettings

HEAD_WIDTH = 32
WARMUP, FINAL_RATE = 0.05, 0.1  # Shares of the run, and of the peak rate.
HELD_OUT = 128  # Sequences.


class Block(nn.Module):
    """Causal attention and a SwiGLU layer, each after a norm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        hidden = width * 7 // 2
        self.attention_norm, self.mlp_norm = nn.RMSNorm(width), nn.RMSNorm(width)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 2 * hidden, bias=False)
        self.down = nn.Linear(hidden, width, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Maps activations of shape (batch, length, width) to the same shape."""
        heads = self.qkv(self.attention_norm(x)).unflatten(2, (-1, HEAD_WIDTH)).transpose(1, 2)
        attended = F.scaled_dot_product_attention(*heads.chunk(3, 1), is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        gate, value = self.up(self.mlp_norm(x)).chunk(2, 2)
        return x + self.down(F.silu(gate) * value)


class Transformer(nn.Module):
    """Predicts each byte from those before it."""

    def __init__(self, width: int, num_layers: int, length: int) -> None:
        super().__init__()
        self.embed, self.positions = nn.Embedding(256, width), nn.Embedding(length, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(num_layers)))
        self.norm, self.head = nn.RMSNorm(width), nn.Linear(width, 256, bias=False)

    def forward(self, sequences: torch.Tensor) -> torch.Tensor:
        """Returns the mean loss of sequences of shape (batch, length + 1)."""
        x = self.blocks(self.embed(sequences[:, :-1]) + self.positions.weight)
        return F.cross_entropy(self.head(self.norm(x)).float().mT, sequences[:, 1:])


def build_model(args: argparse.Namespace, device: torch.device) -> nn.Module:
    """Shards the model before it has weights, so that no rank ever holds all of it."""
    with torch.device("meta"):
        model = Transformer(args.width, args.layers, args.length)
    precision = MixedPrecisionPolicy(
        torch.bfloat16 if device.type == "cuda" else None, reduce_dtype=torch.float32
    )
    mesh = dist.init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=precision)
    model.to_empty(device=device)
    torch.manual_seed(args.seed * dist.get_world_size() + dist.get_rank())
    for parameter in model.parameters():
        shard = parameter.detach().to_local()
        if parameter.dim() == 1:
            shard.fill_(1)
        else:
            shard.normal_(std=0.02)
    return model


def schedule(progress: float) -> float:
    """Returns the share of the peak learning rate, for the run's progress from 0 to 1."""
    if progress < WARMUP:
        return 0.1 + 0.9 * progress / WARMUP
    cosine = (1 + math.cos(math.pi * (progress - WARMUP) / (1 - WARMUP))) / 2
    return FINAL_RATE + (1 - FINAL_RATE) * cosine


def train(args: argparse.Namespace, device: torch.device) -> None:
    """Trains until the run is complete, and prints the held-out loss."""
    text = args.text.read_bytes() if args.text else "".join(topics.values()).encode()
    tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8)
    sequences = tokens.unfold(0, args.length + 1, args.length)
    held_out, training = sequences[-HELD_OUT:], sequences[:-HELD_OUT]
    model = build_model(args, device)
    # The ranks split the data as under DDP. In a fleet, `batches` divides it among the sites too.
    sampler = DistributedSampler(training, seed=args.seed)
    is_gpu = device.type != "cpu"
    loader = DataLoader(training, args.batch, sampler=sampler, drop_last=True, pin_memory=is_gpu)
    optimizer = torch.optim.AdamW(model.parameters(), betas=(args.beta1, 0.95))
    alone = RunSettings(num_learners=1, total_global_steps=args.alone)
    options = {"mode": "local", "settings": alone} if args.alone else {}

    size = args.batch * args.length
    with Island(model, optimizer, tokens_per_step=size, **options) as island:
        for batch in island.batches(loader):
            for group in optimizer.param_groups:
                group["lr"] = args.lr * schedule(island.progress)
            loss = model(batch.to(device, non_blocking=True).long())
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            island.record_loss(loss)
            optimizer.step()
            optimizer.zero_grad()
        if not island.finished:
            return
        with torch.no_grad():  # Every rank takes part, because the model is sharded.
            losses = [model(batch.to(device).long()) for batch in held_out.split(args.batch)]
        if island.rank == 0:
            loss = torch.stack(losses).mean()
            island.record_held_out_loss(loss)  # For `diloco compare`.
            print(f"held-out loss {loss:.3f} after {island.local_step} steps")


def main() -> None:
    """Starts one rank."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--text", type=Path, help="a text file; Python's help by default")
    parser.add_argument("--width", type=int, default=32, help=f"a multiple of {HEAD_WIDTH}")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--length", type=int, default=32, help="bytes of a sequence")
    parser.add_argument("--batch", type=int, default=8, help="sequences per rank and step")
    parser.add_argument("--lr", type=float, default=4e-3, help="the peak learning rate")
    parser.add_argument("--beta1", type=float, default=0.9)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--alone", type=int, default=0, help="train so many steps without a fleet")
    args = parser.parse_args()
    has_gpu = torch.cuda.is_available()
    if has_gpu:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if has_gpu else "gloo")
    train(args, torch.device("cuda" if has_gpu else "cpu"))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
