"""Learning rates in a run whose length is the script's passes over its data."""

import contextlib
import functools
import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader

from benchmarks.harness.polling import wait_for
from learner_client import Learner, UsageError
from learner_client.services.spans import find_end
from tests.support.learner.learner_kit import descend, flat, make_model
from tests.support.learner.published_kit import synchronizer
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration

NUM_BATCHES = 40
NUM_EPOCHS = 3
NUM_STEPS = NUM_BATCHES * NUM_EPOCHS
DATA = list(range(NUM_BATCHES))


class Killed(BaseException):
    """Ends a site without its last sync."""


def linear(optimizer, length=NUM_STEPS):
    return schedulers.LinearLR(optimizer, 1, 0, length)


def halving(optimizer):
    return schedulers.ExponentialLR(optimizer, 0.5)


def run_of_passes(num_learners=1):
    return synchronizer(num_learners=num_learners, epochs=1, startup_wait_s=30)


class Site:
    """A process of a script. `rates` has the rates of its steps in each epoch."""

    def __init__(self, fleet, create, name="a"):
        self.model = make_model()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.scheduler = create(self.optimizer)
        self.options = {"address": fleet.address, "learner_id": name} if fleet else {}
        self.rates = {}
        self.fleet = fleet

    def enter(self, **options):
        return Learner(self.model, self.optimizer, tokens_per_step=1, **self.options, **options)

    def step(self, learner, epoch):
        before = learner.local_step
        descend(self.model, self.optimizer)
        if learner.local_step == before:  # It was on a stand-in.
            return
        self.rates.setdefault(epoch, []).append(self.optimizer.param_groups[0]["lr"])
        learner.wait_synced(0.2, global_step=learner.local_step // 4)  # Steps this fast outrun it.

    def kill(self, learner):
        """Ends the site once the leader has its last report, which is sent in the background."""
        read = functools.partial(self.fleet.engine.positions.record_of, learner.shard)
        wait_for(lambda: getattr(read(), "local_step", None) == learner.local_step)
        learner.close("killed")
        raise Killed

    def run(self, moves, *, killed_at=None, data=DATA, on_join=lambda: None, **options):
        with contextlib.suppress(Killed), self.enter(**options) as learner:
            on_join()
            for epoch in range(NUM_EPOCHS):
                for index, _ in enumerate(learner.batches(data)):
                    if (epoch, index) == killed_at:
                        self.kill(learner)
                    self.step(learner, epoch)
                    if moves == "step":
                        self.scheduler.step()
                if moves == "epoch":
                    self.scheduler.step()
        return self.rates


def run_two_sites(create, moves, **options):
    joined = threading.Barrier(2, timeout=30)
    with run_of_passes(2) as fleet, ThreadPoolExecutor() as threads:
        sites = [Site(fleet, create, name) for name in "ab"]
        runs = [threads.submit(x.run, moves, on_join=joined.wait, **options) for x in sites]
        return [run.result(60) for run in runs]


def test_sites_that_share_the_passes_end_a_schedule_of_steps_together():
    for rates in run_two_sites(linear, "step"):
        assert sum(map(len, rates.values())) < NUM_STEPS - 20
        for epoch in (1, 2):
            assert rates[epoch][0] == pytest.approx(0.1 * (1 - epoch / NUM_EPOCHS), abs=0.01)


def test_a_schedule_for_a_limit_on_the_steps_is_not_hurried():
    data = list(range(100 * NUM_BATCHES))
    for rates in run_two_sites(lambda x: linear(x, 30), "step", data=data, killed_at=(0, 30)):
        assert rates[0] == pytest.approx([0.1 * (1 - step / 30) for step in range(30)])


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("factor", "end"),
    [
        (lambda t: 1 - t / 100, 100),
        (lambda t: min(t / 10, (1 + math.cos(math.pi * t / 100)) / 2), 100),
        (lambda t: max(0.1, 1 - t / 100), 90),
        (lambda t: math.sqrt(1 - t / 100), 100),
        (lambda t: 1 - t / 256, 0),
        (lambda t: 0.5 ** (t // 90), 0),
    ],
)
def test_a_function_shows_where_its_decay_ends(factor, end):
    site = Site(None, lambda optimizer: schedulers.LambdaLR(optimizer, factor))
    assert find_end(site.scheduler, 256) == pytest.approx(end, abs=3)


@pytest.mark.each_value
@pytest.mark.parametrize(
    "create",
    [
        lambda: DATA[:6],
        lambda: DataLoader(DATA[:6], 2),
        lambda: DataLoader(DATA, 2, sampler=DATA[:6]),
        lambda: iter(DATA[:6]),
    ],
)
def test_a_call_with_nothing_left_yields_a_batch_that_changes_nothing(create):
    def run():
        site = Site(fleet, halving)
        with site.enter() as learner:
            for epoch in range(2):
                batches = []
                for batch in learner.batches(create()):
                    batches.append(torch.as_tensor(batch).tolist())
                    site.step(learner, epoch)
        return batches, flat(site.model).tolist(), learner.global_step

    with run_of_passes() as fleet:
        batches, *trained = run()
        assert run() == (batches[:1], *trained)


def test_a_schedule_of_epochs_is_not_hurried_even_if_each_has_one_step():
    for rates in run_two_sites(halving, "epoch", data=DATA[:2]):
        assert all(set(own) == {0.1 / 2**epoch} for epoch, own in rates.items())


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.each_value
@pytest.mark.parametrize("is_stateful", [False, True])
@pytest.mark.parametrize("killed_at", [(0, 1), (1, 20)])
def test_a_restart_steps_a_schedule_of_epochs_once_for_each(killed_at, is_stateful, tmp_path):
    with run_of_passes() as fleet:
        for kill in (killed_at, None):
            site = Site(fleet, halving)
            options = {"checkpoints": tmp_path, "stateful": {"schedule": site.scheduler}}
            rates = site.run("epoch", killed_at=kill, **(options if is_stateful else {}))
    expected = {epoch: {0.1 / 2**epoch} for epoch in range(killed_at[0], NUM_EPOCHS)}
    assert {epoch: set(own) for epoch, own in rates.items()} == expected


@pytest.mark.parametrize(
    "create",
    [linear, *for_release(lambda optimizer: schedulers.OneCycleLR(optimizer, 0.1, NUM_STEPS))],
)
def test_a_restart_without_any_state_continues_a_schedule_of_steps(create):
    with run_of_passes() as fleet:
        before = Site(fleet, create).run("step", killed_at=(1, 20))
        after = Site(fleet, create).run("step")
    assert list(after) == [1, 2]
    assert after[1][0] == pytest.approx(before[1][-1], abs=0.003)
    assert after[2][-1] < 0.002


def test_a_later_stage_has_a_scheduler_of_its_own():
    with run_of_passes() as fleet:
        site = Site(fleet, lambda _: None)
        with site.enter() as learner:
            for stage in range(2):
                site.scheduler = schedulers.OneCycleLR(site.optimizer, 0.1, NUM_BATCHES)
                for _ in learner.batches(DATA):
                    site.step(learner, stage)
                    site.scheduler.step()
    assert site.rates[1] == pytest.approx(site.rates[0])


@pytest.mark.each_value
@pytest.mark.parametrize("is_alone", [False, True])
def test_a_handed_scheduler_and_progress_follow_the_passes(is_alone):
    shares = []
    with contextlib.nullcontext() if is_alone else run_of_passes() as fleet:
        site = Site(fleet, lambda optimizer: linear(optimizer, 5000))
        with site.enter(scheduler=site.scheduler) as learner:
            for index, _ in enumerate(learner.batches(DATA, epochs=NUM_EPOCHS)):
                shares.append(learner.progress - index / NUM_STEPS)
                site.step(learner, 0)
            assert learner.progress == 1
    assert max(map(abs, shares)) < 0.15
    assert site.rates[0][NUM_STEPS // 2] == pytest.approx(0.05, abs=0.015)
    assert site.optimizer.param_groups[0]["lr"] < 0.001


def test_a_rate_that_follows_the_progress_refuses_a_second_call():
    site = Site(None, linear)
    with pytest.raises(UsageError, match="call it once, with epochs=N"):
        site.run("never", scheduler=site.scheduler)
    assert list(site.rates) == [0]

    def train(rate_at):
        site = Site(None, lambda _: None)
        with site.enter() as learner:
            for epoch in range(2):
                for _ in learner.batches(DATA[:4]):
                    site.optimizer.param_groups[0]["lr"] = rate_at(epoch, learner.progress)
                    site.step(learner, epoch)

    train(lambda epoch, _: 0.1 / (1 + epoch))
    with pytest.raises(UsageError, match="call it once, with epochs=N"):
        train(lambda _, progress: 0.1 * (1 - progress))


def test_a_handed_scheduler_refuses_passes_of_unknown_length():
    site = Site(None, linear)
    with pytest.raises(UsageError, match="the loader has no length; give the run --total-tokens"):
        site.run("never", data=iter(DATA), scheduler=site.scheduler)
    assert not site.rates


def test_a_script_whose_passes_are_made_says_that_it_has_trained_nothing(caplog):
    with run_of_passes() as fleet:
        for has_trained in (True, False):
            assert bool(Site(fleet, halving).run("never", data=DATA[:4])) == has_trained
            assert ("has trained nothing" in caplog.text) != has_trained


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("length", "data", "expected"),
    [({"epochs": 1}, DATA, 0.05), ({"epochs": 1}, [-1], 0.1), ({"total_tokens": 99}, [-1], 0.05)],
)
def test_a_new_site_takes_the_fleets_rate_unless_it_has_passes_of_its_own(length, data, expected):
    with synchronizer(num_learners=1, **length) as fleet:
        first, second = (Site(fleet, lambda x: linear(x, NUM_BATCHES), name) for name in "ab")
        first.run("step", killed_at=(0, NUM_BATCHES // 2))
        second.run("step", killed_at=(0, 1), data=data)
    assert second.rates[0] == [pytest.approx(expected, abs=0.003)]
