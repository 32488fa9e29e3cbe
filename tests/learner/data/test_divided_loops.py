"""A script's own loader is leased, and keeps the ways that the script has given it."""

import asyncio
import itertools
import random
from collections import Counter

import numpy as np
import pytest
import pytest_asyncio
import torch
from torch import nn
from torch.utils.data import DataLoader

from learner_client import Learner
from learner_client.data import walker as walking
from learner_client.data.walker import Walker
from learner_client.integrations.loading import FleetBatchSampler
from learner_client.services.passes import Gradients
from tests.support.learner.learner_kit import make_settings
from tests.support.synchronizer.fake_learner import serving

ROWS = torch.arange(48)


@pytest_asyncio.fixture
async def run():
    """Runs one process of a script, which takes the learner and a `Loop`. Returns its steps."""
    settings = make_settings(num_learners=1, startup_wait_s=0.0, epochs=1)

    def run_script(script):
        loop = Loop()
        variables = {"DILOCO_ADDRESS": fleet.address, "DILOCO_LEARNER_ID": "a"}
        with Learner(loop.model, loop.optimizer, tokens_per_step=4, _environ=variables) as learner:
            script(learner, loop)
        return loop.steps

    async with serving(settings=settings) as fleet:
        yield lambda script: asyncio.to_thread(run_script, script)


class Loop:
    def __init__(self):
        self.model = nn.Sequential(nn.Linear(1, 4), nn.Linear(4, 4))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.steps = []

    def train(self, batches, num_steps=None, accumulates=1):
        for group in itertools.islice(zip(*[iter(batches)] * accumulates, strict=False), num_steps):
            self.steps.append(torch.cat(group).tolist())
            self.model(torch.ones(1, 1)).sum().backward()
            self.optimizer.step()


class Resumable:
    """Shuffles by its own seed. Its next pass leaves out the first ``num_trained`` samples."""

    def __init__(self, seed, num_trained=0):
        self.seed = seed
        self.num_trained = num_trained

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        yield from random.Random(self.seed).sample(range(len(ROWS)), len(ROWS))[self.num_trained :]
        self.num_trained = 0


def count(steps):
    return Counter(itertools.chain(*steps))


@pytest.mark.asyncio
@pytest.mark.parametrize("is_iterator", [False, True])
async def test_the_few_batches_that_a_restarted_script_skips_are_trained_later(run, is_iterator):
    def script(learner, loop):
        loader = iter(ROWS.split(2)) if is_iterator else DataLoader(ROWS, 2)
        batches = itertools.islice(learner.batches(loader), learner.local_step, None)
        loop.train(batches, None if learner.local_step else 3)

    steps = await run(script) + await run(script)
    assert set(count(steps)) == set(ROWS.tolist())
    assert len(steps) == 25  # The skip shows only at the step after it.


@pytest.mark.asyncio
async def test_a_long_accumulation_after_a_restart_is_not_taken_for_a_skip(run):
    def script(learner, loop):
        loop.train(learner.batches(DataLoader(ROWS)), 1, accumulates=24)

    assert count(await run(script) + await run(script)) == count([ROWS.tolist()])


@pytest.mark.asyncio
async def test_a_sampler_with_another_seed_and_its_own_position_continues_the_pass(run):
    def script(learner, loop):
        sampler = Resumable(seed=7 + learner.local_step, num_trained=4 * learner.local_step)
        loader = DataLoader(ROWS, 4, sampler=sampler)
        loop.train(learner.batches(loader), None if learner.local_step else 5)

    assert count(await run(script) + await run(script)) == count([ROWS.tolist()])


@pytest.mark.asyncio
async def test_a_range_that_begins_at_the_scripts_step_continues_the_pass(run):
    def script(learner, loop):
        own_step = min(learner.local_step, 2)  # Its own checkpoint is older than the last step.
        loader = DataLoader(ROWS, 4, sampler=range(4 * own_step, len(ROWS)))
        loop.train(learner.batches(loader), None if learner.local_step else 5)

    assert count(await run(script) + await run(script)) == count([ROWS.tolist()])


@pytest.mark.asyncio
async def test_a_script_may_change_its_batch_size_within_a_pass(run):
    def script(learner, loop):
        loader = DataLoader(ROWS, 4)
        batches = learner.batches(loader)
        loop.train(batches, 3)
        loader.batch_sampler.batch_size = 12
        loop.train(batches)

    assert list(map(len, await run(script))) == [4, 4, 4, 12, 12, 12]


@pytest.mark.asyncio
async def test_a_dropped_last_batch_does_not_move_into_the_next_pass(run):
    def script(learner, loop):
        loader = DataLoader(ROWS, 20, drop_last=True)
        for _ in range(2):
            loop.train(learner.batches(loader))

    assert await run(script) == [list(range(20)), list(range(20, 40))] * 2


@pytest.mark.asyncio
async def test_a_step_that_spans_two_passes_does_not_double_a_schedulers_pace(run):
    def script(learner, loop):
        scheduler = torch.optim.lr_scheduler.LinearLR(loop.optimizer, total_iters=7)
        batches = (x for _ in range(3) for x in learner.batches(DataLoader(ROWS, 10)))
        for number in range(7):
            loop.train(batches, 1, accumulates=2)
            assert scheduler.last_epoch == number
            scheduler.step()

    await run(script)


@pytest.mark.asyncio
async def test_nor_does_a_restarted_scripts_step_that_begins_with_a_stand_in(run):
    def script(learner, loop):
        scheduler = torch.optim.lr_scheduler.LinearLR(loop.optimizer, total_iters=100)
        batches = (x for _ in range(2) for x in learner.batches(DataLoader(ROWS, 4)))
        for _ in range(3 if learner.local_step else 8):
            loop.train(batches, 1, accumulates=2)
            scheduler.step()
        assert scheduler.last_epoch == learner.local_step

    await run(script)
    await run(script)


@pytest.mark.asyncio
async def test_a_stand_ins_gradient_reaches_no_step(run):
    def pass_twice(learner):
        return (x for _ in range(2) for x in learner.batches(DataLoader(ROWS, 4)))

    def restarted(learner, loop):
        for _ in itertools.islice(pass_twice(learner), 3):  # The first is the stand-in.
            loop.model(torch.ones(1, 1)).sum().backward()
        assert loop.model[1].bias.grad.tolist() == [2] * 4

    await run(lambda learner, loop: loop.train(pass_twice(learner), 14))
    await run(restarted)


@pytest.mark.parametrize("has_stepped", [False, True])
@pytest.mark.parametrize("is_zeroed", [False, True])
def test_a_stand_in_leaves_the_gradients_that_await_their_step(has_stepped, is_zeroed):
    model = nn.Linear(1, 1)
    gradients = Gradients(model)
    gradients.before_batch()
    model(torch.ones(1)).backward()
    if has_stepped:
        gradients.on_step()
    for _ in range(2):
        gradients.before_stand_in()
        model(torch.ones(1)).backward()
    if is_zeroed:
        model.zero_grad()
    gradients.before_batch()
    model(torch.ones(1)).backward()
    assert model.bias.grad.item() == (1 if has_stepped else 2)


@pytest.mark.asyncio
async def test_an_evaluation_that_only_sets_the_models_mode_gets_all_its_batches(run):
    def script(learner, loop):
        batches = learner.batches(DataLoader(ROWS, 8))
        for _ in range(2):
            loop.train(batches, 1)
            loop.model.eval()
            assert next(learner.batches(DataLoader(-ROWS, 3))).tolist() == [0, -1, -2]
            loop.model.train()
        loop.train(batches)

    assert count(await run(script)) == count([ROWS.tolist()])


@pytest.mark.asyncio
async def test_a_fleet_sampler_with_a_plain_length_makes_its_pass(run):
    def script(learner, loop):
        sampler = FleetBatchSampler(learner, len(ROWS), 8)
        loop.train(learner.batches(DataLoader(ROWS, batch_sampler=sampler)))

    assert count(await run(script)) == count([ROWS.tolist()])


@pytest.mark.parametrize("make", [random.Random, np.random.default_rng, np.random.RandomState])
@pytest.mark.parametrize("is_permutation", [True, False])
def test_a_samplers_generator_is_replaced_only_if_it_cannot_decide_a_split(make, is_permutation):
    class Sampler:
        def __init__(self, seed):
            self.random = make(seed)

        def __iter__(self):
            return iter(sorted(range(20), key=lambda _: self.random.random()))

    walkers = (Walker(x, x, 20, is_permutation=is_permutation) for x in map(Sampler, (1, 2)))
    first, second = (walker.read(range(40), 0) for walker in walkers)
    assert (first == second) == is_permutation
    assert first[:20] != first[20:]


def test_an_iterator_gives_passed_batches_from_copies_of_bounded_size(monkeypatch):
    def refill(buffer):
        for number in range(100):
            yield {"ids": buffer.fill_(number)}

    monkeypatch.setattr(walking, "_KEPT_BYTES", 20 * 400)
    batches = refill(torch.zeros(100))
    walker = Walker(batches, batches)
    walker.peek(1)
    walker.read([49], 0)
    assert walker.find_first(0) == 40
    for _ in range(2):
        (batch,) = walker.read([40], 0)
        assert batch.pop("ids").eq(40).all()
    assert len(walker._kept) == 20


@pytest.mark.asyncio
async def test_the_batches_can_replace_the_loader_of_a_loop_of_epochs(run):
    def script(learner, loop):
        loader = learner.batches(DataLoader(ROWS, 4))
        assert (len(loader), len(loader.dataset), loader.batch_size) == (12, 48, 4)
        for _ in range(3):
            loop.train(loader, accumulates=2)

    assert Counter(itertools.chain(*await run(script))) == dict.fromkeys(range(48), 3)


@pytest.mark.asyncio
async def test_batches_that_are_taken_in_pieces_come_to_an_end(run):
    def script(learner, loop):
        batches = learner.batches(DataLoader(ROWS, 4))
        while piece := list(itertools.islice(batches, 5)):
            loop.train(piece, accumulates=len(piece))

    assert set(itertools.chain(*await run(script))) == set(range(48))
