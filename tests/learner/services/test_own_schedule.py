"""A restart does not change the learning rates of a loop that steps its schedulers itself."""

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

from learner_client import Learner, UsageError
from tests.support.learner.learner_kit import alone, descend, make_model, make_settings
from tests.support.synchronizer.fake_learner import serving

NUM_STEPS = 12


def cosine(optimizer):
    return schedulers.CosineAnnealingLR(optimizer, NUM_STEPS)


def warm_up_and_decay(optimizer):
    parts = [schedulers.LinearLR(optimizer, 0.1, 1, 3), schedulers.ExponentialLR(optimizer, 0.7)]
    return schedulers.SequentialLR(optimizer, parts, [3])


def one_cycle(optimizer):
    return schedulers.OneCycleLR(optimizer, 0.1, total_steps=NUM_STEPS)


def plateau(optimizer):
    return schedulers.ReduceLROnPlateau(optimizer, patience=2)


def every_step(scheduler, _learner):
    scheduler.step()


def every_epoch(scheduler, learner):
    if learner.local_step % 4 == 0:
        scheduler.step()


class Loop:
    """A process of a script. `rates` has the rate with which each of its steps was taken."""

    def __init__(self, create=cosine):
        self.model = make_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.1)
        self.scheduler = create(self.optimizer)
        self.rates = []

    def train(self, learner, num_steps, advance=every_step):
        for _ in range(num_steps):
            descend(self.model, self.optimizer)
            self.rates.append(self.optimizer.param_groups[0]["lr"])
            advance(self.scheduler, learner)
        return self.rates

    def run(self, folder, num_steps, advance=every_step, **options):
        with alone(self.model, self.optimizer, checkpoints=folder, **options) as learner:
            return self.train(learner, num_steps, advance)


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("create", "advance"),
    [
        (cosine, every_step),
        (cosine, every_epoch),
        (warm_up_and_decay, every_step),
        (one_cycle, every_step),
    ],
)
def test_a_scheduler_continues_where_it_was(create, advance, tmp_path):
    rates = [rate for count in (5, 1, 6) for rate in Loop(create).run(tmp_path, count, advance)]
    assert rates == Loop(create).run("", NUM_STEPS, advance)


def test_a_scheduler_that_follows_a_metric_keeps_its_lowered_rate(tmp_path):
    *_, lowered = Loop(plateau).run(tmp_path, 6, lambda scheduler, _: scheduler.step(1.0))
    assert Loop(plateau).run(tmp_path, 1, lambda *_: None) == [lowered] == [pytest.approx(0.01)]


@pytest.mark.asyncio
@pytest.mark.parametrize("loads_optimizer", [False, True])
async def test_the_leader_keeps_the_count_of_a_learner_without_checkpoints(loads_optimizer):
    rates, loop = [], Loop()
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        for _ in range(2):
            state, loop = loop.optimizer.state_dict(), Loop()
            if loads_optimizer:
                loop.optimizer.load_state_dict(state)
            options = {"address": fleet.address, "learner_id": "a", "tokens_per_step": 1}
            async with Learner(loop.model, loop.optimizer, **options) as learner:
                rates += loop.train(learner, NUM_STEPS // 2)
    assert rates == Loop().run("", NUM_STEPS)


@pytest.mark.each_value
@pytest.mark.parametrize("restores", ["stateful", "both", "by stepping"])
def test_a_script_that_restores_itself_is_not_moved_twice(restores, tmp_path):
    first, second = Loop(), Loop()
    first.run(tmp_path, 5, stateful={"schedule": first.scheduler})
    if restores == "both":
        second.optimizer.load_state_dict(first.optimizer.state_dict())
        second.scheduler.load_state_dict(first.scheduler.state_dict())
    stateful = {"schedule": second.scheduler} if restores == "stateful" else None
    with alone(second.model, second.optimizer, checkpoints=tmp_path, stateful=stateful) as learner:
        second.optimizer._opt_called = True
        for _ in range(5 if restores == "by stepping" else 0):
            second.scheduler.step()
        second.train(learner, 7)
    assert first.rates + second.rates == Loop().run("", NUM_STEPS)


@pytest.mark.each_value
@pytest.mark.parametrize("create", [cosine, one_cycle])
def test_a_loop_that_takes_all_its_steps_again_stays_at_the_final_rate(create, tmp_path):
    Loop(create).run(tmp_path, 8)
    rates = Loop(create).run(tmp_path, NUM_STEPS)
    assert rates == sorted(rates, reverse=True)
    assert rates[-1] < 1e-5


def test_a_second_stage_of_a_script_begins_its_own_schedule(tmp_path):
    loop = Loop()
    first = list(loop.run(tmp_path, 5))
    loop.optimizer = torch.optim.AdamW(loop.model.parameters(), 0.1)
    loop.scheduler = cosine(loop.optimizer)
    assert loop.run(tmp_path, 5) == first * 2


def test_only_a_computed_rate_that_begins_again_stops_the_script(tmp_path):
    def run(folder, count_of):
        loop = Loop(lambda _: None)
        with alone(loop.model, loop.optimizer, checkpoints=folder) as learner:
            for index in range(4):
                loop.optimizer.param_groups[0]["lr"] = 0.08 / 2 ** count_of(index, learner)
                descend(loop.model, loop.optimizer)
        return learner.local_step

    for expected in (4, 8):
        assert run(tmp_path / "run", lambda _, learner: learner.local_step) == expected
    run(tmp_path / "own", lambda index, _: index)
    with pytest.raises(
        UsageError, match=r"was 0.01 .* again at 0.08; compute it from learner.prog"
    ):
        run(tmp_path / "own", lambda index, _: index)


@pytest.mark.parametrize("length", [{"total_global_steps": 8}, {"total_tokens": 128}])
def test_a_scheduler_that_is_handed_over_ends_with_either_kind_of_length(length):
    loop = Loop(lambda optimizer: schedulers.CosineAnnealingLR(optimizer, 5000))
    options = {"scheduler": loop.scheduler, "settings": make_settings(**length)}
    rates = loop.run("", 8, lambda *_: None, **options)
    assert (rates[3], rates[7]) == pytest.approx((0.05, 0))
