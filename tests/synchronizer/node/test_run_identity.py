"""A run keeps its uid, and shares no state with another run that has the same id."""

import contextlib
import threading

import pytest
from click.testing import CliRunner

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.rpc.wire import run_request
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.run_identity import UID_KEY, uid_at
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.urls import Url
from learner_client import load_published
from synchronizer_server.cli import cli
from synchronizer_server.node import snapshot_folder
from synchronizer_server.node.restore import restore_store
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.snapshots import complete_snapshots
from tests.support.learner.published_kit import tied_model
from tests.support.messages import mentions
from tests.support.object_storage import begin_snapshot, end_snapshot
from tests.support.synchronizer.branch_kit import contents, store_a_run
from tests.support.synchronizer.fake_learner import PATIENCE_S, FakeLearner, refusal, serving
from tests.support.synchronizer.shard_kit import running, settings_for, training
from tests.support.synchronizer.store_in_memory import StoreInMemory
from tests.support.synchronizer.store_scenario import DESCRIPTION, RUN, begin, rounds


@pytest.fixture(params=["folder", "url"])
def snapshots(request, tmp_path):
    folder = tmp_path / "snapshots"
    return folder if request.param == "folder" else Url(f"file://{folder}")


async def snapshot_of(fleet):
    await begin_snapshot(fleet)
    return await end_snapshot(fleet)


@pytest.mark.asyncio
async def test_a_uid_survives_a_restart_and_keeps_learners_out_of_another_run():
    async with serving() as first:
        (learner,) = await first.seeded("a")
        uid = learner.joined.origin.run_uid
        assert learner.joined.accepts_warnings
    held = [types_pb2.FragmentVersion(version=types_pb2.Version(term=1, global_step=3))]
    async with serving(store=first.store) as again:
        run = await again.admin.GetRun(run_request())
        assert run.origin.run_uid == uid
        await again.learner("a", run_uid=uid, held=held)
    async with serving() as other:
        await other.seeded("b")
        error = await refusal(FakeLearner(other, "a").join(run_uid=uid, held=held))
        assert error.reason is Reason.RUN_MISMATCH
        untrained = await other.learner("a", run_uid=uid)
        assert untrained.joined.origin.run_uid not in ("", uid)


@pytest.mark.parametrize("on_disk", [True, False])
@pytest.mark.parametrize("num_rounds", [0, 1])
def test_a_standby_adopts_another_uid_only_before_the_first_round(tmp_path, on_disk, num_rounds):
    other = {**DESCRIPTION, UID_KEY: "other"}
    with contextlib.closing(DiskStore(tmp_path, RUN) if on_disk else StoreInMemory()) as store:
        rounds(store, begin(store), num_rounds)
        assert store.open_run(other) == (DESCRIPTION if num_rounds else other)


@pytest.mark.parametrize("uid", ["drawn", None])
def test_a_snapshot_is_restored_only_into_its_own_or_an_empty_store(tmp_path, snapshots, uid):
    store_a_run(tmp_path / "lost", uid)
    restore_store(tmp_path / "new", RUN, snapshots, "latest")
    assert uid_at(tmp_path / "new") == uid_at(tmp_path / "lost") is not None

    store_a_run(other := tmp_path / "other/store", "other")
    before = contents(other)
    with pytest.raises(UsageError, match=r"^RUN_MISMATCH.*snapshots/1\.2"):
        restore_store(other, RUN, snapshots, "latest")
    assert contents(other) == before


def test_an_export_does_not_choose_between_runs(tmp_path):
    store_a_run(tmp_path / "store", "first")
    store_a_run(tmp_path / "other/store", "second", num_rounds=1)
    (tmp_path / "other/snapshots/1.1").rename(tmp_path / "snapshots/1.1")
    with pytest.raises(UsageError, match="snapshots of several runs"):
        load_published(tied_model(), f"file://{tmp_path}/snapshots")
    assert load_published(tied_model(), f"file://{tmp_path}/snapshots/1.1") == 1


@pytest.mark.asyncio
async def test_a_new_run_refuses_a_used_folder_but_a_new_standby_starts(tmp_path, snapshots):
    store_a_run(tmp_path / "first", "first")
    run = settings_for(run_id=RUN)
    async with running(tmp_path / "second", 1, run, waits=False, snapshots=snapshots) as replica:
        with pytest.raises(UsageError, match=r"^RUN_MISMATCH.*snapshots/1\.2.*folder"):
            await replica.serves()
    folder = replica.server._snapshot_folder
    await folder.check_at_start(has_peers=True)
    with pytest.raises(UsageError, match="RUN_MISMATCH"):
        await folder.check_before_seed()


@pytest.mark.asyncio
async def test_silent_storage_is_checked_after_the_start(tmp_path, monkeypatch):
    store_a_run(tmp_path / "first", "first")
    answers, folders = threading.Event(), objects.folders
    monkeypatch.setattr(snapshot_folder, "NEW_RUN_WAIT_S", 0.01)
    monkeypatch.setattr(objects, "folders", lambda x: answers.wait(2 * PATIENCE_S) and folders(x))
    run, url = settings_for(run_id=RUN), Url(f"file://{tmp_path}/snapshots")
    async with running(tmp_path / "second", 1, run, snapshots=url) as replica:
        answers.set()
        await until(listed := replica.engine.warnings.to_messages)
        assert mentions(listed()[0].message, "another run")
        assert replica.engine.snapshots.complete is None


@pytest.mark.asyncio
async def test_a_snapshot_fails_with_a_warning_rather_than_replace_another_runs(
    tmp_path, snapshots
):
    run, folder = settings_for(run_id=RUN), tmp_path / "snapshots"
    async with (
        running(tmp_path / "second", 1, run, snapshots=snapshots) as replica,
        training(replica) as fleet,
    ):
        store_a_run(tmp_path / "first", "first", num_rounds=1)
        before, warnings = contents(folder), replica.engine.warnings
        for _ in range(2):  # The second one runs after the removal of the first.
            assert mentions((await snapshot_of(fleet)).failure, "another run")
        assert contents(folder).items() >= before.items()
        (warning,) = (x for x in warnings.to_messages() if x.subject == "snapshot")
        assert (warning.reason, warning.resolved) == ("SNAPSHOT_FAILED", False)
        (folder / "1.1").rename(tmp_path / "moved")
        assert not (await snapshot_of(fleet)).failure
        assert [x.resolved for x in warnings.to_messages() if x.subject == "snapshot"] == [True]


@pytest.mark.asyncio
async def test_a_restore_is_remembered_and_done_once(tmp_path, snapshots):
    store, run = tmp_path / "store", settings_for(run_id=RUN, keep_snapshots=2)

    async def take(count):
        async with (
            running(store, 1, run, snapshots=snapshots) as replica,
            training(replica) as fleet,
        ):
            names = [(await snapshot_of(fleet)).complete for _ in range(count)]
            return replica.server.node.assembled.engine.origin, *names

    def restore_once(path):
        arguments = f"--store {path} --run-id {RUN} --snapshots {snapshots} --snapshot {good}"
        return CliRunner().invoke(cli, ["restore", "--once", *arguments.split()]).output

    first, good, discarded = await take(2)
    assert not first.restored_snapshot
    assert first.snapshots_url == (str(snapshots) if isinstance(snapshots, Url) else "")
    (marker := tmp_path / "snapshots" / good / "a.safetensors.used").touch()
    summary = restore_once(store)
    assert summary.startswith(f"restored snapshot {good} as term 2")
    assert f"`latest` passes over: {discarded}" in summary
    assert not marker.exists()
    origin, later = await take(1)
    assert origin.run_uid == first.run_uid
    assert (origin.restored_snapshot, origin.restored_term) == (good, 2)
    assert [str(x.name) for x in complete_snapshots(snapshots) if not x.is_discarded()] == [
        good,
        later,
    ]
    for path in (store, tmp_path / "replacement"):
        assert "already restored" in restore_once(path)
