"""A user's script that learns to predict the next byte of the manual, in one of three ways.

    text_script.py single|tensor|pipeline

It saves its final weights as KIND-RANK.safetensors.
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.nn.functional import cross_entropy

from learner_client import Island, Learner

CONTEXT, WIDTH, BATCH = 8, 256, 64
TEXT = b"".join(x.read_bytes() for x in sorted((Path(__file__).parents[3] / "docs").glob("*.md")))
WINDOWS = torch.tensor(list(TEXT)).unfold(0, CONTEXT + 1, CONTEXT + 1)
HELD_OUT, TRAINING = WINDOWS[::16], WINDOWS[torch.arange(len(WINDOWS)) % 16 > 0]


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, 1026), nn.Linear(1026, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).relu())


class Model(nn.Module):
    """The head is tied to the embedding. A pipeline stage sets the other stage's parts to None."""

    def __init__(self):
        super().__init__()
        self.embed, self.mix = nn.Embedding(256, WIDTH), nn.Linear(CONTEXT * WIDTH, WIDTH)
        self.first, self.second = Block(), Block()
        self.head = nn.Linear(WIDTH, 256, bias=False)
        self.head.weight = nn.init.normal_(self.embed.weight, std=0.1)

    def forward(self, x):
        if self.embed is not None:
            x = self.first(self.mix(self.embed(x).flatten(1)))
        return x if self.head is None else self.head(self.second(x))


def held_out_loss(model: Model) -> float:
    with torch.no_grad():
        return cross_entropy(model(HELD_OUT[:, :-1]), HELD_OUT[:, -1]).item()


def plain_step(model):
    def step(batch):
        loss = cross_entropy(model(batch[:, :-1]), batch[:, -1])
        loss.backward()
        return loss.item()

    return step


def tensor_parallel(model):
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import (
        ColwiseParallel,
        RowwiseParallel,
        parallelize_module,
    )

    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    for block in (model.first, model.second):
        styles = {"up": ColwiseParallel(), "down": RowwiseParallel()}
        parallelize_module(block, mesh["tensor"], styles)
    return plain_step(fully_shard(model, mesh=mesh["data"]))


def pipeline(model):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    is_first, tied = dist.get_rank() == 0, model.embed.weight
    for name in ("second", "head") if is_first else ("embed", "mix", "first"):
        setattr(model, name, None)
    stage = PipelineStage(model, dist.get_rank(), 2, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 2, loss_fn=cross_entropy)

    def step(batch):
        losses = []
        if is_first:
            schedule.step(batch[:, :-1])
        else:
            schedule.step(target=batch[:, -1], losses=losses)
        dist.all_reduce(tied.grad)
        return torch.stack(losses).mean().item() if losses else None

    return step


def main(kind: str) -> None:
    model = Model()
    if kind != "single":
        dist.init_process_group("gloo")
    step = {"single": plain_step, "tensor": tensor_parallel, "pipeline": pipeline}[kind](model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, foreach=False)
    ties = {"tied_weights": [("embed.weight", "head.weight")]} if kind == "pipeline" else {}
    with (Learner if kind == "single" else Island)(model, learner_id=kind, **ties) as learner:
        index, count = learner.rank_shard
        own, generator = TRAINING[index::count], torch.Generator().manual_seed(learner.seed())
        while not learner.finished:
            optimizer.zero_grad()
            loss = step(own[torch.randint(len(own), (BATCH,), generator=generator)])
            optimizer.step()
            learner.step(num_tokens=BATCH, loss=loss)
        learner.adopt_published()
    whole = {k: getattr(x, "full_tensor", x.clone)() for k, x in model.state_dict().items()}
    save_file(whole, f"{kind}-{0 if kind == 'single' else dist.get_rank()}.safetensors")
    if kind != "single":
        dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
