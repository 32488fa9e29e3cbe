"""A synchronizer with shards on loopback in this process, and learners that train in lockstep."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.rpc.wire import tensors_to
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import SLAB
from diloco_fleet.local.plan import free_ports
from learner_client import Learner, load_published
from learner_client.sync.push_messages import encode, encode_for
from learner_client.sync.routes import Routes
from learner_client.transport.grpc import GrpcTransport
from synchronizer_server.node.shard import ShardProcess
from synchronizer_server.server import Server
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer.fake_learner import ACCEPTED, PATIENCE_S, FakeLearner, make_settings

NUM_FRAGMENTS = 3
SHAPES = [(3 * SLAB // 500 + 7, 500), (SLAB // 300 + 9, 300), (811, 333), (SLAB + 77,), (5,)]
"""Fragments of 2, 3 and 4 slabs, none whole, with tensors and rows that lie across the ranges."""
TENSORS = [TensorSpec(name=f"weights.{i}", shape=x, dtype="float32") for i, x in enumerate(SHAPES)]


def settings_for(**changes):
    defaults = {
        "num_learners": 2, "quorum": 2, "num_fragments": NUM_FRAGMENTS, "overlap": 1,
        "strategy": "balanced", "outer_learning_rate": 0.7, "outer_momentum": 0.6,
        "lease_timeout_s": 30.0,
    }  # fmt: skip
    return make_settings(**(defaults | changes))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.weights = nn.ParameterList(torch.randn(x, generator=generator) for x in SHAPES)

    @torch.no_grad()
    def train_a_step(self, seed):
        generator = torch.Generator().manual_seed(seed)
        for weight in self.weights:
            weight.add_(torch.randn(weight.shape[-1], generator=generator), alpha=0.01)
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

    async def restart_shard(self, number, **changes):
        group = self.engine.fragments.group
        await self.stop_shard(number)
        await until(lambda: self.engine.fragments.group is not group)
        self.start_shard(number, **changes)
        await self.serves()

    def learner(self, model, learner_id, **options):
        defaults = {"address": self.address, "_environ": {}, "join_timeout_s": PATIENCE_S}
        return Learner(model, learner_id=learner_id, **(defaults | options))

    async def state_of(self, fragment, version):
        """Gathers a version of a fragment from the shards."""
        group = self.engine.fragments.group
        whole = FragmentState.empty(group.ranges(fragment)[-1].stop)
        for part in group.ranges(fragment):
            checkpoint = await group.read_range(fragment, version, part)
            whole.put(part.start, checkpoint.apply(None).state)
        assert whole.is_version(version)
        return whole

    def waits(self):
        waits = self.engine.core.waits(self.engine.clock())
        return {x.reason: x.detail for x, _ in waits}

    async def serves(self):
        def is_serving():
            if self.serving.done():
                self.serving.result()
            return self.engine and (not self.addresses or self.engine.fragments.group)

        await until(is_serving)

    @property
    def committed(self):
        return self.engine.core.state.committed


def _flattening_at_any_pace():
    """Rounds here follow each other at once, so the clock would decide which are flattened."""
    if not hasattr(RunSettings, "from_recipe"):  # An earlier release records its fixtures.
        return contextlib.nullcontext()
    budget = "synchronizer_server.capacity.flattening.FlatteningBudget"
    return mock.patch(f"{budget}._lack_of_cores", return_value="")


@contextlib.asynccontextmanager
async def running(path, num_shards, run=None, *, waits=True, **settings) -> AsyncIterator[Replica]:
    replica = Replica(path, num_shards, run, **settings)
    try:
        for number in range(len(replica.addresses)):
            replica.start_shard(number)
        replica.start_synchronizer()
        with _flattening_at_any_pace():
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
async def training(replica, securities=(None, None)) -> AsyncIterator[Lockstep]:
    models = [Model(), Model()]
    async with contextlib.AsyncExitStack() as stack:
        learners = []
        for rank, model in enumerate(models):
            learner = replica.learner(model, f"learner-{rank}", security=securities[rank])
            learners.append(await stack.enter_async_context(learner))
        await until(lambda: len(replica.engine.streams) == len(learners))
        yield Lockstep(replica, learners, models)


class Scripted:
    """Two hand-made learners, whose every round waits for both and sums them in a fixed order.

    With ``in_ranges`` they send to the shards, as the library does. Otherwise they send whole
    payloads to the leader, as release 0.1.0 does.
    """

    def __init__(self, replica, channel, routes, *, in_ranges):
        self.replica, self.routes, self.settings = replica, routes, replica.run
        self.stub = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
        self.admin = admin_pb2_grpc.AdminServiceStub(channel)
        self.layout = layout_in(self.settings, TENSORS)
        self.learners = [FakeLearner(self, name) for name in "ab"]
        self._in_ranges = in_ranges

    @property
    def engine(self):
        return self.replica.engine

    def digests(self):
        return [version.digest for version in self.engine.updates.versions()]

    async def join(self):
        for learner in self.learners:
            if (await learner.join(tensors=tensors_to(TENSORS))).seed:
                await self._seed(learner)
            await learner.open()
        await until(lambda: self.engine.core.state.seeded)

    async def _seed(self, learner):
        for fragment in self.layout.fragments:
            vector, grant = 100 * gradient_for(fragment, fragment.index), learner.joined
            encoding, payload = self._encode(fragment, vector, "fp32", grant.shard_addresses)
            header = learner.header(b"", kind=pb.PUSH_KIND_SEED, fragment=fragment.index)
            header.encoding.CopyFrom(encoding)
            assert (await self.routes.push(header, payload, 0)).outcome == ACCEPTED

    def _encode(self, fragment, vector, codec, addresses):
        return encode_for(
            addresses if self._in_ranges else (),
            fragment,
            lambda part: encode(vector[part], codec),
        )

    async def pulled(self):
        for learner in self.learners:
            await learner.step()
        return [await learner.expect("pull") for learner in self.learners][-1]

    def encoded(self, index, pull, vector=None, **changes):
        """Returns the header and the payload of a push."""
        fragment = self.layout.fragments[pull.fragment]
        if vector is None:
            vector = gradient_for(fragment, 10 * pull.global_step + index)
        encoding, payload = self._encode(
            fragment, vector, self.settings.codec_up, pull.shard_addresses
        )
        header = self.learners[index].header_for(pull, b"", num_tokens=64 - 9 * index, **changes)
        header.encoding.CopyFrom(encoding)
        return header, payload

    async def push(self, index, pull, vector=None, **changes):
        """Returns the push's task once the leader has decided, so that sums follow the calls."""
        round_ = self.engine.core.state.round(pull.global_step)
        pushing = self.routes.push(*self.encoded(index, pull, vector, **changes), 0)
        task = asyncio.create_task(asyncio.wait_for(pushing, PATIENCE_S))
        await until(lambda: self.learners[index].learner_id not in round_.pending or task.done())
        return task

    async def round(self, vector=None, **changes):
        """Runs one round; the arguments change the second learner's push."""
        pull = await self.pulled()
        pushes = [await self.push(0, pull), await self.push(1, pull, vector, **changes)]
        assert [x.outcome for x in await asyncio.gather(*pushes)] == [ACCEPTED] * 2
        await until(lambda: self.replica.committed >= pull.global_step)

    async def rounds(self, count):
        for _ in range(count):
            await self.round()

    async def snapshot(self):
        """Runs one round and takes its snapshot. Returns the status once that has ended."""
        snapshots, step = self.engine.snapshots, self.replica.committed + 1
        taking = self.admin.TakeSnapshot(admin_pb2.TakeSnapshotRequest(request_id=str(step)))
        await until(lambda: str(step) in snapshots._requests)
        await self.round()
        await taking
        for learner in self.learners:
            await learner.step(term=self.engine.core.state.term, snapshot=step)
        await until(lambda: snapshots.status().last.endswith(f".{step}"))
        return snapshots.status()


def gradient_for(fragment, seed):
    """Repeats a short random vector, because drawing a long one takes most of a test."""
    pattern = np.random.default_rng(seed).standard_normal(10_007, dtype=np.float32)
    return np.resize(0.01 * pattern, fragment.num_elements)


@contextlib.asynccontextmanager
async def scripted(
    path, num_shards, run=None, *, in_ranges=True, **settings
) -> AsyncIterator[Scripted]:
    async with (
        running(path, num_shards, run, **settings) as replica,
        open_channel(replica.address, "test") as channel,
        contextlib.aclosing(GrpcTransport(replica.address)) as leader,
        contextlib.aclosing(Routes("any", leader, GrpcTransport)) as routes,
    ):
        fleet = Scripted(replica, channel, routes, in_ranges=in_ranges)
        await fleet.join()
        yield fleet
        for learner in fleet.learners:
            learner.hang_up()


async def resumed(path, num_shards, num_rounds, run=None, **settings):
    async with scripted(path, num_shards, run, **settings) as fleet:
        await fleet.rounds(num_rounds)
        return fleet.digests()


def exported(source):
    model = Model()
    return load_published(model, source), [x.detach().numpy().tobytes() for x in model.weights]


def election_of(replica):
    node = replica.server.node
    return node and node.election.leadership.core
