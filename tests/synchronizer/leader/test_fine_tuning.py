"""A run finds out whether it is a fine-tuning, and then neither flattens nor forgets that."""

import asyncio
import contextlib
import json
import shutil
from unittest import mock

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LinearLR

from benchmarks.harness.polling import until
from decoupled_diloco.outer.optimizers import isoloco_wide
from learner_client.integrations.loading import FleetBatchSampler
from synchronizer_server.capacity.flattening import FlatteningBudget
from synchronizer_server.leader.status import status_message
from synchronizer_server.node.branch import branch_stores, recipe_at
from synchronizer_server.node.restore import restore_store
from tests.support.synchronizer.branch_kit import settings
from tests.support.synchronizer.shard_kit import running

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

NUM_ROUNDS = 5


@pytest.fixture(autouse=True)
def flatten():
    with mock.patch.object(isoloco_wide, "flatten", wraps=isoloco_wide.flatten) as spy:
        yield spy


def make_model(*, is_trained=False):
    model = nn.Sequential(*(nn.Linear(64, 64, bias=False) for _ in range(4)))
    with torch.no_grad():
        for layer in model if is_trained else ():
            layer.weight += torch.randn(64, 1) @ torch.randn(1, 64) / 16  # one strong direction
    return model


def train(replica, model, sources):
    """Trains a few rounds. Returns the first progress, and the global step of the schedule's 0."""
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = LinearLR(optimizer, total_iters=10**6)
    options = {"optimizer": optimizer, "scheduler": scheduler, "tokens_per_step": 1}
    with replica.learner(model, "a", **options) as learner:
        goal = learner.global_step + NUM_ROUNDS
        is_leased = isinstance(sources, dict)
        batches = FleetBatchSampler(learner, sources, 4) if is_leased else learner.batches(sources)
        shares = []
        for _ in batches:
            shares.append(learner.progress)
            optimizer.zero_grad()
            model(torch.randn(4, 64)).square().mean().backward()
            optimizer.step()
            if learner.wait_synced(0.01, global_step=goal):
                break
        optimizer.step()
        return shares[0], learner.global_step - scheduler.last_epoch


@contextlib.asynccontextmanager
async def trained(store, model, sources=range(999), *, num_shards=1, **values):
    mode = "leases" if isinstance(sources, dict) else "shards"
    run = settings(store.name, data_mode=mode, total_global_steps=10**6, **values)
    async with running(store, num_shards, run, snapshots=store.with_suffix(".snapshots")) as hub:
        hub.engine.core.state.claims_until = 0.0  # No earlier learner will return with leases.
        hub.share, hub.schedule_start = await asyncio.to_thread(train, hub, model, sources)
        hub.is_fine_tuning = status_message(hub.engine).is_fine_tuning
        yield hub


async def take_snapshot(hub):
    await until(lambda: hub.engine.core.snapshots.is_at_rest)
    name = await hub.engine.snapshots.take("for a test")
    await until(lambda: hub.engine.snapshots.complete == name)
    return name


async def begin_branch(parent, branch):
    name = await take_snapshot(parent)
    own, source = (store.with_suffix(".snapshots") for store in (branch, parent.path))
    branch_stores([branch], branch.name, own, source=source, choice="latest")
    return name


@pytest.mark.parametrize(
    ("is_trained", "values", "is_flattened"),
    [
        (False, {}, True),
        (True, {}, False),
        (True, {"num_shards": 2}, False),
        (True, {"recipe": "fast"}, True),
        (True, {"outer_optimizer": "isoloco-wide"}, True),
    ],
    ids=["fresh", "trained", "on shards", "recipe named", "optimizer named"],
)
async def test_trained_weights_are_not_flattened_unless_the_operator_asks_for_it(
    is_trained, values, is_flattened, tmp_path, flatten
):
    async with trained(tmp_path / "run", make_model(is_trained=is_trained), **values) as hub:
        assert (flatten.called, hub.is_fine_tuning) == (is_flattened, not is_flattened)


@pytest.mark.parametrize("is_small", [False, True])
async def test_a_run_keeps_its_first_verdict_on_the_hub_until_another_recipe_is_named(
    is_small, tmp_path, flatten
):
    lacks = ["it needs 9 cores", ""][:: 1 if is_small else -1]
    found = []
    for lack, values in ((lacks[0], {}), (lacks[1], {}), (lacks[1], {"recipe": "fast"})):
        with mock.patch.object(FlatteningBudget, "find_lack", return_value=lack):
            async with trained(tmp_path / "run", make_model(), **values) as hub:
                warnings = [x.message for x in hub.engine.warnings.to_messages()]
                flatten.reset_mock()
                await asyncio.to_thread(train, hub, make_model(), range(999))
        found.append((not flatten.called, any("9 cores" in x for x in warnings)))
    assert found == [(x, x) for x in (is_small, is_small, not is_small)]


async def test_the_decision_outlasts_a_restart_and_a_restore_until_a_recipe_is_named(
    tmp_path, flatten, caplog
):
    caplog.set_level("INFO")
    store = tmp_path / "run"
    async with trained(store, make_model(is_trained=True)) as hub:
        await take_snapshot(hub)
    assert caplog.text.count("a fine-tuning, as its model looks pretrained") == 1
    async with trained(store, make_model()):
        assert "a fine-tuning, as recorded" in caplog.text
    shutil.rmtree(store)
    restore_store(store, "run", store.with_suffix(".snapshots"), "latest")
    async with trained(store, make_model()) as hub:
        assert (flatten.called, hub.is_fine_tuning) == (False, True)
    async with trained(store, make_model(), recipe="fast") as hub:
        assert (flatten.called, hub.is_fine_tuning) == (True, False)


async def test_a_pre_training_stays_one_once_its_weights_look_trained(tmp_path):
    async with trained(tmp_path / "run", make_model()) as hub:
        hub.engine.fine_tuning.observe(is_claimed=True)
        assert not status_message(hub.engine).is_fine_tuning


@pytest.mark.parametrize(
    ("sources", "values", "is_new"),
    [
        ({"web": 999}, {}, False),
        ({"web": 999, "chat": 99}, {}, False),
        ({"chat": 99}, {}, True),
        ({"chat": 99}, {"branch_schedule": "parent"}, True),
    ],
    ids=["same", "cool-down", "new", "parent's schedule"],
)
async def test_a_branch_is_a_fine_tuning_if_all_its_data_is_new(
    sources, values, is_new, tmp_path, flatten
):
    has_own_schedule = is_new and not values
    async with trained(tmp_path / "main", make_model(), {"web": 999}, recipe="fast") as parent:
        name = await begin_branch(parent, tmp_path / "branch")
    assert recipe_at(tmp_path / "branch.snapshots" / str(name))["recipe"] == "auto"
    for is_restarted in (False, True):
        flatten.reset_mock()
        async with trained(tmp_path / "branch", make_model(), sources, **values) as hub:
            assert (flatten.called, hub.is_fine_tuning) == (not is_new, is_new)
            assert hub.schedule_start == name.global_step * has_own_schedule
            assert (hub.share == 0) == (has_own_schedule and not is_restarted)


@pytest.mark.parametrize(("length", "is_new"), [(999, False), (500, True)])
async def test_a_branch_also_judges_data_that_is_not_leased(length, is_new, tmp_path, flatten):
    async with trained(tmp_path / "main", make_model(), range(999)) as parent:
        name = await begin_branch(parent, tmp_path / "branch")
    flatten.reset_mock()
    async with trained(tmp_path / "branch", make_model(), range(length)) as hub:
        assert (flatten.called, hub.schedule_start) == (not is_new, name.global_step * is_new)


async def test_a_branch_on_the_data_of_a_fine_tuning_continues_it(tmp_path, flatten):
    async with trained(tmp_path / "main", make_model(is_trained=True), {"chat": 99}) as parent:
        await begin_branch(parent, tmp_path / "branch")
    async with trained(tmp_path / "branch", make_model(), {"chat": 99}) as hub:
        assert (flatten.called, hub.is_fine_tuning, hub.schedule_start) == (False, True, 0)


@pytest.mark.parametrize(("corpus", "schedule"), [("aa", "auto"), ("bb", "own")])
async def test_the_shipped_trainer_learns_at_its_join_that_its_corpus_is_new(
    corpus, schedule, tmp_path
):
    before, now = (json.dumps({"corpus_hash": name}) for name in ("aa", corpus))
    async with trained(tmp_path / "main", make_model(), trainer_json=before) as parent:
        await begin_branch(parent, tmp_path / "branch")
    async with (
        running(tmp_path / "branch", 1, settings("branch", trainer_json=now)) as hub,
        hub.learner(make_model(), "a") as learner,
    ):
        assert learner.settings.branch_schedule == schedule
