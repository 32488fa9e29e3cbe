"""A synchronizer with shards on loopback in this process, and learners that train in lockstep."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import torch
from torch import nn

from decoupled_diloco.values.versions import SLAB
from diloco_fleet.local.plan import free_ports
from learner_client import Learner
from synchronizer_server.node.shard import ShardProcess
from synchronizer_server.server import Server
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer.fake_learner import make_settings, until

NUM_FRAGMENTS = 3


def settings_for(**changes):
    defaults = {
        "num_learners": 2, "quorum": 2, "num_fragments": NUM_FRAGMENTS, "overlap": 1,
        "strategy": "balanced", "outer_learning_rate": 0.7, "outer_momentum": 0.6,
        "lease_timeout_s": 30.0,
    }  # fmt: skip
    return make_settings(**(defaults | changes))


class Model(nn.Module):
    """Fragments of 2, 3 and 5 slabs, none whole, with tensors that lie across the ranges."""

    def __init__(self):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        shapes = [
            (4 * SLAB // 500 + 7, 500),
            (SLAB // 300 + 9, 300),
            (1111, 333),
            (SLAB + 77,),
            (5,),
        ]
        self.weights = nn.ParameterList(torch.randn(x, generator=generator) for x in shapes)

    @torch.no_grad()
    def train_a_step(self, seed):
        generator = torch.Generator().manual_seed(seed)
        for weight in self.weights:
            weight += 0.01 * torch.randn(weight.shape[-1], generator=generator)
            weight.view(-1)[:: 3 + seed % 5] *= 1.01


class Replica:
    """One synchronizer and its shards, whose stores lie where `diloco run` puts them."""

    def __init__(self, path: Path, num_shards: int, run=None, **settings):
        self.path, self.run = path, run or settings_for()
        self.address, *addresses = (
            f"127.0.0.1:{port}" for port in free_ports(*[0] * (1 + num_shards))
        )
        self.addresses = addresses if num_shards > 1 else []
        self.settings = ServerSettings(**({"drain_s": 0.1, "checkpoint_every": 2} | settings))
        self.shards: dict[int, tuple[ShardProcess, asyncio.Task]] = {}
        self.server = self.serving = None

    def store_of(self, number):
        return self.path / "shards" / str(number)

    def start_shard(self, number, **changes):
        own = {"address": self.addresses[number], "store": self.store_of(number)}
        process = ShardProcess(replace(self.settings, **(own | changes)))
        self.shards[number] = process, asyncio.ensure_future(process.run())
        return process.shard

    def shard(self, number):
        return self.shards[number][0].shard

    async def stop_shard(self, number):
        _, task = self.shards.pop(number)
        await asyncio.sleep(0)  # a task that is cancelled before it starts closes nothing
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    def start_synchronizer(self):
        own = {"address": self.address, "store": self.path}
        settings = replace(self.settings, shard_addresses=",".join(self.addresses), **own)
        self.server = Server(self.run, settings)
        self.serving = asyncio.ensure_future(self.server.serve())

    async def stop_synchronizer(self):
        if self.serving is not None:
            self.server._stopping.set()
            await asyncio.gather(self.serving, return_exceptions=True)

    @property
    def engine(self):
        node = self.server.node
        return node.assembled.engine if node and node.assembled else None

    async def serves(self):
        def is_serving():
            if self.serving.done():
                self.serving.result()
            return self.engine and (not self.addresses or self.engine.shards.group)

        await until(is_serving)

    @property
    def committed(self):
        return self.engine.core.state.committed


@contextlib.asynccontextmanager
async def running(path, num_shards, run=None, *, waits=True, **settings) -> AsyncIterator[Replica]:
    replica = Replica(path, num_shards, run, **settings)
    try:
        for number in range(len(replica.addresses)):
            replica.start_shard(number)
        replica.start_synchronizer()
        if waits:
            await replica.serves()
        yield replica
    finally:
        await replica.stop_synchronizer()
        for number in list(replica.shards):
            await replica.stop_shard(number)


class Lockstep:
    """Two learners that take one step per round, so that their run is the same every time."""

    def __init__(self, replica, learners, models):
        self.replica, self.learners, self.models = replica, learners, models

    def step(self):
        for rank, (learner, model) in enumerate(zip(self.learners, self.models, strict=True)):
            model.train_a_step(2 * learner.global_step + rank)
            learner.step(num_tokens=8)

    async def applied(self, global_step):
        await until(lambda: all(x.wait_synced(0, global_step=global_step) for x in self.learners))

    async def rounds(self, count):
        for _ in range(count):
            global_step, answers = self.replica.committed + 1, self._num_answers()
            self.step()
            await self.applied(global_step)
            # Error feedback is kept when a push is answered, which may follow the update.
            await until(lambda n=answers: self._num_answers() >= n + len(self.learners))

    def _num_answers(self):
        return sum(x.status.pushes.get("ACCEPTED", 0) for x in self.learners)

    async def step_until(self, condition):
        """Keeps training, as learners do through a fault."""

        def is_done():
            if not (done := condition()):
                for learner in self.learners:
                    learner.step(num_tokens=8)
            return done

        await until(is_done)

    def digests(self):
        (digests,) = {tuple(sorted(x.status.versions.items())) for x in self.learners}
        return [version.digest for _, version in digests]


@contextlib.asynccontextmanager
async def training(replica, **options) -> AsyncIterator[Lockstep]:
    models = [Model(), Model()]
    async with contextlib.AsyncExitStack() as stack:
        learners = []
        for rank, model in enumerate(models):
            learner = Learner(
                model, address=replica.address, learner_id=f"learner-{rank}", environ={},
                join_timeout_s=20, **options,
            )  # fmt: skip
            learners.append(await stack.enter_async_context(learner))
        await until(lambda: len(replica.engine.streams) == len(learners))
        yield Lockstep(replica, learners, models)
