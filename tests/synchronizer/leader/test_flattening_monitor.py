"""The leader recommends the recipe finetune while flattening holds a run back."""

from unittest.mock import Mock

import numpy as np
import pytest
import torch

from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.recipes import RECIPES
from decoupled_diloco.settings import RunSettings
from synchronizer_server.leader.health.flattening import FlatteningMonitor
from tests.support.synchronizer import fake_learner
from tests.support.synchronizer.fake_learner import make_settings, serving

pytestmark = pytest.mark.asyncio

NUM_FRAGMENTS = 2


def serve(monkeypatch, recipe="fast", width=64):
    tensors = [TensorSpec(name=name, shape=(width, 64), dtype="float32") for name in "ab"]
    monkeypatch.setattr(fake_learner, "TENSORS", tensors)
    monkeypatch.setattr("synchronizer_server.capacity.flattening._FREE_S", 1e3)
    monkeypatch.setattr("synchronizer_server.leader.health.flattening._WINDOW_STEPS", 1)
    settings = make_settings(
        num_learners=1,
        num_fragments=NUM_FRAGMENTS,
        overlap=1,
        recipe=recipe,
        outer_optimizer=RECIPES[recipe]["outer_optimizer"],
    )
    return serving(settings=settings)


async def warnings_after(fleet, learner, num_syncs, draw, loss=lambda sync: 2.5):
    for _ in range(num_syncs * NUM_FRAGMENTS):
        await learner.step(loss=loss(learner.local_step / NUM_FRAGMENTS))
        pull = await learner.expect("pull")
        await learner.push(pull, 0.01 * draw(learner.num_elements(pull.fragment)))
        await fleet.committed_is(pull.global_step)
    return [x for x in (await fleet.status()).warnings if x.reason == "FLATTENING_SLOWS"]


async def test_a_lasting_direction_is_reported_once_until_it_ends(monkeypatch):
    async with serve(monkeypatch) as fleet:
        [learner] = await fleet.seeded("a")
        assert not await warnings_after(fleet, learner, 9, torch.ones)
        [warning] = await warnings_after(fleet, learner, 3, torch.ones)
        assert (warning.count, warning.resolved) == (1, False)
        assert "--recipe finetune" in warning.message
        [warning] = await warnings_after(fleet, learner, 4, torch.randn)
        assert (warning.count, warning.resolved) == (1, True)


@pytest.mark.parametrize(
    ("recipe", "width", "draw"),
    [
        ("fast", 64, torch.randn),
        ("fast", 64, torch.zeros),
        ("fast", 8, torch.ones),
        ("finetune", 64, torch.ones),
    ],
)
async def test_other_runs_get_no_advice(monkeypatch, recipe, width, draw):
    async with serve(monkeypatch, recipe, width) as fleet:
        [learner] = await fleet.seeded("a")
        assert not await warnings_after(fleet, learner, 11, draw)


@pytest.mark.parametrize(
    ("loss", "num_warnings"),
    [
        pytest.param(lambda sync: 2.5 + 3 * 0.5**sync, 0, id="leveled off"),
        pytest.param(lambda sync: 2.5 + 3 * 0.9**sync, 1, id="still falling"),
        pytest.param(lambda sync: 2.5 + 0.01 * abs(sync - 4), 1, id="rising again"),
    ],
)
async def test_a_run_whose_loss_has_leveled_off_gets_no_advice(monkeypatch, loss, num_warnings):
    async with serve(monkeypatch) as fleet:
        [learner] = await fleet.seeded("a")
        assert len(await warnings_after(fleet, learner, 12, torch.ones, loss)) == num_warnings


@pytest.mark.parametrize("interval", [2, 4, 6, 12])
@pytest.mark.parametrize("drift", [0, 1])
async def test_inner_momentum_alone_is_no_lasting_direction_at_any_h(interval, drift):
    run = RunSettings.from_recipe("fast", sync_interval=interval, num_fragments=2, overlap=1)
    layout = layout_in(run, [TensorSpec(name=x, shape=(64, 64), dtype="float32") for x in "ab"])
    warnings = Mock()
    monitor = FlatteningMonitor(layout, run, warnings)
    steps = np.random.default_rng(0).normal(drift, size=(144, 1024))
    for index in range(1, len(steps)):
        steps[index] += 0.9 * steps[index - 1]
    for sync, push in enumerate(steps.reshape(-1, interval, 1024).sum(axis=1)):
        for fragment in range(2):
            monitor.on_published(2 * sync + fragment + 1, fragment, [push], None)
    assert warnings.warn.call_count == drift
