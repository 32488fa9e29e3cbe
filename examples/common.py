"""Shared code for the examples: arguments, a local synchronizer, text and a small model."""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.nn.functional as F
from torch import nn

from diloco_fleet.admin.status import StatusClient
from diloco_fleet.local.plan import free_ports

CONTEXT = 32
BATCH = 16
TEXT = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
"""Python's own help."""
SAMPLES = torch.tensor(list(TEXT)).unfold(0, CONTEXT + 1, CONTEXT + 1)
"""Bytes, int64 ``[N, CONTEXT + 1]``."""


class ByteModel(nn.Module):
    """Predicts each byte from the one before."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, width)
        self.hidden = nn.Linear(width, width)
        self.head = nn.Linear(width, 256)

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        """The loss on int64 ``[B, T + 1]``, nats per byte."""
        logits = self.head(F.gelu(self.hidden(self.embedding(batch[:, :-1]))))
        return F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())


def train_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, batch: torch.Tensor
) -> torch.Tensor:
    """Runs one optimizer step and returns its loss."""
    loss = model(batch)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.detach()


def text_files(folder: Path, number: int = 8) -> list[str]:
    """Writes the samples as lines of text files and returns their paths."""
    paths = [folder / f"text-{index}.txt" for index in range(number)]
    for path, rows in zip(paths, SAMPLES.chunk(number), strict=True):
        if not path.exists():
            path.write_bytes(b"\n".join(map(bytes, rows.tolist())))
    return [str(path) for path in paths]


@contextlib.contextmanager
def synchronizer(store: Path, **settings: object) -> Iterator[str]:
    """Starts ``diloco-synchronizer serve`` for a short run and yields its address."""
    address = f"127.0.0.1:{free_ports(0)[0]}"
    short = {"num_learners": 1, "total_global_steps": 40, "num_fragments": 4, "sync_interval": 8}
    flags = {"address": address, "store": store, "recipe": "fast", **short, **settings}
    command = [sys.executable, "-m", "synchronizer_server.cli", "serve"]
    command += [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
    with subprocess.Popen(command) as process:
        try:
            yield address
        finally:
            process.kill()  # Everything published is already in the store.


@contextlib.contextmanager
def example(description: str, **settings: object) -> Iterator[argparse.Namespace]:
    """Yields ``address``, ``learner_id`` and ``output``, and prints the run's status at the end."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--address",
        required="RANK" in os.environ,
        help="synchronizer address; by default, one is started for this learner",
    )
    parser.add_argument("--learner-id", default="learner-0")
    parser.add_argument(
        "--output",
        type=Path,
        required="RANK" in os.environ,
        help="folder for this learner's files; temporary by default",
    )
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        args.output = args.output or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        args.output.mkdir(parents=True, exist_ok=True)
        if not args.address:
            args.address = stack.enter_context(synchronizer(args.output / "store", **settings))
        yield args
        run = stack.enter_context(contextlib.closing(StatusClient(args.address))).status()
    loss = next(x.loss for x in run.learners if x.learner_id == args.learner_id)
    print(
        f"global step {run.global_step}, training loss {loss:.3f}, participation "
        f"{run.totals.participation:.2f}, measured H {run.totals.measured_h:.1f}"
    )
