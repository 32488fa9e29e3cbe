"""A learner whose final model shows which samples have reached which fragment.

Each fragment has one weight per sample, which only a step on that sample moves.
"""

import itertools
import threading
import time
from typing import Final

import torch

from learner_client import Learner

FRAGMENTS: Final = 24
SAMPLES: Final = 30_000
TOKENS_PER_STEP: Final = 64
_PATIENCE_S: Final = 600.0


class Site:
    """A learner that trains on one sample in each step.

    Attributes:
        samples: the sample of each step.
        global_steps: the global step after each step.
        is_lost: ends its training when set.
    """

    def __init__(self, name: str, step_s: float) -> None:
        self._name = name
        self._step_s = step_s
        self._model = torch.nn.ParameterList(torch.zeros(SAMPLES) for _ in range(FRAGMENTS))
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=1.0)
        self.samples: list[int] = []
        self.global_steps: list[int] = []
        self.is_lost = threading.Event()

    def train(self, address: str) -> None:
        """Trains until the run ends, and then adopts the published model."""
        with Learner(
            self._model,
            self._optimizer,
            address=address,
            learner_id=self._name,
            tokens_per_step=TOKENS_PER_STEP,
        ) as learner:
            due = time.monotonic()
            samples = itertools.count(learner.shard, learner.settings.num_learners)
            while not learner.finished:
                sample = next(samples)
                due = max(due + self._step_s, time.monotonic())
                if self.is_lost.wait(due - time.monotonic()):
                    return
                gradient = torch.zeros(SAMPLES)
                gradient[sample] = 1.0
                for parameter in self._model:
                    parameter.grad = gradient
                self._optimizer.step()
                self.samples.append(sample)
                self.global_steps.append(learner.global_step)
            learner.adopt_published(_PATIENCE_S)

    def samples_between(self, first_sync: int, last_sync: int) -> list[int]:
        """The samples of the steps from the end of one sync to the end of another."""
        steps = zip(self.samples, self.global_steps, strict=True)
        return [sample for sample, t in steps if first_sync <= t / FRAGMENTS < last_sync]
