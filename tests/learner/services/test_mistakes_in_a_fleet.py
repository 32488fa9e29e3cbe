"""Real learners and the real synchronizer: each mistake gets its warning, a correct loop none."""

import asyncio
import contextlib
import json
import signal

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import EXIT_USAGE, DilocoError, Reason
from learner_client import Learner
from tests.support.learner.learner_kit import make_model, make_settings
from tests.support.learner.published_kit import synchronizer
from tests.support.synchronizer.fake_learner import serving
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.integration


class Loop:
    """A loop in the style of nanoGPT, with a generator of its own and a manual schedule."""

    def __init__(self, fleet, name, seed=Learner.seed, rate=lambda _: 1e-3, **options):
        self.model, self.num_steps = make_model(), 0
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.learner = Learner(
            self.model,
            self.optimizer,
            address=fleet.address,
            learner_id=name,
            **{"tokens_per_step": 16} | options,
        )
        self._fleet, self._name, self._seed, self._rate = fleet, name, seed, rate

    async def __aenter__(self):
        await self.learner.__aenter__()
        self._generator = torch.Generator().manual_seed(self._seed(self.learner))
        return self

    async def __aexit__(self, *error):
        await self.learner.__aexit__(*error)

    async def step(self):
        self.optimizer.param_groups[0]["lr"] = self._rate(self)
        self.model(torch.randint(16, (16,), generator=self._generator)).square().mean().backward()
        self.optimizer.step()
        self.num_steps += 1
        await asyncio.sleep(0.002)

    async def reported(self):
        known = self._fleet.engine.core.state.roster.find(self._name)
        await until(lambda: known.local_step == self.learner.local_step)


async def train(*loops, steps=0, to=0):
    async with asyncio.timeout(120):
        while loops[-1].num_steps < steps or min(x.learner.global_step for x in loops) < to:
            for loop in loops:
                await loop.step()
    for loop in loops:
        await loop.reported()


def settings(**changes):
    return make_settings(**{"num_learners": 2, "quorum": 2, "startup_wait_s": 0.0} | changes)


def warnings_of(fleet):
    found = fleet.engine.warnings.to_messages()
    return [(x.reason, x.resolved) for x in found if x.reason != "FRESH_STATE"]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, []),
        ({"seed": lambda _: 1}, [("SAME_BATCHES", False)]),
        ({"seed": lambda _: 1, "_environ": {"DILOCO_CHECK_BATCHES": "false"}}, []),
    ],
)
async def test_learners_with_one_seed_are_told_of_their_equal_batches(options, expected):
    async with (
        serving(settings=settings(data_mode="shards")) as fleet,
        Loop(fleet, "a", **options) as a,
        Loop(fleet, "b", **options) as b,
    ):
        await train(a, b, steps=16)
        assert warnings_of(fleet) == expected


@pytest.mark.asyncio
async def test_by_default_a_learner_stops_if_it_trains_another_s_batches():
    async with serving(settings=settings()) as fleet, Loop(fleet, "a", lambda _: 1) as a:
        await train(a, steps=16)
        with pytest.raises(DilocoError, match=r"SAME_BATCHES: a and b.*learner\.batches") as caught:
            async with Loop(fleet, "b", lambda _: 1) as b:
                await train(b, steps=10**6)
        assert caught.value.exit_code == EXIT_USAGE
        await train(a, steps=32)


@pytest.mark.asyncio
async def test_a_further_learner_gets_no_shard_that_overlaps_another():
    run = settings(num_learners=1, quorum=1)
    async with serving(settings=run) as fleet, Loop(fleet, "a") as a, Loop(fleet, "b") as b:
        assert a.learner.rank_shard == (0, 1)
        assert a.learner.seed() != b.learner.seed()
        with pytest.raises(DilocoError, match=r"among 1 learners.*give batches\(\) the whole"):
            _ = b.learner.rank_shard


@pytest.mark.asyncio
@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize(
    ("seed", "expected"), [(Learner.seed, []), (lambda _: 1, [("DATA_REPLAYED", False)])]
)
async def test_a_restart_with_a_fixed_seed_is_a_replay(tmp_path, seed, expected, has_new_leader):
    run = {"settings": settings(num_learners=1, quorum=1), "store": StoreInMemory()}
    options = {"seed": seed, "checkpoints": tmp_path if has_new_leader else ""}
    async with contextlib.AsyncExitStack() as leaders:
        fleet = await leaders.enter_async_context(serving(**run))
        async with Loop(fleet, "a", **options) as first:
            await train(first, steps=40, to=4)
        if has_new_leader:
            await leaders.aclose()
            fleet = await leaders.enter_async_context(serving(**run))
        async with Loop(fleet, "a", **options) as second:
            await train(second, steps=16)
            assert warnings_of(fleet) == expected


@pytest.mark.asyncio
async def test_a_rate_that_differs_is_reported_journaled_and_resolved(tmp_path):
    def on_schedule(loop):
        return 1e-3 * min(50 * loop.learner.progress, 1)

    def rate(loop):
        return on_schedule(loop) / (10 if 12 <= loop.learner.global_step < 18 else 1)

    async with (
        serving(settings=settings(total_global_steps=400)) as fleet,
        Loop(fleet, "a", rate=on_schedule, journal=tmp_path / "a.jsonl") as a,
        Loop(fleet, "b", rate=rate) as b,
    ):
        await train(a, b, to=11)
        assert warnings_of(fleet) == []
        await train(a, b, to=30)
        assert warnings_of(fleet) == [("RATES_DIFFER", True)]
        [warning] = fleet.engine.warnings.to_messages()
        assert "b was 0.0001 and that of a 0.001" in warning.message
    lines = map(json.loads, (tmp_path / "a.jsonl").read_text().splitlines())
    rates = [x["learning_rate"] for x in lines if x["kind"] == "step"]
    assert (rates[0], rates[-1]) == (0, 1e-3)


@pytest.mark.asyncio
async def test_a_warm_up_on_the_loops_own_steps_stops_a_restart_but_not_a_late_start():
    def rate(loop):
        return 1e-3 * min(loop.num_steps / 40, 1)

    async with serving(settings=settings()) as fleet, Loop(fleet, "a", rate=rate) as a:
        await train(a, steps=40)
        async with Loop(fleet, "b", rate=rate) as b:
            await train(a, b, steps=10, to=4)
            assert warnings_of(fleet) == []
        async with Loop(fleet, "b", rate=rate) as b:
            with pytest.raises(DilocoError, match="has begun again at 0"):
                await b.step()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("total", "to", "expected"),
    [
        (6, 6, []),
        (0, 6, []),
        (100, 6, ["ENDED_EARLY"]),
        (100, 0, ["ENDED_EARLY", "FRAGMENTS_UNMERGED"]),
        (0, 0, ["FRAGMENTS_UNMERGED"]),
        (3, 3, ["FRAGMENTS_UNMERGED"]),
    ],
)
async def test_an_end_that_comes_too_soon_is_reported_once(total, to, expected):
    async with serving(settings=settings(total_global_steps=total)) as fleet:
        async with Loop(fleet, "a") as a, Loop(fleet, "b") as b:
            for loop in (a, b):
                await loop.step()
                await loop.reported()
            while a.learner.global_step < to:
                await a.step()
                await b.step()
        found = fleet.engine.warnings.to_messages()
        assert [(x.reason, x.count) for x in found] == [(x, 1) for x in expected]


@pytest.mark.asyncio
async def test_an_early_end_counts_only_while_the_quorum_is_missing():
    async with serving(settings=settings(quorum=1, total_global_steps=1000)) as fleet:
        async with Loop(fleet, "a") as a:
            async with Loop(fleet, "b") as b:
                await train(a, b, to=5)
            assert warnings_of(fleet) == []
        assert warnings_of(fleet) == [("ENDED_EARLY", False)]
        async with Loop(fleet, "a") as again:
            await train(again, to=again.learner.global_step + 2)
            assert warnings_of(fleet) == [("ENDED_EARLY", True)]


async def first_step_is_reported(fleet):
    """Only a report tells the synchronizer that this learner names its reason for leaving."""
    await until(lambda: fleet.engine.core.state.roster.find("a").local_step == 1)


@pytest.mark.parametrize(
    ("end", "is_early"),
    [("returns", True), (0, True), (1, False), (signal.SIGTERM, False), (signal.SIGINT, False)],
)
def test_only_a_script_that_ends_by_itself_ends_early(end, is_early, request):
    if is_signal := isinstance(end, signal.Signals):
        before = signal.signal(end, lambda *_: None)
        request.addfinalizer(lambda: signal.signal(end, before))
    with synchronizer(total_global_steps=100) as fleet:
        learner = Learner(make_model(), address=fleet.address, learner_id="a")
        with contextlib.suppress(SystemExit), learner:
            learner.step(num_tokens=1)
            fleet.wait(first_step_is_reported(fleet))
            if is_signal:
                signal.raise_signal(end)
            elif end != "returns":
                raise SystemExit(end)
        reasons = [x.reason for x in fleet.wait(fleet.status()).warnings]
    assert ("ENDED_EARLY" in reasons) == is_early


@pytest.mark.asyncio
@pytest.mark.parametrize(("length", "expected"), [(60, [("SHARDS_UNEVEN", True)]), (120, [])])
async def test_a_shard_that_is_too_small_for_its_batch_is_reported(length, expected):
    async with serving(settings=settings()) as fleet, Loop(fleet, "a") as a, Loop(fleet, "b") as b:
        large = a.learner.batches(torch.utils.data.DataLoader(range(length), 2))
        small = b.learner.batches(torch.utils.data.DataLoader(range(60), 1))
        for num_steps in (45, 16):
            for _ in zip(range(num_steps), large, small, strict=False):
                await a.step()
                await b.step()
            await train(a, b, to=fleet.engine.core.state.committed + 3)
        assert warnings_of(fleet) == expected


@pytest.mark.asyncio
async def test_steps_without_tokens_are_named_in_a_run_that_ends_by_its_tokens():
    run, tokens = settings(num_learners=1, quorum=1, total_tokens=10**6), 0
    async with (
        serving(settings=run) as fleet,
        Loop(fleet, "a", tokens_per_step=lambda: tokens) as a,
    ):
        await train(a, steps=run.sync_interval - 1)
        assert warnings_of(fleet) == []
        await train(a, steps=run.sync_interval)
        assert warnings_of(fleet) == [("TOKENS_NOT_COUNTED", False)]
        tokens = 16
        await train(a, steps=run.sync_interval + 1)
        assert warnings_of(fleet) == [("TOKENS_NOT_COUNTED", True)]


@pytest.mark.asyncio
async def test_warning_at_the_end_of_the_block_reaches_the_leader_with_the_leave():
    async with serving(settings=settings(num_learners=1, quorum=1)) as fleet:
        async with Loop(fleet, "a") as a:
            await train(a, steps=1)
            a.learner._root.exchange.connection.keep_warnings_for_leave()
            a.learner._root.warn(Reason.WEIGHTS_REPLACED, "they have changed")
            await train(a, steps=2)
            assert warnings_of(fleet) == []
        assert ("WEIGHTS_REPLACED", False) in warnings_of(fleet)
