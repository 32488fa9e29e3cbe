"""A plain loop trains through the adapter on which the trainer integrations are built."""

from __future__ import annotations

import pytest
import torch

from learner_client import State
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.schedule import span_of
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


def test_an_exception_leaves_the_run_and_undoes_the_changes_to_the_trainer():
    model, undone = make_model(), []
    diloco = adapter()
    diloco.join([model], [torch.optim.AdamW(model.parameters())])
    diloco.while_joined.callback(undone.append, "hook")
    with pytest.raises(ZeroDivisionError), diloco:
        raise ZeroDivisionError
    diloco.leave()
    assert (diloco.learner.status.state, undone) == (State.LEFT, ["hook"])
