"""A simulated fleet whose published model shows exactly which steps have reached which fragment.

Every inner step of the fleet moves one element of each fragment, which no other step moves.
"""

import asyncio
import contextlib
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch

from decoupled_diloco.layout import Role, TensorSpec
from decoupled_diloco.settings import RunSettings
from learner_client import Learner
from learner_client.data.mixture import Mixture
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.runtime import Runtime
from tests.simulation.harness.convergence import run_until
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.loop import Process
from tests.simulation.harness.run import running

MAX_STEPS = 4096
INTERVAL = {"num_fragments": 12, "sync_interval": 12}
PLAIN_MEAN = {"outer_optimizer": "sgd", "outer_learning_rate": 1.0}
LEASES = {"data_mode": "leases", "data_lease_length": 32}


@dataclass
class Site:
    """One learner's speed, batch and link. A test may change them while the fleet runs."""

    step_s: float = 1.0
    batch: int = 2
    push_s: float = 0.0
    lease_s: float = 0.0
    mixture: Mixture | None = None
    shuffle_seed: int | None = None


class MarkedStep(NamedTuple):
    learner_id: str
    num_tokens: int
    samples: list[int]
    epochs: list[int]


class MarkedFleet(SimulatedFleet):
    """A leader, a standby, and learners ``l0``, ``l1`` and so on. Step i moves element i."""

    def __init__(self, sites: Sequence[Site], seed: int, **changes) -> None:
        settings = RunSettings.from_recipe(
            **{"num_fragments": 6, "sync_interval": 12, **changes},
            run_id="marked",
            num_learners=len(sites),
            merge="average",
            codec_up="fp32",
            codec_down="fp32",
        )
        tensors = [
            TensorSpec(name=f"layers.{i}", shape=(MAX_STEPS,), dtype="float32", role=Role.BODY)
            for i in range(settings.num_fragments)
        ]
        with mock.patch("tests.simulation.harness.fleet._tensors", return_value=tensors):
            super().__init__(settings, 2, random.Random(seed))
        self.steps: list[MarkedStep] = []
        self.learners = [_MarkingLearner(self, f"l{i}", site) for i, site in enumerate(sites)]

    @property
    def engine(self):
        return self.leader().engine

    def run_to(self, num_syncs: float) -> None:
        """Runs until a leader has committed this many syncs."""
        goal = num_syncs * self.settings.num_fragments
        assert run_until(
            self, 2000, lambda: self.leader() and self.engine.core.state.committed >= goal
        )

    def add_site(self, site: Site) -> None:
        self.learners.append(_MarkingLearner(self, f"l{len(self.learners)}", site))
        self.learners[-1].start()

    def restart(self, process: Process, after_s: float) -> None:
        process.kill()
        self.scheduler.call_later(after_s, process.start)

    def marks(self) -> np.ndarray:
        """Returns whether each step has moved each published fragment, bool [P, steps]."""
        states = self.oracle.lineages.states
        versions = enumerate(self.engine.updates.versions())
        return np.array([states[x].published[: len(self.steps)] != 0 for x in versions])

    def merged_share(self, learner_id: str, *, may_lag: bool = False) -> float:
        """Reads a learner's share from the model, up to the newest mark of each fragment.

        With ``may_lag``, that is its own newest mark, because its later work is still on the way.
        """
        tokens = np.array([x.num_tokens * (x.learner_id == learner_id) for x in self.steps])
        counts = (tokens > 0) | (not may_lag)
        rows = [np.trim_zeros(row[: len(tokens)] * counts, "b") for row in self.marks()]
        return sum(tokens[: len(x)] @ x for x in rows) / sum(tokens[: len(x)].sum() for x in rows)


@contextlib.contextmanager
def marked_fleet(*sites: Site, seed=0, **settings) -> Iterator[MarkedFleet]:
    fleet = MarkedFleet(sites, seed, **settings)
    with running(fleet):
        yield fleet


class _MarkingLearner(Process):
    """A learner process, which is also its own `Parameters`."""

    def __init__(self, fleet: MarkedFleet, learner_id: str, site: Site) -> None:
        super().__init__(fleet.scheduler, learner_id)
        self.fleet = fleet
        self.site = site
        self.tensors = fleet.environment.layout.tensors

    async def main(self) -> None:
        fleet = self.fleet
        rng = random.Random(fleet.environment.rng.random())
        self.weights = torch.zeros(len(self.tensors), MAX_STEPS)
        self.learner = learner = Learner(
            self,
            learner_id=self.name,
            address=fleet.environment.addresses,
            join_timeout_s=None,
            _connect=lambda address: _Link(self, address),
            _runtime=Runtime(rng=rng, has_threads=False),
        )
        await learner.__aenter__()
        while True:
            await asyncio.sleep(self.site.step_s * rng.uniform(0.95, 1.05))
            is_leased = fleet.settings.data_mode == "leases"
            data = {"shuffle_seed": self.site.shuffle_seed, "mixture": self.site.mixture}
            samples = learner.data.take(self.site.batch, **data) if is_leased else []
            if samples is not None:
                num_tokens = self.site.batch * rng.randint(24, 32)
                self.weights[:, len(fleet.steps)] = 1
                epochs, indices = [x for x, _ in samples], [x for _, x in samples]
                fleet.steps.append(MarkedStep(self.name, num_tokens, indices, epochs))
                learner.step(num_tokens=num_tokens)

    def read_fragment(self, fragment, out):
        out.copy_(self.weights[fragment.index])

    def write_fragment(self, fragment, vector):
        self.weights[fragment.index] = vector

    def local_view_of(self, fragment, vector):
        return vector


class _Link(GrpcTransport):
    """Delays the bytes of each push, and the answers with leases."""

    def __init__(self, learner: _MarkingLearner, address: str) -> None:
        super().__init__(address, opener=learner.fleet.environment.rpc.open_channel)
        self._site = learner.site

    async def lease_data(self, request):
        response = await super().lease_data(request)
        if self._site.lease_s:
            await asyncio.sleep(self._site.lease_s)
        return response

    async def push(self, requests):
        async def delayed():
            async for request in requests:
                yield request
                if request.header.global_step:
                    await asyncio.sleep(self._site.push_s)

        return await super().push(delayed())


def assert_no_step_is_merged_twice(fleet: MarkedFleet) -> None:
    """Checks that no two rounds have moved the element of one step forward."""
    lineages = fleet.oracle.lineages
    in_model = np.zeros((fleet.settings.num_fragments, len(fleet.steps)), bool)
    for _, entry in reversed(list(lineages.ancestry(fleet.tip_of(fleet.leader())))):
        if (p := entry.record.fragment) is None or entry.record.rolled_back:
            continue
        records = entry.record, lineages.nodes[entry.parent].record
        after, before = (lineages.states[p, x.versions[p]].published for x in records)
        is_moved = (after - before)[: len(fleet.steps)] > 1e-5
        assert not (is_moved & in_model[p]).any()
        in_model[p] |= is_moved
    assert in_model.any()


def listed_as_merged(fleet: MarkedFleet) -> set[int]:
    data = fleet.engine.cut.record.data.sources[0]
    unmerged = [range(x.merged_to, x.stop) for x in data.leases]
    unmerged += [range(x.start, x.stop) for x in data.returned]
    return set(range(data.num_issued)).difference(*unmerged)


def warnings_of(fleet: MarkedFleet) -> dict[str, str]:
    found = fleet.engine.warnings.to_messages()
    return {x.subject: x.message for x in found if x.reason == "WORK_DISCARDED" and not x.resolved}


def samples_in_model(fleet: MarkedFleet) -> list[int]:
    return [
        i
        for x, mark in zip(fleet.steps, fleet.marks().any(0), strict=True)
        if mark
        for i in x.samples
    ]
