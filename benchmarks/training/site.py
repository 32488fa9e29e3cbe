"""The training loop that all systems share."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch import nn

from benchmarks.harness.polling import wait_for
from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.training.plan import Row
from decoupled_diloco.v1.trace_pb2 import ShardPlace, TraceEntry

SAMPLE_PERIOD: Final = 5
"""Steps between two samples of the weights. It shares no factor with any H."""


@dataclass(frozen=True, slots=True)
class Job:
    """One process of a site.

    Attributes:
        folder: shared by the row's processes.
        num_started: the sites that start together.
        started_at: the end of its start-up, in steps.
    """

    row: Row
    data: str
    folder: str
    site: int
    num_started: int
    started_at: int

    def finish_start_up(self) -> None:
        """Sleeps until it may join the training. Building the model is part of the start-up."""
        if self.started_at:
            began = float(Path(self.folder, "began").read_text())
            time.sleep(max(began + self.started_at * self.row.step_s - time.monotonic(), 0))


def module_of(job: Job, trainee: FusedTrainee) -> nn.Module:
    """Returns the shipped model, with parameters that share the trainee's memory."""
    model = job.row.setup(Path(job.data)).build_model()
    parts = trainee.weights.split([x.num_elements for x in trainee.tensors])
    for parameter, part in zip(model.parameters(), parts, strict=True):
        parameter.data = torch.from_numpy(part.numpy()).view_as(parameter)
    return model


def train(job: Job, join: Callable[[Job, FusedTrainee], Callable[[int], None]]) -> None:
    """Trains until it is killed. ``join`` returns a system's step, which takes the schedule's time.

    It writes one byte per step to ``steps-SITE``. The first site also writes ``sample-N``, with
    the time and the weights in fp32.
    """
    row, folder = job.row, Path(job.folder)
    trainee = FusedTrainee(row.setup(Path(job.data), job.site))
    step, duration = join(job, trainee), row.duration(job.site)
    unread = ShardPlace(shard=job.site, position=job.started_at // duration)
    trainee.follow(TraceEntry(shard=unread))
    numbers = itertools.count(len(list(folder.glob("sample-*"))))
    with (folder / f"steps-{job.site}").open("ab", buffering=0) as steps:
        began = float(wait_for((folder / "began").read_text, "the other site", poll_s=0.002))
        due = time.monotonic()
        for count in itertools.count(1):
            step(job.started_at + (count - 1) * duration)
            # As beside a GPU, the host's work and its waits are free until they outlast the step.
            due = max(due + duration * row.step_s, time.monotonic())
            steps.write(b".")
            if job.site == 0 and count % SAMPLE_PERIOD == 0:
                now = (due - began) / row.step_s if row.step_s else count
                np.insert(trainee.weights.numpy(), 0, now).tofile(folder / "unfinished")
                (folder / "unfinished").rename(folder / f"sample-{next(numbers)}")
            time.sleep(max(due - time.monotonic(), 0))
