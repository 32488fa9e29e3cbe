"""Progress, schedules and the end of the loop in a run whose length is given in tokens."""

import math
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LinearLR, SequentialLR

from benchmarks.harness.polling import until, wait_for
from decoupled_diloco.errors import DilocoError, UsageError
from decoupled_diloco.values.endings import RunProgress
from learner_client import Learner
from learner_client.core.token_estimate import TokenEstimate
from learner_client.integrations.callback import LearnerCallback
from learner_client.integrations.schedule import span_of
from learner_client.launcher.attempt import Attempt
from synchronizer_server.leader.status import status_message
from synchronizer_server.node.branch import branch_stores
from synchronizer_server.node.restore import restore_store
from tests.support.learner.launched_script import Script
from tests.support.learner.learner_kit import alone, descend, make_model, make_settings
from tests.support.learner.served_synchronizer import served
from tests.support.synchronizer.branch_kit import settings, snapshot_of
from tests.support.synchronizer.shard_kit import running

RUN = make_settings(total_tokens=1000)


def rates_of(make_scheduler, run=RUN, **options):
    """The rate after each of four steps, which grow."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    tokens = iter((100, 150, 250, 500))
    options |= {"scheduler": make_scheduler(optimizer), "tokens_per_step": lambda: next(tokens)}
    rates = []
    with alone(model, optimizer, settings=run, **options) as learner:
        while not learner.finished:
            descend(model, optimizer)
            rates.append(optimizer.param_groups[0]["lr"])
        assert learner.progress == 1
    return rates


def linear(optimizer):
    return LambdaLR(optimizer, lambda step: 1 - step / 100)


def test_a_schedule_that_states_its_length_is_spread_over_the_tokens(caplog):
    expected = [(1 + math.cos(math.pi * x)) / 2 for x in (0.1, 0.25, 0.5, 1)]
    assert rates_of(lambda x: CosineAnnealingLR(x, 100)) == pytest.approx(expected)
    assert "SCHEDULE_NOT_FITTED" not in caplog.text


def test_scheduler_steps_spread_any_schedule_over_a_run_in_either_unit():
    assert rates_of(linear, scheduler_steps=100) == [0.9, 0.75, 0.5, 0]
    in_steps = make_settings(total_global_steps=4)
    assert rates_of(linear, in_steps, scheduler_steps=100) == [0.75, 0.5, 0.25, 0]


def test_a_schedule_of_unknown_length_follows_the_global_step_with_a_warning(caplog):
    assert rates_of(linear) == [0.99, 0.98, 0.97, 0.96]
    assert "SCHEDULE_NOT_FITTED" in caplog.text


def test_a_schedule_without_steps_is_refused():
    with pytest.raises(UsageError, match="give it any length"):
        rates_of(lambda x: CosineAnnealingLR(x, RUN.total_global_steps))
    with pytest.raises(UsageError, match="scheduler_steps is 0"):
        rates_of(linear, scheduler_steps=0)


def test_a_length_given_as_text_in_python_is_one_clear_error():
    with pytest.raises(UsageError, match="scheduler_steps is '100'; give a number"):
        rates_of(linear, scheduler_steps="100")
    with pytest.raises(UsageError, match="total_tokens is '20B'; in Python, give a number"):
        make_settings(total_tokens="20B")


@pytest.mark.parametrize(("limit", "num_steps"), [(10**6, 150), (60, 60)])
def test_a_trainer_keeps_its_warm_up_and_decays_to_the_end(caplog, limit, num_steps):
    """The fleet loses half of its throughput in the middle of the run."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    phases = [LinearLR(optimizer, 0.1, 1, 10), LinearLR(optimizer, 1, 0, 10**6)]
    scheduler = SequentialLR(optimizer, phases, [10])
    rates = []
    with LearnerCallback(mode="local", settings=RUN) as diloco:
        diloco.join(model, optimizer)
        diloco.limit_run(limit)
        diloco.drive_scheduler(scheduler, span_of(scheduler))
        while not diloco.learner.finished and len(rates) < limit:
            diloco.end_step(10 if len(rates) < 50 else 5)
            rates.append(optimizer.param_groups[0]["lr"])
    assert (len(rates), rates[9], rates[-1]) == (num_steps, 1, 0)
    assert rates[9:] == sorted(set(rates[9:]), reverse=True)
    assert caplog.text.count("raise max_steps") == (limit == num_steps)


def test_the_launcher_sees_that_a_script_ended_long_before_the_tokens(tmp_path):
    attempt = Attempt(None, tmp_path / "journal")
    with alone(make_model(), settings=RUN, journal=tmp_path / "journal") as learner:
        learner.step(num_tokens=899)
    with pytest.raises(DilocoError, match="after 899 of 1,000 tokens"):
        attempt.progress().check_not_early()


@pytest.mark.asyncio
async def test_the_count_through_a_restart_a_branch_and_a_restore(tmp_path):
    store, snapshots = tmp_path / "main", tmp_path / "snapshots"
    async with (
        running(store, 1, settings(total_tokens=10**9), snapshots=snapshots) as main,
        Script(main, tmp_path, snapshots=snapshots) as script,
    ):
        await script.rounds(6)
        before = main.engine.core.state.progress.num_tokens
        await snapshot_of(main, script)
        await script.rounds(3)
        after = main.engine.core.state.progress.num_tokens

    run = settings(total_tokens=2 * after)
    for _ in ("to the end", "after the end"):
        async with running(store, 1, run) as main, Script(main, tmp_path) as script:
            assert script.learner.progress > 0.4
            await script.train_until(lambda: script.learner.finished)
            await until(script.learner.wait_synced)
            status = status_message(main.engine)
            assert (script.learner.progress, script.learner.global_step) == (1, status.global_step)
            assert status.num_tokens >= status.total_tokens == 2 * after

    branch_stores([tmp_path / "branch"], "main", None, source=snapshots, choice="latest")
    restore_store(store, "main", snapshots, "latest")
    counts = []
    for path in (store, tmp_path / "branch"):
        async with running(path, 1, run) as replica:
            counts.append(status_message(replica.engine).num_tokens)
    assert before <= counts[0] == counts[1] < after


def test_the_fleets_tokens_are_estimated_only_after_a_sync_without_updates():
    estimate, known = TokenEstimate(), RunProgress(total_tokens=1000)
    estimate.on_step(known, 10, sync_interval=2)
    known = known._replace(global_step=1, num_tokens=60)
    counts = []
    for _ in range(4):
        estimate.on_step(known, 10, sync_interval=2)
        counts.append(estimate.added_to(known).num_tokens)
    assert counts == [60, 60, 90, 120]
    newer = known._replace(global_step=2, num_tokens=100)
    assert estimate.added_to(newer) == newer


def test_a_learner_that_is_cut_off_decays_its_rate_and_waits_at_the_budget(caplog):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    options = {"scheduler": CosineAnnealingLR(optimizer, 100), "tokens_per_step": 100}

    def come_back():
        wait_for(lambda: "budget is probably spent" in caplog.text)
        outage.append(learner.local_step)
        run.back()

    outage = []
    with (
        served(total_tokens=1000, sync_interval=3, data_mode="shards") as run,
        Learner(model, optimizer, address=run.address, learner_id="a", **options) as learner,
        ThreadPoolExecutor(1) as pool,
    ):
        run.away()
        wait_for(lambda: not learner.status.online)
        returned = pool.submit(come_back)
        for _ in islice(learner.batches([0]), 14):
            descend(model, optimizer)
        returned.result()
        assert (outage, learner.finished) == ([13], False)
    assert optimizer.param_groups[0]["lr"] < 1e-3
