"""A generated script sees the same with a learner as without one, across restarts and branches.

These runs have fixed shards, which keep the loader's exact order. The generated chains and ordinary
scripts try the same kinds of loop with leases.
"""

import asyncio
import contextlib
import dataclasses
import functools
import json
import os
import shutil
import signal
import sys

import pytest

from benchmarks.harness.polling import until
from synchronizer_server.node.branch import branch_stores
from synchronizer_server.node.restore import restore_store
from synchronizer_server.store.snapshots import complete_snapshots
from tests.support.learner import ordinary_scripts as scripts
from tests.support.learner.learner_kit import make_settings
from tests.support.learner.ordinary_scripts import NUM_STEPS, ORDERS, Learner, Plain, Recipe
from tests.support.synchronizer.fake_learner import serving
from tests.support.synchronizer.shard_kit import running
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio

on_shards = functools.partial(make_settings, data_mode="shards")


def seeds(first, *orders, num_rounds=4):
    """One recipe for each of these orders, and several for every order before a release."""
    numbers = range(first * len(ORDERS), (first + num_rounds) * len(ORDERS))
    chosen = [numbers[ORDERS.index(order)] for order in orders]
    more = for_release(*(x for x in numbers if x not in chosen))
    return pytest.mark.parametrize("seed", [*chosen, *more])


class Killed(Exception):  # noqa: N818
    """Like a kill, an error leaves no last checkpoint."""


class Launcher:
    """Starts a script with the variables that ``diloco run`` sets."""

    def __init__(self, fleet, folder, name="a"):
        self.fleet, self.rows = fleet, []
        self.name = name
        self.variables = {
            "DILOCO_ADDRESS": fleet.address,
            "DILOCO_LEARNER_ID": name,
            "DILOCO_CHECKPOINTS": str(folder / "checkpoints"),
            "DILOCO_JOURNAL": str(folder / "journal.jsonl"),
        }

    def learner(self, *arguments, **options):
        return Learner(*arguments, _environ=self.variables, **options)

    async def reported(self, step):
        await until(
            lambda: (
                getattr(self.fleet.engine.core.state.roster.find(self.name), "local_step", 0)
                >= step
            ),
            timeout_s=100,
        )

    async def run(self, recipe, stop_at=None, kill_at=None, each_step=lambda _: None):
        def after_step(learner):
            each_step(learner)
            if learner.local_step == kill_at:
                asyncio.run(self.reported(kill_at))
                raise Killed
            return learner.local_step == stop_at

        with contextlib.suppress(Killed):
            await asyncio.to_thread(
                scripts.script, recipe, self.learner, self.rows.append, after_step
            )


@contextlib.asynccontextmanager
async def launching(folder, *, merges=False):
    """Without a quorum there are no updates, so even the weights must equal the plain ones."""
    settings = on_shards(
        num_learners=2, quorum=1 if merges else 2, startup_wait_s=0.0, total_global_steps=10**6
    )
    async with serving(settings=settings) as fleet:
        yield Launcher(fleet, folder)


def plainly(recipe):
    scripts.script(recipe, Plain, (rows := []).append)
    assert len(rows) == NUM_STEPS + 1
    return rows


def assert_same(rows, expected, but=()):
    for row, plain in zip(rows, expected, strict=True):
        for name in (row.keys() | plain.keys()) - set(but):
            assert row.get(name) == plain.get(name), f"{name} of step {plain.get('step')}"


@seeds(0, "shuffled", "ramp")
async def test_a_learner_changes_nothing_but_the_weights_that_the_fleet_updates(tmp_path, seed):
    recipe, merges = Recipe.drawn(seed, changes_collation=True), seed % 4 == 0
    async with launching(tmp_path, merges=merges) as launcher:
        await launcher.run(recipe)
    assert_same(launcher.rows, plainly(recipe), but=["weights"] * merges)


@seeds(20, "sequential", "stateful")
async def test_a_stopped_script_continues_exactly(tmp_path, caplog, seed):
    recipe = Recipe.drawn(seed)
    async with launching(tmp_path) as launcher:
        for stop_at in (2 + seed % 17, 27 + seed % 23, None):
            await launcher.run(recipe, stop_at=stop_at)
    # A loader that the script starts anew draws a seed, and weights that it edited last are void.
    is_anew = recipe.order == "own position"
    but = ["random"] * is_anew + ["weights"] * (is_anew or bool(recipe.edit))
    assert_same(launcher.rows, plainly(recipe), but)
    # By chance, this seed's GradScaler skips as many batches as were trained in the current epoch.
    seems_to_replay = seed == 276
    warnings = [x for x in caplog.messages if "DATA_NOT_RESUMED" in x]
    assert bool(warnings) == (is_anew or seems_to_replay)
    assert all(("count as trained" in x) == seems_to_replay for x in warnings)


@pytest.mark.integration
@seeds(30, "shuffled", "stream", "generator")
async def test_a_killed_script_continues_its_data(tmp_path, seed):
    """The first kill comes after a checkpoint, and the second also costs the disk."""
    recipe = Recipe.drawn(seed, reseeds=True, is_noisy=False)
    async with launching(tmp_path, merges=seed % 4 == 0) as launcher:
        await launcher.run(recipe, stop_at=2 + seed % 7)
        await launcher.run(recipe, kill_at=11 + seed % 19)
        await launcher.run(recipe, kill_at=33 + seed % 13)
        shutil.rmtree(tmp_path / "checkpoints")
        await launcher.run(recipe)
    assert_same(
        launcher.rows,
        plainly(recipe),
        but=["weights", "random"] if recipe.order == "own position" else ["weights"],
    )


@contextlib.asynccontextmanager
async def stored_run(folder, run_id="main", name="a", num_learners=1, **changes):
    """Starts a synchronizer on its store, and a launcher that has no files of earlier ones."""
    settings = on_shards(
        run_id=run_id, num_learners=num_learners, quorum=1, startup_wait_s=0.0, **changes
    )
    shutil.rmtree(folder / "checkpoints", ignore_errors=True)
    async with running(folder / run_id, 1, settings, snapshots=folder / f"of-{run_id}") as fleet:
        yield Launcher(fleet, folder, name)


async def run_past_a_snapshot(folder, recipe):
    """Trains for 40 steps, with one snapshot after about 20."""
    loop = asyncio.get_running_loop()
    async with stored_run(folder) as launcher:
        snapshots = launcher.fleet.engine.snapshots

        def each_step(learner):
            if learner.local_step == 20:
                asyncio.run(launcher.reported(20))
                asyncio.run_coroutine_threadsafe(snapshots.take("once"), loop)
            if learner.local_step >= 20 and snapshots.complete is None:
                learner.wait_synced(
                    0.1 * (learner.local_step - 19), global_step=learner.global_step + 1
                )

        await launcher.run(recipe, kill_at=40, each_step=each_step)
        await until(lambda: complete_snapshots(folder / "of-main"))


@seeds(40, "stream", num_rounds=1)
async def test_data_continues_after_a_stop_of_the_fleet_that_costs_the_learners_disk(
    tmp_path, seed
):
    recipe = Recipe.drawn(seed, reseeds=True, is_noisy=False, warms_up=True)
    rows = []
    for kill_at in (11, 37, None):
        async with stored_run(tmp_path) as launcher:
            await launcher.run(recipe, kill_at=kill_at)
        rows += launcher.rows
    assert_same(rows, plainly(recipe), ["weights"] + ["random"] * (recipe.order == "own position"))


@pytest.mark.integration
@seeds(50, "shuffled", num_rounds=1)
async def test_a_branch_under_another_id_and_a_restore_continue_at_the_snapshot(tmp_path, seed):
    recipe = Recipe.drawn(seed, reseeds=True, is_noisy=False)
    await run_past_a_snapshot(tmp_path, recipe)
    source = tmp_path / "of-main"
    branch_stores([tmp_path / "cool"], "cool", tmp_path / "of-cool", source=source, choice="latest")
    restore_store(tmp_path / "main", "main", source, "latest")
    for run_id, name in (("cool", "b"), ("main", "a")):
        async with stored_run(tmp_path, run_id, name) as launcher:
            await launcher.run(recipe)
        first = launcher.rows[0]["step"]
        assert 20 < first < 40
        assert_same(launcher.rows, plainly(recipe)[first - 1 :], but=["weights", "random"])


@pytest.mark.integration
@pytest.mark.parametrize("order", ["stream", *for_release("generator", "distributed", "stateful")])
async def test_a_larger_branch_begins_new_data_and_resumes_in_it(tmp_path, caplog, order):
    recipe = Recipe.drawn(ORDERS.index(order), is_noisy=False, is_staged=False, skips_steps=False)
    await run_past_a_snapshot(tmp_path, recipe)
    source = tmp_path / "of-main"
    branch_stores([tmp_path / "tune"], "tune", tmp_path / "of-tune", source=source, choice="latest")
    recipe = dataclasses.replace(recipe, first=7000)
    async with stored_run(tmp_path, "tune", num_learners=2) as launcher:
        for kill_at in (48, None):
            await launcher.run(recipe, kill_at=kill_at)
    taken = [x["batches"] for x in launcher.rows[:-1]]
    assert taken == [x["batches"] for x in plainly(recipe)[: len(taken)]] != []
    assert caplog.text.count("fleet: DATA_REPLAYED") == 1


@pytest.mark.integration
@pytest.mark.parametrize(
    ("seed", "number", "method"),
    [
        (1, signal.SIGTERM, "fork"),
        pytest.param(2, signal.SIGKILL, "fork", marks=pytest.mark.release),
        pytest.param(4, signal.SIGTERM, "fork", marks=pytest.mark.release),
        pytest.param(1, signal.SIGTERM, "forkserver", marks=pytest.mark.release),
        pytest.param(1, signal.SIGTERM, "spawn", marks=pytest.mark.release),
        pytest.param(14, signal.SIGKILL, "fork", marks=pytest.mark.release),
    ],
)
async def test_a_process_with_workers_continues_after_a_signal(tmp_path, seed, number, method):
    async def start(log, *arguments, **variables):
        command = sys.executable, "-m", scripts.__name__, seed, tmp_path / log, *arguments
        return await asyncio.create_subprocess_exec(
            *map(str, command),
            env=os.environ | variables | {"START_METHOD": method},
            stdin=asyncio.subprocess.PIPE,
            start_new_session=True,
        )

    def rows(log):
        return [json.loads(x) for x in (tmp_path / log).read_text().splitlines()]

    async with launching(tmp_path, merges=True) as launcher, asyncio.timeout(240):
        first = await start("learner", 31, int(number), **launcher.variables)
        await launcher.reported(31)
        await first.communicate(b"\n")
        assert (first.returncode, rows("learner")[-1].get("step")) == (-number, 31)
        assert (tmp_path / "checkpoints/a.safetensors").exists() == (number == signal.SIGTERM)
        for process in (await start("learner", **launcher.variables), await start("plain")):
            await process.communicate()
    assert_same(rows("learner"), rows("plain"), but=["weights"])
    # The plain script imports the library too, whose handlers would reach its forks as well.
    batches = (x for row in rows("learner")[:-1] for taken in row["batches"] for x in taken)
    assert {count for *_, blocked in batches for count in blocked} == {0}
