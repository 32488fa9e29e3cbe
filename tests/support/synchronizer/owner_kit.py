"""A leader with owners in this process, and hand-made learners that use the library's routes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

import torch

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.sync.routes import Routes
from learner_client.sync.updates import UpdateStager
from learner_client.transport import GrpcTransport
from learner_client.transport.tasks import cancel
from synchronizer_server.node.owner import OwnerProcess
from synchronizer_server.runner import InlineRunner, Runner
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    KEY,
    PATIENCE_S,
    FakeLearner,
    Fleet,
    make_settings,
    serving,
    until,
)
from tests.support.synchronizer.vectors import vector_for


class Spread:
    """A seeded fleet of two learners, whose every round waits for both."""

    def __init__(self, fleet: Fleet, learners: list[FakeLearner]) -> None:
        self.fleet, self.learners = fleet, learners
        self.leader = GrpcTransport(fleet.address)
        self.routes = Routes("any", self.leader, GrpcTransport)
        self.tasks: dict[OwnerProcess, asyncio.Task[None]] = {}

    def start(
        self, key: bytes = KEY, runner: Runner | None = None, **changes: object
    ) -> OwnerProcess:
        settings = ServerSettings(address="127.0.0.1:0", **{"peers": self.fleet.address, **changes})
        owner = OwnerProcess(settings, key, runner or InlineRunner())
        self.tasks[owner] = asyncio.create_task(owner.run())
        return owner

    async def add(self, **how: object) -> OwnerProcess:
        """An owner that has joined, and that learners reach unless it advertises otherwise."""
        owner = self.start(**how)
        await until(lambda: owner.service.group)
        await until(lambda: "advertise" in how or self.routes._reach(owner.address))
        return owner

    async def end(self, owner: OwnerProcess) -> None:
        await cancel(self.tasks.pop(owner))
        await until(lambda: owner.address not in self.groups())

    def groups(self) -> dict[str, list[int]]:
        return {x.address: list(x.fragments) for x in self.fleet.engine.owners.status()}

    async def pulled(self) -> pb.Pull:
        for learner in self.learners:
            await learner.step()
        return [await learner.expect("pull") for learner in self.learners][-1]

    async def push(
        self, index: int, pull: pb.Pull, vector: torch.Tensor | None = None, **changes: object
    ) -> asyncio.Task[pb.PushResponse]:
        """Returns once the core has decided, so that the order of the sum is that of the calls."""
        learner = self.learners[index]
        if vector is None:
            size = learner.num_elements(pull.fragment)
            vector = vector_for(pull.fragment, size, 10 * pull.global_step + index)
        payload = learner.encode(vector)
        header = learner.header_for(pull, payload, num_tokens=64 - 9 * index, **changes)
        round_ = self.fleet.engine.core.state.round(pull.global_step)
        pushing = self.routes.push(pull.owner, header, payload, 0)
        task = asyncio.create_task(asyncio.wait_for(pushing, PATIENCE_S))
        await until(lambda: learner.learner_id not in round_.pending)
        return task

    async def rounds(self, number: int) -> None:
        for _ in range(number):
            pull = await self.pulled()
            for task in [await self.push(index, pull) for index in range(2)]:
                assert (await task).outcome == ACCEPTED
            await self.fleet.committed_is(pull.global_step)


class StuckRunner(InlineRunner):
    """Runs so many jobs, and leaves all later ones waiting."""

    def __init__(self, num_jobs: int) -> None:
        self.left = num_jobs

    def submit(self, job: Callable[[], object]) -> asyncio.Future:
        self.left -= 1
        return super().submit(job) if self.left >= 0 else asyncio.Future()


@contextlib.asynccontextmanager
async def spread(**changes: object) -> AsyncIterator[Spread]:
    values = {"num_learners": 2, "quorum": 2, "outer_momentum": 0.5, "lease_timeout_s": 60.0}
    async with serving(settings=make_settings(**(values | changes))) as fleet:
        made = Spread(fleet, await fleet.seeded("a", "b"))
        try:
            yield made
        finally:
            await made.routes.aclose()
            await made.leader.aclose()
            await cancel(*made.tasks.values())


async def alone(rounds: int, **settings: object) -> object:
    async with spread(**settings) as s:
        await s.rounds(rounds)
        return s.fleet.published()


async def watched(s: Spread, request: pb.WatchRequest) -> list[tuple[int, str]]:
    """Global step and source of the updates that arrive whole."""
    stager, found = UpdateStager(s.fleet.layout), []
    async with (
        contextlib.aclosing(s.routes.watch(request)) as messages,
        asyncio.timeout(PATIENCE_S),
    ):
        while not (message := await anext(messages)).HasField("caught_up"):
            if message.HasField("header"):
                stager.header(header := message.header)
            elif stager.chunk(message.chunk):
                found.append((header.result.global_step, header.owner))
    return found
