"""Recovery over gRPC between learners with threads: the donor's training never waits."""

import asyncio
import threading
from collections.abc import Mapping

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.errors import UsageError
from decoupled_diloco.rpc.calls import num_calls
from learner_client import Learner, OptimizerState
from learner_client.core.progress import Watchdog, note_progress
from tests.support.synchronizer.fake_learner import LoopbackLeader, make_settings, serving

pytestmark = pytest.mark.asyncio


class Watched(OptimizerState):
    """Remembers where and what was captured."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        super().__init__(model, optimizer)
        self.captured: list[tuple[int, dict[str, torch.Tensor]]] = []
        self.restored: list[Mapping[str, torch.Tensor]] = []

    def capture(self) -> dict[str, torch.Tensor]:
        state = super().capture()
        self.captured.append((threading.get_ident(), state))
        return state

    def restore(self, state: Mapping[str, torch.Tensor]) -> None:
        super().restore(state)
        self.restored.append(state)


class Trainee:
    """A learner with its own loop in a thread of its own."""

    def __init__(self, fleet: LoopbackLeader, name: str, **changes: object) -> None:
        torch.manual_seed(1)
        self.model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 12), nn.Linear(12, 16))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3, fused=True)
        self.inner = Watched(self.model, self.optimizer)
        self.learner = Learner(
            self.model,
            address=fleet.address,
            learner_id=name,
            inner_state=self.inner,
            **({"join_timeout_s": 20.0} | changes),
        )
        self.stop = threading.Event()
        self.calls_in_training = -1
        self.num_steps = 0
        self.ident = 0

    def run(self, steps: int | None = None) -> None:
        self.ident = threading.get_ident()
        with self.learner:
            before = num_calls(self.ident)
            while not self.stop.is_set() and self.num_steps != steps:
                loss = self.model(torch.arange(16)).square().mean()
                self.optimizer.zero_grad()
                loss.backward()
                self.optimizer.step()
                self.learner.step(num_tokens=16, loss=loss.item())
                self.num_steps += 1
                self.stop.wait(0.01)
            self.calls_in_training = num_calls(self.ident) - before


async def test_the_donor_copies_between_two_steps_and_its_training_makes_no_call() -> None:
    settings = make_settings(
        num_learners=2, num_fragments=3, sync_interval=50, overlap=1, startup_wait_s=0.1
    )
    async with serving(settings=settings) as fleet:
        donor = Trainee(fleet, "donor")
        training = asyncio.create_task(asyncio.to_thread(donor.run))
        await fleet.committed_is(3)
        new = Trainee(fleet, "new", recover="peer")
        await asyncio.to_thread(new.run, 3)
        donor.stop.set()
        await training
    ((ident, copied),) = donor.inner.captured
    assert ident == donor.ident
    (received,) = new.inner.restored
    assert received.keys() == copied.keys()
    assert all(torch.equal(received[name], copied[name]) for name in copied)
    assert int(copied["optimizer.1.weight.step"]) > 0
    # Three steps of its own on top of the donor's.
    last = new.inner.capture()["optimizer.1.weight.step"]
    assert last == copied["optimizer.1.weight.step"] + 3
    assert donor.calls_in_training == new.calls_in_training == 0
    assert num_calls() > 0


LIMIT_S = 60.0
"""Every deadline of a recovery, on a clock that the test advances."""


async def pass_time(fleet: LoopbackLeader, new: Trainee, *, awaits_notice: bool) -> None:
    """Skips a third of the limit, and waits for the messages that are due in that time."""
    core = fleet.engine.core
    recoveries = core._recoveries._recoveries.values()
    keep_alives = new.learner._session.exchange.connection.join_progress
    fleet.skip(LIMIT_S / 3)
    now, count = fleet.engine.clock(), keep_alives.count
    await until(lambda: all(x.last_seen_at >= now for x in core.state.roster.live()))
    await until(lambda: keep_alives.count > count or not recoveries)
    if awaits_notice:
        await until(lambda: all(x.due_at >= now + LIMIT_S for x in recoveries))


@pytest.mark.parametrize("progresses", [True, False])
async def test_a_long_copy_is_awaited_only_while_it_progresses(
    progresses: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = make_settings(
        num_learners=2, num_fragments=3, sync_interval=3, overlap=1, startup_wait_s=0.1,
        heartbeat_interval_s=0.02, heartbeat_timeout_s=LIMIT_S, push_timeout_s=LIMIT_S,
    )  # fmt: skip
    async with serving(settings=settings) as fleet:
        monkeypatch.setattr("learner_client.sync.join_wait._POLLS_PER_TIMEOUT", 100 * LIMIT_S)
        for module in ("donor", "join_wait"):
            monkeypatch.setattr(
                f"learner_client.sync.{module}.Watchdog",
                lambda meter, limit_s, _: Watchdog(meter, limit_s, fleet.engine.clock),
            )
        donor = Trainee(fleet, "donor")
        new = Trainee(fleet, "new", recover="peer", join_timeout_s=LIMIT_S)
        capture, is_released = donor.inner.capture, threading.Event()

        def capture_slowly() -> dict[str, torch.Tensor]:
            while not is_released.wait(0.005):
                if progresses:
                    note_progress()
            return capture()

        donor.inner.capture = capture_slowly
        training = asyncio.create_task(asyncio.to_thread(donor.run))
        recoveries = fleet.engine.core._recoveries._recoveries.values()
        try:
            await fleet.committed_is(3)
            joining = asyncio.create_task(asyncio.to_thread(new.run, 1))
            await until(lambda: any(x.is_copying for x in recoveries))
            ends_at = fleet.engine.clock() + 4 * LIMIT_S
            while recoveries and fleet.engine.clock() < ends_at:
                await pass_time(fleet, new, awaits_notice=progresses)
            assert bool(recoveries) == progresses
            if progresses:
                is_released.set()
            await joining
        finally:
            is_released.set()
            donor.stop.set()
            await training
    assert len(donor.inner.captured) == 1
    assert len(new.inner.restored) == progresses
    assert new.num_steps == 1


async def test_a_learner_trains_without_a_donor() -> None:
    settings = make_settings(
        num_learners=2, num_fragments=3, sync_interval=50, overlap=1, startup_wait_s=0.1
    )
    async with serving(settings=settings) as fleet:
        first = Trainee(fleet, "first", recover="peer")
        await asyncio.to_thread(first.run, 20)
        assert first.num_steps == 20
        second = Trainee(fleet, "second", recover="checkpoint")
        await asyncio.to_thread(second.run, 2)
        assert second.num_steps == 2
        assert second.inner.restored == []


@pytest.mark.parametrize(("recover", "inner"), [("peers", True), ("peer", False)])
async def test_a_mode_that_cannot_be_is_refused(recover: str, inner: bool) -> None:
    model = nn.Linear(2, 2)
    state = OptimizerState(model, torch.optim.SGD(model.parameters())) if inner else None
    with pytest.raises(UsageError, match="recover"):
        Learner(model, address="x:1", learner_id="a", inner_state=state, recover=recover)
