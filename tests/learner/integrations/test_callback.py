"""A plain loop trains through the adapter on which the trainer integrations are built."""

from unittest import mock

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

from decoupled_diloco.errors import UsageError
from decoupled_diloco.values.endings import RunProgress
from learner_client import State
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.schedule import move, rewind, span_of
from learner_client.services.trainer_record import TrainerRecord
from tests.support.learner.learner_kit import descend, make_model, make_settings


def adapter() -> LearnerCallback:
    return LearnerCallback(mode="local", settings=make_settings(total_global_steps=8))


def test_a_loop_ends_with_the_run_and_so_does_its_schedule():
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10_000)
    with adapter() as diloco:
        diloco.join(model, optimizer)
        diloco.drive_scheduler(scheduler, span_of(scheduler))
        while not diloco.end_step(5, descend(model, optimizer)):
            assert optimizer.param_groups[0]["lr"] > 0
    assert diloco.learner.global_step == 8
    assert diloco.fleet_steps == diloco.run_steps > 0
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0)
    assert diloco.learner.status.state is State.LEFT


def test_a_restore_sets_a_schedule_of_tokens_back_before_its_first_round():
    optimizer = torch.optim.SGD((model := make_model()).parameters(), lr=1.0)
    scheduler = schedulers.LinearLR(optimizer, 1.0, 0.0, 1000)
    run = make_settings(total_global_steps=0, total_tokens=1000)
    with LearnerCallback(mode="local", settings=run) as diloco:
        diloco.join(model, optimizer)
        diloco.drive_scheduler(scheduler, span_of(scheduler))
        for num_tokens in (700, 400):
            with mock.patch.object(
                TrainerRecord, "progress", RunProgress(200, 0, num_tokens, 1000)
            ):
                diloco.end_step(1)
            assert optimizer.param_groups[0]["lr"] == pytest.approx(1 - num_tokens / 1000, abs=0.01)


def test_an_exception_leaves_the_run_and_undoes_the_changes_to_the_trainer():
    model, undone = make_model(), []
    diloco = adapter()
    diloco.join([model], [torch.optim.AdamW(model.parameters())])
    diloco.while_joined.callback(undone.append, "hook")
    with pytest.raises(ZeroDivisionError), diloco:
        raise ZeroDivisionError
    diloco.leave()
    assert (diloco.learner.status.state, undone) == (State.LEFT, ["hook"])


@pytest.mark.parametrize(
    "make",
    [
        lambda x: schedulers.CosineAnnealingWarmRestarts(x, 3, 2),
        lambda x: schedulers.ChainedScheduler(
            [schedulers.LinearLR(x), schedulers.ExponentialLR(x, 0.9)]
        ),
        lambda x: schedulers.SequentialLR(
            x, [schedulers.LinearLR(x), schedulers.MultiplicativeLR(x, lambda _: 0.9)], [3]
        ),
    ],
    ids=["warm restarts", "chain", "sequence"],
)
def test_a_rewound_scheduler_repeats_its_rates(make):
    optimizer = torch.optim.SGD(make_model().parameters(), lr=1.0)
    scheduler, rates = make(optimizer), []
    for _ in range(2):
        for step in range(8):
            move(scheduler, step)
            rates.append(optimizer.param_groups[0]["lr"])
        rewind([scheduler])
    assert rates[8:] == pytest.approx(rates[:8])


def test_a_stage_must_be_a_number():
    with pytest.raises(UsageError, match="stage is 'two'"):
        LearnerCallback(stage="two")


def test_a_subclass_keeps_the_everyday_names_that_the_releases_left_to_it():
    own = {name: object() for name in ("_record", "_clock", "_stage", "_steps_left")}
    subclass = type("Own", (LearnerCallback,), own)
    with subclass(mode="local", settings=make_settings(total_global_steps=8)) as diloco:
        diloco.join(torch.nn.Linear(4, 4), recover="params")
        diloco.end_step(8)
        assert {name: getattr(diloco, name) for name in own} == own
    assert not own.keys() & vars(LearnerCallback).keys()
