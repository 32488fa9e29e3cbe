"""Every supported scheduler goes forward and back with the run, in a script and in a trainer."""

import pytest
import torch
from torch.optim import lr_scheduler as lr

from learner_client.checkpoint.schedulers import rates_of
from learner_client.integrations.schedule import FleetSchedule, Span
from learner_client.services.schedule import GlobalSchedule
from learner_client.services.schedule_driver import ScheduleDriver

LENGTH = 300


def warmup(optimizer):
    return lr.LinearLR(optimizer, 0.1, total_iters=30)


def cosine(optimizer):
    return lr.CosineAnnealingLR(optimizer, LENGTH, eta_min=0.05)


def restarts(optimizer):
    return lr.CosineAnnealingWarmRestarts(optimizer, 17, T_mult=2)


SCHEDULES = {
    "constant": lambda o: [lr.ConstantLR(o, 0.5, total_iters=50)],
    "cosine": lambda o: [cosine(o)],
    "cyclic": lambda o: [lr.CyclicLR(o, 0.1, 1.0, step_size_up=23, mode="triangular2")],
    "exponential": lambda o: [lr.ExponentialLR(o, 0.99)],
    "function": lambda o: [lr.LambdaLR(o, lambda step: 1 / (2 + step))],
    "linear": lambda o: [warmup(o)],
    "milestones": lambda o: [lr.MultiStepLR(o, [20, 100, 200])],
    "multiplicative": lambda o: [lr.MultiplicativeLR(o, lambda _: 0.99)],
    "one cycle": lambda o: [lr.OneCycleLR(o, 1.0, total_steps=LENGTH + 1)],
    "polynomial": lambda o: [lr.PolynomialLR(o, LENGTH, 2.0)],
    "steps": lambda o: [lr.StepLR(o, 35, 0.5)],
    "warm restarts": lambda o: [restarts(o)],
    "chain": lambda o: [lr.ChainedScheduler([warmup(o), cosine(o)])],
    "sequence": lambda o: [lr.SequentialLR(o, [warmup(o), cosine(o)], [30])],
    "sequence with restarts": lambda o: [lr.SequentialLR(o, [warmup(o), restarts(o)], [30])],
    "two of one optimizer": lambda o: [warmup(o), cosine(o)],
}


def sgd():
    optimizer = torch.optim.SGD([{"params": [torch.zeros(1)], "lr": rate} for rate in (1.0, 0.5)])
    optimizer._opt_called = True
    return optimizer


def step_plainly(schedulers, num_steps):
    """Returns the rates of PyTorch's own loop at each step."""
    rates = []
    for _ in range(num_steps):
        rates.append(rates_of(schedulers[0].optimizer))
        for scheduler in schedulers:
            scheduler.step()
    return rates


def join_as_script(schedulers, step):
    schedule = GlobalSchedule(schedulers)
    schedule.follow(step)
    return schedule.follow


def join_as_trainer(schedulers, step):
    driver = ScheduleDriver(may_jump=True)
    schedules = []
    for scheduler in schedulers:
        schedules.append(FleetSchedule(scheduler, None, 0, driver=driver))
        schedules[-1].follow(step)

    def follow(step):
        for schedule in schedules:
            schedule.aim(step)
        driver.move()
        for scheduler in schedulers:
            scheduler.step()  # A trainer's own call has no effect.

    return follow


both_interfaces = pytest.mark.parametrize("join", [join_as_script, join_as_trainer])


def test_the_table_has_every_scheduler_of_pytorch():
    tested = {type(make(sgd())[0]).__name__ for make in SCHEDULES.values()}
    assert set(lr.__all__) - tested == {"LRScheduler", "ReduceLROnPlateau"}


@pytest.mark.filterwarnings("ignore:The epoch parameter")  # An older SequentialLR passes it.
@both_interfaces
@pytest.mark.parametrize("loaded_step", [0, 120], ids=["new", "from a checkpoint"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_scheduler_has_the_rates_of_a_plain_loop_forward_and_back(name, loaded_step, join):
    expected = step_plainly(SCHEDULES[name](sgd()), LENGTH)
    optimizer = sgd()
    schedulers = SCHEDULES[name](optimizer)
    step_plainly(schedulers, loaded_step)
    follow = join(schedulers, 130)
    for step in (130, 131, 280, 150, 151, 40, 41, 10, 29, 30, 31, 60, 59, 0, 1, 299):
        follow(step)
        assert rates_of(optimizer) == pytest.approx(expected[step], rel=1e-9), step


@both_interfaces
def test_a_group_that_was_added_later_does_not_decay_twice(join):
    optimizer = sgd()
    follow = join([lr.ExponentialLR(optimizer, 0.5)], 4)
    optimizer.add_param_group({"params": [torch.zeros(1)], "lr": 0.3})
    follow(2)
    assert rates_of(optimizer) == [0.25, 0.125, 0.3]


def test_a_scheduler_that_is_created_after_another_has_moved_keeps_its_factor():
    optimizer = sgd()
    driver = ScheduleDriver(may_jump=True)
    first = FleetSchedule(lr.ExponentialLR(optimizer, 0.5), None, 0, driver=driver)
    first.follow(2)
    second = FleetSchedule(lr.ConstantLR(optimizer, 0.1), None, 0, driver=driver)
    for step in (2, 1):
        first.aim(step)
        second.follow(step)
        assert rates_of(optimizer)[0] == pytest.approx(0.1 * 0.5**step)


def test_a_new_estimate_of_the_runs_length_repeats_no_steps():
    calls = []
    scheduler = lr.MultiplicativeLR(sgd(), [lambda step: calls.append(step) or 1, lambda _: 1])
    schedule = FleetSchedule(scheduler, Span(100), 100)
    schedule.follow(50)
    schedule.run_length = 110
    schedule.follow(51)
    assert len(calls) == 50


@pytest.mark.parametrize(("is_restored", "step"), [(False, 50), (True, 20)])
def test_a_trainers_checkpoint_of_discarded_rounds_goes_back_at_the_join(is_restored, step):
    scheduler = restarts(sgd())
    step_plainly([scheduler], 50)
    FleetSchedule(scheduler, None, 0, is_restored=is_restored).follow(20)
    assert scheduler.last_epoch == step
