"""The paced training loop that all systems share."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from torch import Tensor

from benchmarks.harness.polling import wait_for
from benchmarks.training.model import Replica
from benchmarks.training.plan import Row


@dataclass(frozen=True, slots=True)
class Job:
    """One process of a learner.

    Attributes:
        folder: shared by the row's processes.
        ready_at: the end of its start-up, in steps.
    """

    row: Row
    data: str
    folder: str
    learner: int
    ready_at: float

    def finish_start_up(self) -> None:
        """Sleeps until it may join the training."""
        if self.ready_at:
            began = float(Path(self.folder, "began").read_text())
            time.sleep(max(began + self.ready_at * self.row.step_s - time.monotonic(), 0))


class Member(NamedTuple):
    """A learner that has joined its system.

    Attributes:
        step: trains on one batch, at the learning rate of the given time.
        result: returns the system's model as fp32 [n]. It is None if the hub holds that.
    """

    step: Callable[[int], object]
    result: Callable[[], Tensor] | None = None


def train(job: Job, replica: Replica, join: Callable[[Job, Replica], Member]) -> None:
    """Trains until it is killed, since its peers may be waiting for it at the end of the budget.

    Each step adds a line to ``steps-LEARNER``, with its start and with how late the machine woke
    the process for it. The first step after the budget writes ``result-LEARNER`` before it trains.
    """
    row = job.row
    folder = Path(job.folder)
    replica.seek(int(job.ready_at / row.duration(job.learner)))
    member = join(job, replica)
    result = folder / f"result-{job.learner}"
    with (folder / f"steps-{job.learner}").open("a", buffering=1) as steps:
        began = float(wait_for((folder / "began").read_text, "the other learners", poll_s=0.002))

        def clock() -> float:
            return (time.monotonic() - began) / row.step_s

        due = clock()
        while True:
            print(f"{due:.2f} {clock() - due:.2f}", file=steps)
            if due >= row.budget and member.result and not result.exists():
                np.asarray(member.result()).tofile(unfinished := result.with_suffix(".new"))
                unfinished.rename(result)
            member.step(int(due))
            # As beside a GPU, the host's work and its waits are free until they outlast the step.
            due = max(due + row.pace(job.learner), clock())
            time.sleep(max(due - clock(), 0) * row.step_s)
