"""A user's script that predicts the next byte of Python's standard library.

Under `diloco run`, learner-0 becomes an FSDP2 island of two ranks, and the others are processes.
learner-2, which is a site by itself, trains at half the speed. With the argument `evaluate`, it is
the run's evaluator.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from pathlib import Path
from typing import Final

import torch
import torch.distributed as dist
from torch import Tensor, nn

from learner_client import Evaluator, Island, Learner

CONTEXT: Final = 8
BATCH: Final = 64
"""Bytes that one learner predicts per step."""
EVALUATE_EVERY: Final = 36
_WIDTH: Final = 544
"""A square matrix of this width exceeds one slab, so two ranks and two shards share it."""
_HELD_OUT: Final = 4096


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, 16)
        self.mix = nn.Linear(16 * CONTEXT, _WIDTH)
        self.layers = nn.ModuleList(nn.Linear(_WIDTH, _WIDTH) for _ in range(2))
        self.head = nn.Linear(_WIDTH, 256)

    def forward(self, samples: Tensor) -> Tensor:
        """Returns the loss on bytes [batch, CONTEXT + 1], in nats per predicted byte."""
        x = self.mix(self.embedding(samples[:, :-1].long()).flatten(1))
        for layer in self.layers:
            x = x + layer(x).relu()
        return nn.functional.cross_entropy(self.head(x), samples[:, -1].long())


def read_samples() -> tuple[Tensor, Tensor]:
    """Returns the training samples, and held-out ones from other files."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    groups = [x for index, x in enumerate(paths) if index % 10], paths[::10]
    texts = (bytearray().join(map(Path.read_bytes, group)) for group in groups)
    training, held_out = (
        torch.frombuffer(text, dtype=torch.uint8).unfold(0, CONTEXT + 1, 1) for text in texts
    )
    return training, held_out[:: len(held_out) // _HELD_OUT]


def train(model: nn.Module, kind: type[Learner | Island], batch: int) -> None:
    samples, _ = read_samples()
    # The rate is constant, because two runs are compared on equal tokens and not at their ends.
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    with kind(model, optimizer, tokens_per_step=batch) as learner:
        index, count = learner.rank_shard
        own = samples[index::count]
        generator = torch.Generator().manual_seed(learner.seed())
        while not (learner.finished or learner.draining):
            optimizer.zero_grad()
            loss = model(own[torch.randint(len(own), (batch,), generator=generator)])
            loss.backward()
            learner.record_loss(loss)
            optimizer.step()


def evaluate(model: nn.Module) -> None:
    _, held_out = read_samples()
    with Evaluator(model, every=EVALUATE_EVERY) as evaluator, torch.no_grad():
        for copy in evaluator:
            copy.record(loss=model(held_out))


def main() -> None:
    torch.manual_seed(0)
    if sys.argv[1:] == ["evaluate"]:
        evaluate(Model())
    elif "RANK" in os.environ:
        from torch.distributed.fsdp import fully_shard  # noqa: PLC0415 - slow to import

        dist.init_process_group("gloo")
        train(fully_shard(Model()), Island, BATCH // dist.get_world_size())
        dist.destroy_process_group()
    elif os.environ["DILOCO_LEARNER_ID"] == "learner-0":
        torchrun = "-m", "torch.distributed.run", "--nproc-per-node=2"
        os.execv(sys.executable, [sys.executable, *torchrun, __file__])
    else:
        if os.environ["DILOCO_LEARNER_ID"] == "learner-2":
            os.environ["DILOCO_SLOW"] = "0.5"
        train(Model(), Learner, BATCH)


if __name__ == "__main__":
    main()
