"""A fine-tuning gets a schedule of its own, and a cool-down continues its parent's."""

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LinearLR, PolynomialLR

from benchmarks.harness.polling import until
from decoupled_diloco.values.endings import RunProgress
from learner_client.services.schedule import GlobalSchedule
from learner_client.train.optimizer import RunSchedule
from learner_client.train.settings import TrainSettings
from synchronizer_server.node.branch import branch_stores
from synchronizer_server.node.restore import restore_store
from tests.support.learner.launched_script import Script
from tests.support.synchronizer.branch_kit import names_in, settings, snapshot_of
from tests.support.synchronizer.shard_kit import running

HALFWAY = RunProgress(global_step=110, last_step=120, branch_step=100)


def sgd():
    return torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 1.0)


@pytest.mark.parametrize(
    ("make", "choice", "rate"),
    [
        (lambda x: CosineAnnealingLR(x, 20), "auto", 0.5),
        (lambda x: LambdaLR(x, lambda t: max(1 - t / 20, 0)), "auto", 0.5),
        (lambda x: PolynomialLR(x, 20), "parent", 0.1),
        (lambda x: PolynomialLR(x, 200), "auto", 0.085),
        (lambda x: PolynomialLR(x, 200), "own", 0.5),
        (lambda x: PolynomialLR(x, 20), "auto", 0.5),
        (lambda x: LambdaLR(x, lambda t: abs(1 - t / 100)), "auto", 0.1),
    ],
    ids=[
        "short",
        "function",
        "forced",
        "cool-down",
        "long",
        "as long as the branch",
        "second warm-up",
    ],
)
def test_only_a_spent_schedule_begins_with_the_branch_unasked(make, choice, rate):
    schedule = GlobalSchedule(scheduler := make(sgd()))
    warning = schedule.fit(settings(branch_schedule=choice), HALFWAY)
    assert "has ended" not in warning
    schedule.follow(schedule.step_at(schedule.part_of(HALFWAY)))
    assert scheduler.get_last_lr() == [pytest.approx(rate)]
    assert ("fine-tuning, and" in warning) == (choice == "auto" and rate == 0.5)


@pytest.mark.parametrize("is_saved", [False, True])
def test_a_schedule_that_ends_above_zero_stays_its_parents_with_a_warning(is_saved):
    scheduler = LinearLR(sgd(), 1, 0.1, 30)
    schedule = GlobalSchedule(None) if is_saved else GlobalSchedule(scheduler, 120)
    if is_saved:
        schedule.watch([scheduler])
        scheduler.last_epoch = 50
    assert "branch_schedule = own" in schedule.fit(settings(), HALFWAY)
    assert schedule.part_of(HALFWAY) == HALFWAY


def test_a_saved_scheduler_drops_its_parents_state_and_keeps_the_branchs():
    state, rates = {"last_epoch": 50, "_last_lr": [0.0]}, []
    for _ in range(3):
        schedule, scheduler = GlobalSchedule(None), LambdaLR(sgd(), lambda t: max(1 - t / 2, 0))
        schedule.watch([scheduler])
        scheduler.load_state_dict(scheduler.state_dict() | state)
        schedule.fit(settings(), HALFWAY)
        rates += scheduler.get_last_lr()
        scheduler.optimizer.step()
        scheduler.step()
        state = scheduler.state_dict()
    assert rates == [1, 0.5, 0]


def test_the_shipped_trainer_warms_up_and_decays_within_its_branch():
    trainer = TrainSettings(total_global_steps=120, warmup_steps=12, learning_rate=0.3)
    own = RunSchedule(trainer, settings(branch_schedule="own"), 100)
    expected = pytest.approx([0.1, 0.3, 0.3 * trainer.min_learning_rate_ratio])
    assert [own.rate_at(x, None) for x in (100, 102, 120)] == expected
    assert [own.rate_at(0, x) for x in (0, 0.1, 1)] == expected
    assert RunSchedule(trainer, settings(), 100).rate_at(102, None) < 0.1


@pytest.mark.asyncio
@pytest.mark.parametrize("num_shards", [1, pytest.param(2, marks=pytest.mark.release)])
async def test_a_fine_tuning_begins_at_the_final_model(tmp_path, num_shards):
    store, snapshots = tmp_path / "main", tmp_path / "snapshots"
    async with running(store, num_shards, settings(keep_snapshots=1), snapshots=snapshots) as main:
        async with Script(main, tmp_path, snapshots=snapshots) as script:
            earlier = await snapshot_of(main, script)
            await script.rounds(2)
        await until(lambda: main.engine.core.snapshots.is_at_rest)
        final = await main.engine.snapshots.take("final")
        await until(lambda: main.engine.snapshots.complete == final)
        assert final.global_step == main.engine.core.state.committed
    assert names_in(snapshots) == [earlier, str(final)]

    branch_stores([tmp_path / "branch"], "tuned", None, source=snapshots, choice="latest")
    run = settings("tuned", total_tokens=10**6, branch_schedule="own")
    async with running(tmp_path / "branch", 1, run) as branch, Script(branch, tmp_path) as script:
        assert (script.learner.branch_step, script.learner.progress) == (final.global_step, 0)
    assert str(restore_store(store, "main", snapshots, "latest").manifest.name) == earlier


@pytest.mark.asyncio
@pytest.mark.parametrize("length", [{"total_global_steps": 6}, {"epochs": 1}])
async def test_a_branch_of_the_final_snapshot_keeps_the_optimizer_state(tmp_path, length):
    snapshots, own = tmp_path / "snapshots", tmp_path / "own"
    run = settings(snapshot_every=-1, **length)
    async with running(tmp_path / "main", 1, run, snapshots=snapshots) as main:
        async with Script(main, tmp_path, snapshots=snapshots) as parent:
            await parent.train_until(lambda: parent.learner.global_step >= 6)
            await until(lambda: all(x.collecting for x in main.engine.core.state.rounds))
        await until(lambda: main.engine.snapshots.complete)

    branch_stores([tmp_path / "branch"], "tuned", own, source=snapshots, choice="latest")
    async with (
        running(tmp_path / "branch", 1, settings("tuned"), snapshots=own) as branch,
        Script(branch, tmp_path, snapshots=own) as script,
    ):
        assert (script.source, script.num_steps) == ("snapshot", parent.num_steps)
        await script.rounds(2)
