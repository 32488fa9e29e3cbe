"""A user's script with AdamW, whose steps cost next to nothing.

python -m benchmarks.waiting.script MILLIONS FOLDER train|bare|join

It answers once, in ``FOLDER/LEARNER_ID.jsonl``: ``train`` when it may take its first step, ``bare``
at the same line without this project, and ``join`` with the times of a join and of a checkpoint.
"""

import itertools
import json
import os
import sys
import time
from pathlib import Path
from typing import Final

import torch
from torch import nn

STEP_S: Final = 0.1
_NUM_LAYERS: Final = 11
_STRIDE: Final = 48


def build_model(millions: float) -> nn.Module:
    """Returns the weights of a transformer, in shapes that are no powers of two."""
    width = round((millions * 1e6 / (10 * _NUM_LAYERS + 31)) ** 0.5)
    blocks = [
        nn.Sequential(
            nn.LayerNorm(width),
            *(nn.Linear(width, width) for _ in range(4)),
            nn.Linear(width, 3 * width),
            nn.Linear(3 * width, width),
        )
        for _ in range(_NUM_LAYERS)
    ]
    return nn.Sequential(nn.Embedding(31 * width, width), *blocks)


def answer(folder: Path, **values: float) -> None:
    """Appends a line with the time."""
    with (folder / f"{os.environ['DILOCO_LEARNER_ID']}.jsonl").open("a") as file:
        print(json.dumps({"time": time.time(), **values}), file=file)


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    """Moves some rows of each matrix. Only a step that must create AdamW's state is a whole one."""
    for weights in model.parameters():
        is_stepped = weights.dim() == 1 or weights not in optimizer.state
        weights.grad = torch.randn_like(weights) if is_stepped else None
        rows = weights.detach()[step % _STRIDE :: _STRIDE]
        rows.add_(torch.randn_like(rows), alpha=1e-3)
    optimizer.step()
    optimizer.zero_grad()


def train(model: nn.Module, optimizer: torch.optim.Optimizer, folder: Path) -> None:
    """Steps until it is stopped."""
    from learner_client import Learner  # noqa: PLC0415 - the bare script must not import it

    with Learner(model, optimizer, tokens_per_step=1024):
        answer(folder)
        for step in itertools.count():
            take_step(model, optimizer, step)
            time.sleep(STEP_S)


def join(model: nn.Module, optimizer: torch.optim.Optimizer, folder: Path) -> None:
    """Joins a run, and writes a checkpoint with this project and with safetensors alone."""
    from safetensors.torch import save_file  # noqa: PLC0415 - as above

    from learner_client import Learner, OptimizerState, TrainingState  # noqa: PLC0415 - as above
    from learner_client.checkpoint.periodic import write_checkpoint  # noqa: PLC0415 - as above

    take_step(model, optimizer, 0)
    path = folder / "checkpoint.safetensors"
    began = time.perf_counter()
    with Learner(model, recover="params") as learner:
        join_s = time.perf_counter() - began
        began = time.perf_counter()
        state = TrainingState.capture(model, OptimizerState(model, optimizer), learner, {})
        write_checkpoint(path, state)
        checkpoint_s = time.perf_counter() - began
    tensors = state.to_dict()
    path.unlink()
    began = time.perf_counter()
    save_file({name: x.clone() for name, x in tensors.items()}, path)
    with path.open("rb") as file:
        os.fsync(file.fileno())
    answer(folder, join_s=join_s, checkpoint_s=checkpoint_s, bare_s=time.perf_counter() - began)
    path.unlink()


def main(millions: float, folder: Path, role: str) -> None:
    """Builds the model, and plays a role."""
    torch.manual_seed(0)
    model = build_model(millions)
    optimizer = torch.optim.AdamW(model.parameters())
    torch.seed()
    if role == "bare":
        answer(folder)
    else:
        {"train": train, "join": join}[role](model, optimizer, folder)


if __name__ == "__main__":
    main(float(sys.argv[1]), Path(sys.argv[2]), sys.argv[3])
