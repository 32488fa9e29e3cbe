"""A real fleet whose final model shows which samples have reached which fragment.

Each fragment has one weight per sample, which only a step on that sample moves. Learners are
threads whose steps take a fixed time, and the last of them is behind a link that can be disturbed.
"""

from __future__ import annotations

import itertools
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import torch

from benchmarks.harness.journals import Lines, read_lines
from benchmarks.harness.polling import wait_for
from benchmarks.harness.synchronizer import Synchronizer
from diloco_fleet.chaos.network.proxy import Proxies
from learner_client import Learner

FRAGMENTS: Final = 24
SAMPLES: Final = 30_000
TOKENS_PER_STEP: Final = 64
PUSH_BYTES: Final = 4 * SAMPLES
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
            for sample in _samples(learner):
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

    def marks(self) -> torch.Tensor:
        """Whether each sample has moved each fragment of its model, bool [FRAGMENTS, SAMPLES]."""
        return torch.stack([x.detach() != 0 for x in self._model])


def _samples(learner: Learner) -> Iterator[int]:
    own = itertools.count(learner.shard, learner.settings.num_learners)
    while not learner.finished:
        if learner.settings.data_mode == "leases":
            yield from (sample for _, sample in learner.data.batch(1) or ())
        else:
            yield next(own)


class MarkingFleet(ExitStack):
    """A running synchronizer with H = P = 24 and fp32 codecs, and one site for each step time.

    Attributes:
        sites: the learners.
        link: the link of the last site.
    """

    def __init__(self, steps_s: Sequence[float], **settings: object) -> None:
        super().__init__()
        self.sites = [Site(f"site-{index}", step_s) for index, step_s in enumerate(steps_s)]
        folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._journal = folder / "journal.jsonl"
        settings |= {"journal": self._journal, "codec_up": "fp32", "codec_down": "fp32"}
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
        self._server = Synchronizer(self, folder, len(steps_s), *flags)
        self.link = self.enter_context(Proxies()).link("far", target=self._server.address)
        threads = self.enter_context(ThreadPoolExecutor(len(steps_s)))
        self._jobs = []
        for site in self.sites:
            address = self.link.address if site is self.sites[-1] else self._server.address
            self._jobs.append(threads.submit(site.train, address))
            self.callback(site.is_lost.set)

    def run_to(self, num_syncs: int) -> None:
        """Waits until the first site has applied this many syncs."""
        wait_for(
            lambda: max(self.sites[0].global_steps, default=0) >= num_syncs * FRAGMENTS,
            f"sync {num_syncs}",
            timeout_s=_PATIENCE_S,
            ended=lambda: self._server.last_words() if self._jobs[0].done() else "",
        )

    def finish(self) -> torch.Tensor:
        """Waits for the end of the run, and returns the `Site.marks` of the final model."""
        self._jobs[0].result(_PATIENCE_S)
        self.link.heal()
        for job in self._jobs:
            job.result(_PATIENCE_S)
        return self.sites[0].marks()

    def journal(self, kind: str) -> Lines:
        """The synchronizer's journal lines of one kind."""
        return read_lines(self._journal, kind)
