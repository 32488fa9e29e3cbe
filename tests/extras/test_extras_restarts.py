"""An interrupted trainer takes the steps of one without a fleet: same numbers, rates and data."""

import contextlib
import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from benchmarks.harness.polling import wait_for
from diloco_fleet.admin.operator_client import OperatorClient
from examples.common import SAMPLES, synchronizer
from learner_client import wait_for_settings
from learner_client.integrations import huggingface, lightning
from learner_client.integrations.loading import FleetBatchSampler
from synchronizer_server.node.branch import branch_stores
from synchronizer_server.node.restore import restore_store
from tests.extras.recipes import (
    HF,
    LIGHTNING,
    Killed,
    Model,
    Stopped,
    batches_of,
)
from tests.extras.running import Run
from tests.extras.trainers import QUIET, Module, local, pl_trainer
from tests.support.fleet.harness import Fleet
from tests.support.tiers import for_release

pytestmark = [
    QUIET,
    pytest.mark.filterwarnings("ignore:Checkpoint directory", "ignore:.*fork:DeprecationWarning"),
]


RECIPES = [
    replace(HF, data="stream"),
    replace(LIGHTNING, resumes=True),
    *for_release(
        HF,
        replace(HF, resumes=True, workers=1),
        replace(HF, data="stream", resumes=True),
        replace(LIGHTNING, interval="epoch", workers=1),
        replace(LIGHTNING, data="stream", resumes=True),
        *(replace(LIGHTNING, data=x) for x in ("stream", "two", "reloaded", "limited")),
    ),
]


@pytest.mark.parametrize("recipe", RECIPES, ids=str)
def test_kills_and_lost_disks_change_no_step(recipe, serve, tmp_path, caplog):
    """The kills fall within an epoch, at its end, after a checkpoint and after the last step."""
    run, rows = serve(data_mode="shards"), []
    for kill_at in (3, 5, 8, 11, None, None):
        if kill_at in (8, None):
            shutil.rmtree(tmp_path / "disk", ignore_errors=True)

        def before_step(step, kill_at=kill_at):
            if step == kill_at:
                wait_for(lambda: run.row().local_step == step)
                raise Killed

        options = {"address": run.address, "learner_id": "a", "checkpoints": tmp_path / "disk"}
        options["automatic"] = "declared" if kill_at in (5, 11) and recipe.data != "two" else "all"
        diloco = recipe.integration.DilocoCallback(**options)
        rows += batches_of(recipe, tmp_path / "fleet", diloco, before_step)
        run.left()
    assert rows == batches_of(recipe, tmp_path / "plain")
    saved = [{x.name for x in (tmp_path / name).iterdir()} for name in ("fleet", "plain")]
    assert saved[0] == saved[1]
    # The shorter of two loaders begins again within an epoch, and could be shuffled anew.
    assert ("DATA_" in caplog.text) == (recipe.data == "two")
    assert "TRAINER_LENGTH" not in caplog.text


@pytest.mark.release
@pytest.mark.parametrize("recipe", [HF, LIGHTNING], ids=str)
def test_a_branch_under_another_id_goes_on_or_has_its_own_schedule(recipe, serve, tmp_path):
    run, whole = serve(data_mode="shards"), batches_of(recipe, tmp_path / "plain")

    def kill(step):
        wait_for(lambda: run.row().local_step == step)
        if step == 8:
            wait_for(lambda: run.operator.status().global_step)
            raise Killed

    diloco = recipe.integration.DilocoCallback(address=run.address, learner_id="a")
    rows = {"first": batches_of(recipe, tmp_path / "first", diloco, kill)}
    run.left()
    name = run.operator.take_snapshot(timeout_s=60, show=print)
    wait_for(lambda: run.operator.status().snapshot.complete == name)
    for choice in ("auto", "own"):
        store = tmp_path / choice
        branch_stores([store], choice, None, source=tmp_path / "store/snapshots", choice=name)
        settings = {"run_id": choice, "total_global_steps": 0, "branch_schedule": choice}
        with synchronizer(store, **settings) as address:
            diloco = recipe.integration.DilocoCallback(address=address, learner_id="b")
            rows[choice] = batches_of(recipe, tmp_path / f"{choice}-output", diloco)
    assert rows["first"] + rows["auto"] == whole
    assert [x[:3] for x in rows["own"]] == [x[:3] for x in whole]
    assert rows["own"][0][3] == rows["auto"][0][3], "the data goes on in both"


@pytest.mark.parametrize(
    ("stages", "first_sample", "warns"),
    [
        ((None, None), 0, True),
        ((None, None), 20, False),
        pytest.param((0, 1), 0, False, marks=pytest.mark.release),
    ],
)
def test_a_script_of_two_stages_restarts_in_the_second(
    stages, first_sample, warns, tmp_path, caplog
):
    def script(stop_at):
        def stop(step):
            if step == stop_at:
                raise KeyboardInterrupt  # It leaves a last checkpoint.

        model = Model()
        options = {"checkpoints": tmp_path / "disk"}
        first, second = (local(huggingface, 0, stage=x, **options) for x in stages)
        rows = batches_of(HF, tmp_path, first, model=model)
        return rows, batches_of(replace(HF, first=first_sample), tmp_path, second, stop, model)

    with pytest.raises(KeyboardInterrupt):
        script(7)
    first, second = script(None)
    assert first == []
    assert [x[:3] for x in second] == [x[:3] for x in batches_of(HF, tmp_path) if x[0] >= 7]
    assert ("TRAINER_LENGTH" in caplog.text) == warns


def interrupt_at(last):
    def before_step(step):
        if step == last:
            raise Stopped

    return before_step


def test_a_script_that_leaves_out_its_finished_stages_trains_the_others(tmp_path):
    def script(files, stop_at=None):
        model, rows = Model(), []
        for file in files:
            diloco = local(huggingface, 0, checkpoints=tmp_path / "disk")
            stop = interrupt_at(stop_at if file == files[-1] else None)
            rows.append(batches_of(replace(HF, first=20 * file), tmp_path, diloco, stop, model))
        return [x and x[0][0] for x in rows]

    script([0, 1], 7)
    assert script([1, 2]) == [7, 0]
    assert script([3]) == [0]


def test_a_job_on_another_source_is_not_taken_for_the_finished_one(tmp_path):
    def job(length):
        diloco = local(lightning, 0, checkpoints=tmp_path, automatic="declared")

        class OnSource(Module):
            def train_dataloader(self):
                sampler = FleetBatchSampler(diloco.learner, length, 2, batches_per_step=3)
                return DataLoader(SAMPLES, batch_sampler=sampler)

        pl_trainer(diloco, max_steps=2).fit(module := OnSource(diloco))
        return len(module.losses)

    assert [job(length) for length in (20, 30, 30)] == [6, 6, 0]


def test_a_plateau_schedule_survives_a_restart(tmp_path):
    recipe = replace(LIGHTNING, interval="plateau")
    diloco = local(lightning, 0, checkpoints=tmp_path / "disk")
    batches_of(recipe, tmp_path / "first", diloco, interrupt_at(7))
    diloco = local(lightning, 0, checkpoints=tmp_path / "disk")
    rates = [x[2] for x in batches_of(recipe, tmp_path / "second", diloco)]
    assert rates == [x[2] for x in batches_of(recipe, tmp_path / "plain") if x[0] >= 7]
    assert rates[0] < 1e-4


@contextlib.contextmanager
def served(store):
    settings = {"run_id": "r", "total_global_steps": 0, "sync_interval": 4, "data_mode": "shards"}
    with synchronizer(store, heartbeat_timeout_s=120, **settings) as address:
        wait_for_settings(address)
        with OperatorClient(address) as operator:
            yield Run(address, operator)


@pytest.mark.parametrize(
    "recipe",
    [
        replace(HF, data="by-steps", resumes=True),
        *for_release(
            *(replace(x, resumes=True) for x in (HF, LIGHTNING)),
            *(replace(x, data="stream") for x in (HF, LIGHTNING)),
            replace(LIGHTNING, data="by-steps", resumes=True),
            replace(LIGHTNING, data="reloaded"),
        ),
    ],
    ids=str,
)
def test_a_trainer_goes_on_after_skipped_data(recipe, tmp_path):
    """A limit in steps is reached on later data. A limit in epochs ends with the data."""
    store = tmp_path / "store"

    def train(run, stop_at):
        options = {"address": run.address, "learner_id": "a", "checkpoints": tmp_path / "disk"}
        diloco = recipe.integration.DilocoCallback(**options)

        def before_step(_):
            if (local_step := diloco.learner.local_step) == stop_at:
                wait_for(lambda: run.row().local_step == local_step)
                wait_for(lambda: run.operator.status().global_step)
                raise Stopped

        rows = batches_of(recipe, tmp_path / "fleet", diloco, before_step)
        run.left()
        return rows

    with served(store) as run:
        train(run, 3)
        name = run.operator.take_snapshot(timeout_s=60, show=print)
        wait_for(lambda: run.operator.status().snapshot.complete == name)
        train(run, 9)
    restore_store(store, "r", store / "snapshots", name, "discarded")
    with served(store) as run:
        rows = train(run, 12) + train(run, None)
    plain = batches_of(recipe, tmp_path / "plain")
    later = [x for x in plain if x[0] >= 9]
    if not recipe.counts_steps:
        assert rows == later
        return
    # The script seeds the next epoch's shuffle by the trainer's epoch, which has gone back.
    ours, theirs = ([i for x in part[: len(later)] for i in x[3]] for part in (rows, later))
    assert (ours[:2], sorted(ours)) == (theirs[:2], sorted(theirs))
    assert {x[0]: x[2] for x in rows} == {x[0]: x[2] for x in plain if x[0] >= 3}


@pytest.mark.parametrize("recipe", [HF, *for_release(LIGHTNING)], ids=str)
def test_a_restored_snapshot_beats_a_later_checkpoint_of_the_trainer(recipe, tmp_path, caplog):
    """The checkpoint is two epochs ahead, and is still the newest at a second restart."""
    recipe, store, adam_steps = replace(recipe, resumes=True), tmp_path / "store", []

    def train(run, stop_at):
        options = {"address": run.address, "learner_id": "a", "checkpoints": tmp_path / "disk"}
        diloco = recipe.integration.DilocoCallback(**options)

        def before_step(step):
            [optimizer] = diloco._inner_state.optimizers
            adam_steps.append(max((int(x["step"]) for x in optimizer.state.values()), default=0))
            if step == stop_at:
                wait_for(lambda: run.row().local_step == step and run.operator.status().global_step)
                raise Stopped

        adam_steps.clear()
        rows = batches_of(recipe, tmp_path / "fleet", diloco, before_step)
        run.left()
        return rows

    with served(store) as run:
        rows = train(run, 3)
        name = run.operator.take_snapshot(timeout_s=60, show=print)
        wait_for(lambda: run.operator.status().snapshot.complete == name)
        train(run, 13)
    restore_store(store, "r", store / "snapshots", name)
    with served(store) as run:
        rows += train(run, 6)
        assert "keeps the optimizer state of the discarded steps" in caplog.text
        before = adam_steps[-1]
        rows += train(run, None)
        assert adam_steps[0] == before
    assert rows == batches_of(recipe, tmp_path / "plain")


def test_a_run_that_cuts_the_trainer_short_warns_before_its_first_step(serve, tmp_path):
    run = serve(total_global_steps=4)

    def kill(_):
        wait_for(
            lambda: "of the trainer's 15 steps" in str(run.operator.status()).replace("\\", "")
        )
        raise Killed

    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    assert batches_of(HF, tmp_path, diloco, kill) == []


@pytest.mark.release
@pytest.mark.parametrize(
    ("library", "data"), [("huggingface", "list"), ("huggingface", "stream"), ("lightning", "list")]
)
def test_a_killed_island_trains_its_scripts_own_length(library, data, tmp_path):
    script = str(Path(__file__).with_name("killed_script.py")), library, data, str(tmp_path)
    torchrun = sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"
    flags = "--learners=1", f"--integration={library}", "--sync-interval=4", "--pace=0.05"
    flags += (
        "--data-mode=shards",
        "--recipe=fast",
        f"--automatic={'all' if data == 'stream' else 'declared'}",
    )
    with contextlib.closing(
        Fleet(tmp_path, *flags, "--", *torchrun, *script, settings="")
    ) as fleet:
        assert fleet.wait() == 0, fleet.text()
        assert "run complete" in fleet.text()
        assert any(fleet.files.snapshots.glob("*/manifest.json")), fleet.text()
    rows = [json.loads(x) for x in (tmp_path / "steps.jsonl").read_text().splitlines()]
    assert (tmp_path / "killed").exists()
    assert 2 * 30 <= len(rows) <= 2 * (30 + 4)
    assert [rate for _, rate, _ in rows] == pytest.approx([0.01 * (1 - x[0] / 30) for x in rows])
    trained = {(step, sample) for step, _, samples in rows for sample in samples}
    assert sorted((step // 15, x) for step, x in trained) == [divmod(i, 60) for i in range(120)]
