"""A learner process that follows orders. It also runs on the source of the released commit.

python -m benchmarks.cost.learner JOB ADDRESS...

Orders are lines of standard input, and each gets one line of JSON in the file ``RANK.jsonl``.
"""

import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NoReturn

import torch

from benchmarks.peers.job import LIMIT_S, TENSORS, Job
from benchmarks.peers.with_ours import Stepper
from benchmarks.peers.worker import MOVE, Answer, seconds_of, synchronisations
from benchmarks.speed.stand_in import StandIn
from learner_client import Learner
from learner_client.options import LearnerOptions

READY: Final = "ready"
"""Is answered once the model exists."""
JOIN: Final = "join"
"""Joins as a new learner without state, after leaving if it had joined."""
NEXT: Final = "next"
"""Takes the next of the three stages of `synchronisations`."""
TRAIN: Final = "train"
"""Steps until the process is killed, and is never answered."""

_CONNECT: Final = "_connect" if hasattr(LearnerOptions, "_connect") else "connect"
"""This module also runs on release 0.8.0, in which the argument is public."""
_STEP_S: Final = 0.05
_STRIDE: Final = 24


class Follower:
    """A model, and the learner that it last joined with."""

    _learner: Learner

    def __init__(self, job: Job, addresses: Sequence[str]) -> None:
        self._job = job
        self._addresses = addresses
        self._model = StandIn(job.millions, TENSORS, job.width)
        self._stepper = Stepper()
        self._stages = synchronisations(
            job, self._model, lambda: self._stepper.merge_every_fragment(self._learner)
        )

    def answers(self) -> Iterator[Answer]:
        """Carries out the orders on standard input."""
        actions: dict[str, Callable[[], Answer]] = {
            READY: dict,
            JOIN: self._join,
            NEXT: self._stages.__next__,
            TRAIN: self._train,
        }
        for order in sys.stdin:
            yield actions[order.strip()]()

    def _join(self) -> Answer:
        if hasattr(self, "_learner"):
            self._learner.close()
        self._learner = Learner(
            self._model,
            address=self._addresses,
            learner_id=f"learner-{self._job.rank}",
            join_timeout_s=LIMIT_S,
            **{_CONNECT: self._stepper.connect},
        )
        seconds = seconds_of(self._learner.__enter__)
        settings = self._learner.settings
        return {
            "seconds": seconds,
            "parameters": sum(x.numel() for x in self._model.matrices),
            "fragments": settings.num_fragments,
            "lease_s": settings.lease_timeout_s,
        }

    def _train(self) -> NoReturn:
        # Moving every row in each step would make the step longer than a round.
        noise = torch.randn(self._model.matrices[0].shape)
        offsets = itertools.cycle(range(_STRIDE))
        while True:
            rows = slice(next(offsets), None, _STRIDE)
            for matrix in self._model.matrices:
                matrix.detach()[rows].add_(noise[rows], alpha=MOVE)
            self._learner.step(num_tokens=1)
            time.sleep(_STEP_S)


def main(job: Job, addresses: Sequence[str]) -> None:
    """Answers until it is killed."""
    with Path(job.folder, f"{job.rank}.jsonl").open("a") as file:
        for answer in Follower(job, addresses).answers():
            print(json.dumps(answer), file=file, flush=True)


if __name__ == "__main__":
    main(Job(**json.loads(sys.argv[1])), sys.argv[2:])
