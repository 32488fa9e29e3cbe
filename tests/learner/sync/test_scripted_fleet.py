"""A whole fleet in one event loop, with the synchronizer that ships: the same every time."""

import contextlib

import pytest
import torch
from torch import nn

from learner_client import Learner
from synchronizer_server.core import events as ev
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.membership.base import Membership
from synchronizer_server.node.assembly import assemble
from synchronizer_server.service.switchboard import Leading, Switchboard
from synchronizer_server.service.synchronizer import SynchronizerService
from tests.support.learner.learner_kit import scripted_runtime
from tests.support.learner.memory_transport import InMemoryTransport
from tests.support.learner.one_thread import TrainingThread, run_ready_tasks
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.store_in_memory import StoreInMemory

STEP_S = 0.1


def make_model(seed: int, dtype: torch.dtype) -> nn.Module:
    torch.manual_seed(seed)
    layers = [nn.Embedding(16, 8)]
    for _ in range(4):
        layers += [nn.Linear(8, 8), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(8, 16)).to(dtype)


class Trainee:
    """A learner with its own data; every ``period`` ticks it completes a step."""

    def __init__(self, service, index: int, period: int, dtype: torch.dtype) -> None:
        self.model = make_model(index, dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.5)
        self.data = torch.Generator().manual_seed(index)
        self.period = period
        self.thread = TrainingThread()
        self.losses: list[float] = []
        self.learner = Learner(
            self.model,
            learner_id=f"learner-{index}",
            address="127.0.0.1:1",
            _connect=lambda _: InMemoryTransport(service),
            _runtime=scripted_runtime(index),
        )

    def step(self) -> None:
        with self.thread:
            self._train()

    def _train(self) -> None:
        tokens = torch.randint(0, 16, (32,), generator=self.data)
        logits = self.model(tokens).float()
        loss = nn.functional.cross_entropy(logits, (tokens * 3 + 1) % 16)
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self.losses.append(loss.item())
        self.learner.step(num_tokens=32, loss=loss.item())


async def fleet(dtype: torch.dtype, periods: tuple[int, ...], num_ticks: int):
    now = [0.0]
    settings = paper_settings(
        num_learners=len(periods), num_fragments=5, sync_interval=5, overlap=2
    )
    outside = Resources(
        store=StoreInMemory(),
        membership=Membership(),
        tensors_runner=InlineRunner(),
        store_runner=InlineRunner(),
        clock=lambda: now[0],
    )
    assembled = await assemble(settings, outside, max_staged_bytes=1 << 24)
    engine = assembled.engine
    service = SynchronizerService(Switchboard(leading=Leading(engine, assembled.joins)))
    trainees = [Trainee(service, i, period, dtype) for i, period in enumerate(periods)]
    async with contextlib.AsyncExitStack() as stack:
        for trainee in trainees:
            await stack.enter_async_context(trainee.learner)
        for tick in range(1, num_ticks + 1):
            now[0] += STEP_S
            for trainee in trainees:
                if tick % trainee.period == 0:
                    trainee.step()
            await run_ready_tasks()
            # Runs just before the next tick, so pending timers can fire.
            engine.handle(ev.Tick())
            await run_ready_tasks()
        for trainee in trainees:
            trainee.step()
        held = [
            {p: v.digest for p, v in trainee.learner._session.exchange.core.versions.items()}
            for trainee in trainees
        ]
        published = {p: v.digest for p, v in enumerate(engine.updates.versions())}
        statuses = [trainee.learner.status for trainee in trainees]
    return published, held, statuses, [t.losses for t in trainees], engine


@pytest.mark.integration
@pytest.mark.asyncio
@pytest.mark.parametrize(
    "dtype", [pytest.param(torch.float32, marks=pytest.mark.release), torch.bfloat16]
)
async def test_a_fleet_learns_and_every_learner_holds_the_published_copy(dtype):
    published, held, statuses, losses, engine = await fleet(dtype, (1, 1, 2), 150)
    assert engine.core.state.committed > 20
    assert held == [published] * 3
    for status in statuses:
        assert status.num_digest_mismatches == 0
        assert status.pushes["ACCEPTED"] > 5
    assert all(sum(own[-10:]) < 0.5 * sum(own[:10]) for own in losses)


@pytest.mark.integration
@pytest.mark.asyncio
async def test_two_fleets_with_one_seed_and_one_schedule_are_the_same_bit_for_bit():
    first = await fleet(torch.float32, (1, 1, 3), 60)
    second = await fleet(torch.float32, (1, 1, 3), 60)
    assert first[:2] == second[:2]
    assert first[3] == second[3]
    assert first[4].core.state.committed == second[4].core.state.committed > 10
