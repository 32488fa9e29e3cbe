"""Branches and copies of a run, beside the original, which they must not change."""

import contextlib
import shutil

import pytest
from click.testing import CliRunner

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.storage.run_identity import parent_of, uid_at
from decoupled_diloco.storage.snapshots import first_term_of_new_line, line_of
from decoupled_diloco.values.urls import Url
from learner_client import SnapshotDirectory, load_training_state
from synchronizer_server.cli import cli
from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.node.branch import branch_stores
from synchronizer_server.node.restore import restore_store
from synchronizer_server.store.disk import DiskStore
from tests.support.learner.launched_script import Script
from tests.support.synchronizer.branch_kit import (
    contents,
    names_in,
    settings,
    snapshot_of,
    store_a_run,
)
from tests.support.synchronizer.shard_kit import running
from tests.support.synchronizer.store_scenario import RUN, bits

LEASES = {"data_mode": "leases", "data_length": 10**6}


def moments_of(script):
    return [x["exp_avg"].clone() for x in script.optimizer.state.values()]


def outer_state_of(path, run_id):
    with contextlib.closing(DiskStore(path, run_id)) as store:
        return bits(store.load()[1]), parent_of(store.read_run())


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("is_url", "num_shards"),
    [(False, 1), *(pytest.param(*x, marks=pytest.mark.release) for x in ((True, 1), (False, 2)))],
)
async def test_a_branch_trains_to_its_end_beside_its_parent(tmp_path, caplog, is_url, num_shards):
    """Both have one folder of checkpoints. The branch is larger, and outlives the snapshot."""
    theirs, ours = (
        Url(f"file://{tmp_path / x}") if is_url else tmp_path / x for x in ("theirs", "ours")
    )
    async with (
        running(tmp_path / "main", num_shards, settings(), snapshots=theirs) as main,
        Script(main, tmp_path, snapshots=theirs) as parent,
    ):
        await parent.rounds(6)
        name = await snapshot_of(main, parent)
        writer = parent.learner._session.states._writer
        writer.save()
        saved = load_training_state(tmp_path / "theirs" / name / "a.safetensors")
        await parent.train_until(writer._writing.done)  # It tidies up after the file appears.
        assert (tmp_path / "checkpoints/a.safetensors").exists()
        before = contents(tmp_path / "theirs") | contents(tmp_path / "checkpoints")

        result = branch_stores([tmp_path / "branch"], "cool", ours, source=theirs, choice="latest")
        assert f"snapshot {name} of run main" in result.describe()
        assert contents(tmp_path / "theirs").items() <= before.items()
        end = result.manifest.name.global_step + 10
        run = settings("cool", num_learners=2, total_global_steps=end)
        async with running(tmp_path / "branch", num_shards, run, snapshots=ours) as branch:
            for learner_id, local_step in (("b", 0), ("a", int(saved.learner["local_step"]))):
                options = {"snapshots": ours, "recover": "checkpoint"}
                script = Script(branch, tmp_path, learner_id, **options)
                async with script:
                    wanted = [x for key, x in saved.inner.items() if key.endswith(".exp_avg")]
                    assert sorted(x.sum() for x in moments_of(script)) == sorted(
                        x.sum() for x in wanted
                    )
                    assert script.learner.local_step >= local_step
                    assert script.learner.shard == "ab".index(learner_id)
                    if learner_id == "a":
                        await snapshot_of(branch, script)
                        await script.train_until(lambda: script.learner.finished)  # noqa: B023
        after = contents(tmp_path / "theirs") | contents(tmp_path / "checkpoints")
        assert {path: after[path] for path in before} == before
        assert contents(tmp_path / "theirs").keys() <= before.keys()
        await parent.rounds(2)
        await snapshot_of(main, parent)
    assert uid_at(tmp_path / "branch") != uid_at(tmp_path / "main")
    assert "FRESH_STATE" not in caplog.text
    assert "RUN_MISMATCH" not in caplog.text


@pytest.mark.asyncio
async def test_a_branch_without_learner_checkpoints_says_what_starts_anew(tmp_path, caplog):
    theirs, ours = tmp_path / "theirs", tmp_path / "ours"
    async with (
        running(tmp_path / "main", 1, settings(), snapshots=theirs) as main,
        Script(main, tmp_path / "parent") as parent,
    ):
        await parent.rounds(6)
        await snapshot_of(main, parent)
    branch_stores([tmp_path / "branch"], "cool", ours, source=theirs, choice="latest")
    async with (
        running(tmp_path / "branch", 1, settings("cool"), snapshots=ours) as branch,
        Script(branch, tmp_path, snapshots=ours),
    ):
        assert "objects in stateful start anew" in caplog.text


def test_a_branch_has_the_outer_state_and_both_of_its_stores_agree(tmp_path):
    store_a_run(tmp_path / "store", "parent")
    arguments = f"restore --run-id cool --snapshots {tmp_path}/own --snapshot 1.2 --once "
    arguments += f"--branch-from {tmp_path}/snapshots --store {tmp_path}/"
    for store, text in (("one", "branched from"), ("two", "branched from"), ("one", "already")):
        assert text in CliRunner().invoke(cli, (arguments + store).split()).output
    assert uid_at(tmp_path / "one") == uid_at(tmp_path / "two") != "parent"
    state, parent = outer_state_of(tmp_path / "one", "cool")
    assert state == outer_state_of(tmp_path / "store", RUN)[0]
    assert (parent.run_id, parent.snapshot, parent.uids) == (RUN, "1.2", ["parent"])

    shutil.rmtree(tmp_path / "snapshots")
    branch_stores([tmp_path / "three"], "cooler", None, source=tmp_path / "own", choice="2")
    state_again, parent = outer_state_of(tmp_path / "three", "cooler")
    assert (state_again, parent.uids) == (state, [uid_at(tmp_path / "one"), "parent"])


@pytest.mark.parametrize(("store", "own"), [("store", "own"), ("new", "snapshots")])
def test_a_branch_is_refused_a_store_or_folder_in_use(tmp_path, store, own):
    store_a_run(tmp_path / "store", "parent")
    before = contents(tmp_path)
    with pytest.raises(UsageError, match=r"^RUN_MISMATCH.*already holds"):
        branch_stores(
            [tmp_path / store], RUN, tmp_path / own, source=tmp_path / "snapshots", choice="latest"
        )
    assert contents(tmp_path) == before


@pytest.mark.integration
@pytest.mark.asyncio
async def test_a_branch_continues_the_same_data_and_begins_other_data(tmp_path):
    theirs = tmp_path / "theirs"
    async with (
        running(tmp_path / "main", 1, settings(**LEASES), snapshots=theirs) as main,
        Script(main, tmp_path, snapshots=theirs) as parent,
    ):
        await parent.train_until(
            lambda: parent.learner.data.take(1) and main.engine.core.state.data.totals.merged
        )
        await snapshot_of(main, parent)
    for index, data in enumerate((LEASES, LEASES | {"data_length": 500}, {})):
        store = tmp_path / f"branch-{index}"
        branch_stores([store], "cool", None, source=theirs, choice="latest", salt=str(index))
        for is_restart in (False, True):
            async with running(store, 1, settings("cool", **data)) as branch:
                leases = branch.engine.core.state.data
                assert branch.engine.origin.restored_snapshot
                if data and not is_restart:
                    assert (leases.totals.merged > 0, leases.totals.leased) == (data == LEASES, 0)
                # A script may name its parent's folder in its code.
                options = {"snapshots": SnapshotDirectory(theirs)}
                async with Script(branch, tmp_path, **options) as script:
                    assert script.num_steps
                    await script.rounds(2)
    assert not list(theirs.rglob("*.used"))


@pytest.mark.asyncio
@pytest.mark.parametrize("is_url", [False, True])
async def test_a_copy_and_its_running_original_keep_their_own_files(tmp_path, is_url):
    shared = Url(f"file://{tmp_path}/shared") if is_url else tmp_path / "shared"
    run, checkpoint = settings(keep_snapshots=2), tmp_path / "checkpoints/a.safetensors"
    async with running(tmp_path / "main", 1, run, snapshots=shared) as main:
        async with Script(main, tmp_path, snapshots=shared) as original:
            theirs = [await snapshot_of(main, original) for _ in range(2)]
        before = checkpoint.read_bytes()
        restore_store(tmp_path / "copy", "main", shared, theirs[0])
        async with (
            running(tmp_path / "copy", 1, run, snapshots=shared) as copy,
            Script(copy, tmp_path, snapshots=shared) as script,
        ):
            assert script.source == "snapshot"
            ours = [await snapshot_of(copy, script) for _ in range(3)]
        assert names_in(shared) == [*theirs, *ours[1:]]
        assert checkpoint.read_bytes() == before
        async with Script(main, tmp_path, snapshots=shared) as again:
            assert again.num_steps == original.num_steps
            theirs.append(await snapshot_of(main, again))
    assert names_in(shared) == [*theirs[1:], *ours[1:]]
    result = restore_store(tmp_path / "main", "main", shared, "latest")
    assert (str(result.manifest.name), result.term) == (theirs[-1], 2)
    assert str(restore_store(tmp_path / "new", "main", shared, "latest").manifest.name) == ours[-1]


@pytest.mark.asyncio
async def test_a_copy_with_a_folder_of_its_own_keeps_its_checkpoints_at_the_usual_place(tmp_path):
    shared, run, elsewhere = tmp_path / "shared", settings(), tmp_path / "elsewhere"
    async with (
        running(tmp_path / "main", 1, run, snapshots=shared) as main,
        Script(main, tmp_path, snapshots=shared) as original,
    ):
        await snapshot_of(main, original)
    restore_store(tmp_path / "copy", "main", shared, "latest")
    async with running(tmp_path / "copy", 1, run, snapshots=shared) as copy:
        async with Script(copy, elsewhere, snapshots=shared) as script:
            await script.rounds(2)
        async with Script(copy, elsewhere, snapshots=shared) as again:
            assert again.num_steps == script.num_steps
    assert [x.name for x in (elsewhere / "checkpoints").iterdir()] == ["a.safetensors"]


def test_a_forced_promotion_stays_in_its_line_and_a_copy_follows_all_lines():
    forced = 3 + TERM_GAP + 999
    assert line_of(forced) == line_of(3) == 0
    first = first_term_of_new_line([3])
    second = first_term_of_new_line([first, forced])
    assert (line_of(first), line_of(second)) == (1, 2)
    assert second > forced


def test_a_mistyped_parent_is_named_with_the_remedy(tmp_path):
    with pytest.raises(UsageError, match="mian; check --branch-from") as caught:
        branch_stores([tmp_path / "store"], "b", None, source=tmp_path / "mian", choice="latest")
    assert caught.value.reason is Reason.SNAPSHOT_NOT_FOUND
