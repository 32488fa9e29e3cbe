"""A user's script that predicts the next byte of Python's standard library.

Under `diloco run`, learner-0 becomes an FSDP2 island of two ranks, and the others are processes.
learner-2, which is a site by itself, trains at half the speed. The argument is a folder, in which
each process logs its samples. With the argument `evaluate`, it is the run's evaluator.
"""

import os
import sys
import sysconfig
import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset

from learner_client import Evaluator, Island, Learner
from learner_client.integrations.loading import FleetBatchSampler

CONTEXT: Final = 8
BATCH: Final = 64
"""Bytes that one learner predicts per step."""
EVALUATE_EVERY: Final = 36
WEIGHTS: Final = {"code": 0.7, "prose": 0.25, "json": 0.05}
_LIBRARY: Final = Path(sysconfig.get_path("stdlib"))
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


class Source(Dataset[tuple[str, int, Tensor]]):
    """Every window of a text, with the source's name and the window's row."""

    def __init__(self, name: str, paths: Iterable[Path]) -> None:
        self.name = name
        text = bytearray().join(map(Path.read_bytes, sorted(paths)))
        self.windows = torch.frombuffer(text, dtype=torch.uint8).unfold(0, CONTEXT + 1, 1)

    def __len__(self) -> int:
        return len(self.windows)

    def __getitem__(self, row: int) -> tuple[str, int, Tensor]:
        return self.name, row, self.windows[row]


def held_out_files() -> list[Path]:
    return sorted(_LIBRARY.glob("*.py"))[::10]


def read_sources() -> dict[str, Source]:
    """Returns the sources of `WEIGHTS`. An hour passes over the smallest one several times."""
    files = {
        "code": set(_LIBRARY.glob("*.py")) - set(held_out_files()),
        "prose": {_LIBRARY / "pydoc_data/topics.py"},
        "json": {_LIBRARY / "json/decoder.py"},
    }
    return {name: Source(name, paths) for name, paths in files.items()}


def train(model: nn.Module, kind: type[Learner | Island], batch: int) -> None:
    sources = read_sources()
    # The rate is constant, because two runs are compared on equal tokens and not at their ends.
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    with (
        Path(sys.argv[1], uuid.uuid4().hex).open("w") as log,
        kind(model, optimizer, tokens_per_step=batch) as learner,
    ):
        sampler = FleetBatchSampler(learner, sources, batch, weights=WEIGHTS)
        loader = DataLoader[Any](ConcatDataset(sources.values()), batch_sampler=sampler)
        for names, rows, windows in learner.batches(loader):
            for name, row in zip(names, rows.tolist(), strict=True):
                print(learner.global_step, name, row, file=log)
            log.flush()
            optimizer.zero_grad()
            loss = model(windows)
            loss.backward()
            learner.record_loss(loss)
            optimizer.step()


def evaluate(model: nn.Module) -> None:
    windows = Source("held out", held_out_files()).windows
    held_out = windows[:: len(windows) // _HELD_OUT]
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
        os.execv(sys.executable, [sys.executable, *torchrun, *sys.argv])
    else:
        if os.environ["DILOCO_LEARNER_ID"] == "learner-2":
            os.environ["DILOCO_SLOW"] = "0.5"
        train(Model(), Learner, BATCH)


if __name__ == "__main__":
    main()
