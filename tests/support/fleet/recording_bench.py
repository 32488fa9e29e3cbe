"""A synchronizer that records a tape, and three small learners, all in one event loop."""

import contextlib
import dataclasses
from collections import defaultdict

import pytest
import torch
from torch import nn

from decoupled_diloco.kernels import this_platform
from diloco_fleet.replay.run import hash_of
from learner_client import Learner
from learner_client.model.inner_state import OptimizerState
from learner_client.model.parameters import ModuleParameters
from learner_client.train.optimizer import UncompiledAdamW
from synchronizer_server.core import events as ev
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.membership.base import Membership
from synchronizer_server.node.assembly import assemble
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.switchboard import Leading, Switchboard
from synchronizer_server.service.synchronizer import SynchronizerService
from synchronizer_server.tape.recording import TapeOptions
from tests.support.learner.learner_kit import scripted_runtime
from tests.support.learner.memory_transport import InMemoryTransport
from tests.support.learner.one_thread import TrainingThread, run_ready_tasks
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.store_in_memory import StoreInMemory


class Toy:
    """A trainee."""

    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 8), nn.Linear(8, 16))
        self.optimizer = UncompiledAdamW(self.model.parameters())
        self.parameters = ModuleParameters(self.model)
        self.inner_state = OptimizerState(self.model, self.optimizer)
        self.data = torch.Generator()

    def follow(self, entry):
        if entry.HasField("shard"):
            self.data.manual_seed(entry.shard.position)

    def step(self, global_step):
        tokens = torch.randint(0, 16, (8,), generator=self.data)
        self.optimizer.param_groups[0]["lr"] = 1 / (50 + global_step)
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(self.model(tokens), (tokens + 1) % 16).backward()
        self.optimizer.step()
        return 8


class Bench:
    """A synchronizer that records, and its learners."""

    def __init__(self, stack):
        self.stack, self.now, self.toys, self.learners = stack, 0.0, {}, {}
        self.threads = defaultdict(TrainingThread)

    async def start(self, folder, is_full, **run):
        outside = Resources(
            store=StoreInMemory(), membership=Membership(),
            tensors_runner=InlineRunner(), store_runner=InlineRunner(), clock=lambda: self.now,
            tape_options=TapeOptions(
                folder=folder, max_bytes=1 << 26, is_full=is_full, platform=this_platform()
            ),
        )  # fmt: skip
        settings = paper_settings(num_learners=3, num_fragments=4, sync_interval=4, **run)
        made = await assemble(settings, outside, max_staged_bytes=1 << 24)
        self.engine, self.session = made.engine, made.engine.tape
        board = Switchboard(leading=Leading(made.engine, made.joins))
        self.service = SynchronizerService(board)
        self.admin = AdminService(board)
        self.stack.callback(self.session.close)
        for seed, name in enumerate("abc"):
            await self.join(name, seed)

    async def join(self, name, seed, saved=None, **options):
        toy = self.toys.setdefault(name, Toy())
        self.learners[name] = learner = Learner(
            toy.model, learner_id=name,
            address="127.0.0.1:1",
            _connect=lambda _: InMemoryTransport(self.service, self.admin),
            _runtime=scripted_runtime(seed), **options,
        )  # fmt: skip
        if saved:
            learner.load_state_dict(saved)
        await self.stack.enter_async_context(learner)
        toy.data.manual_seed(seed)
        learner.trace.shard(learner.shard, seed)

    def step(self, name):
        learner = self.learners[name]
        with self.threads[learner]:
            learner.step(num_tokens=self.toys[name].step(learner.global_step))

    async def run(self, num_ticks, names="abc"):
        for _ in range(num_ticks):
            for name in names:
                self.step(name)
            for _ in range(2):
                await run_ready_tasks()
                self.now += 0.05
                self.engine.handle(ev.Tick())


@contextlib.asynccontextmanager
async def bench_in(folder, *, is_full=False, **run):
    async with contextlib.AsyncExitStack() as stack:
        bench = Bench(stack)
        await bench.start(folder, is_full, **run)
        yield bench


async def disturbed(folder, **run):
    async with bench_in(folder, is_full=True, **run) as bench:
        await bench.run(8)
        await bench.session.sync(bench.engine.send_to)
        await bench.run(8, "ab")
        assert bench.learners["c"].trace.to_send().first > 0, "acknowledged"
        exchange = bench.learners["c"]._session.exchange
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(exchange._pending, "take", lambda **_: [])  # its updates are late
            await bench.run(4)
        await bench.run(4)
        exchange.on_leases_lost()
        await bench.run(3)
        exchange.on_joined(dataclasses.replace(exchange.grant, local_step=40))
        bench.engine.handle(ev.RollBack(fragment=1, reason="a test"))
        await bench.run(5)
        saved = bench.learners["b"].state_dict()
        await bench.learners["b"].aclose()
        await bench.join("b", 7, saved)
        await bench.run(6)
        await bench.run(3, "")
    return hash_of(x.digest for x in bench.engine.updates.versions())
