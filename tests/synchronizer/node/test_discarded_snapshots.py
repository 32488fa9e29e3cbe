"""A rollback marks the snapshots that it discards, and so outlives the store."""

import asyncio
import contextlib
import re
import shlex
import shutil
import threading

import pytest
from click.testing import CliRunner

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.tasks import cancel
from decoupled_diloco.values.urls import Url
from diloco_fleet.local.restore import list_snapshots
from learner_client import load_published
from synchronizer_server.cli import cli
from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.node import restore, standby
from synchronizer_server.node.branch import branch_stores, parent_snapshot
from synchronizer_server.runner import ThreadRunner
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.store.remote_snapshots import RemoteSnapshots
from synchronizer_server.store.snapshots import STAGING, DiskSnapshots, complete_snapshots
from tests.support.learner.published_kit import StoredRun, tied_model
from tests.support.synchronizer.shard_kit import running, scripted
from tests.support.synchronizer.store_scenario import RUN


class Run:
    """A stopped run with the snapshots 1.2 and 1.4."""

    def __init__(self, folder, *, is_url):
        self.folder = folder
        self.snapshots = Url(f"file://{folder}/snapshots") if is_url else folder / "snapshots"
        stored = StoredRun(folder / "store", tied_model(), snapshots=folder / "snapshots")
        with contextlib.closing(stored.store):
            for _ in range(2):
                stored.advance(2).snapshot()

    def restore(self, choice, store="store"):
        """Restores a snapshot, and lets the one that holds the discarded rounds be pruned."""
        result = restore.restore_store(self.folder / store, RUN, self.snapshots, choice)
        for marker in self.folder.glob("snapshots/*/never-prune"):
            marker.rename(marker.with_name("periodic"))
        return result

    def take_snapshot(self, keep):
        is_url = isinstance(self.snapshots, Url)
        pinned = self.folder / "store" / STAGING if is_url else self.snapshots
        with contextlib.closing(DiskStore(self.folder / "store", RUN, snapshots=pinned)) as store:
            record, _ = store.load()
            store.pin(store.cut())
            name = SnapshotName(record.term, record.global_step)
            manifest = Manifest(
                name=name, run_id=RUN, group=0, versions=(), participants={}, left_out={}
            )
            if is_url:
                RemoteSnapshots(self.snapshots).upload(manifest, pinned, keep, threading.Event())
            else:
                store.snapshots.keep(manifest, keep)

    def list_marks(self):
        return {line.split()[0]: "discarded" in line for line in list_snapshots(self.snapshots)}


@pytest.fixture(params=["folder", "url"])
def run(request, tmp_path):
    return Run(tmp_path, is_url=request.param == "url")


def test_a_revival_a_branch_and_an_export_pass_over_a_discarded_snapshot(run):
    run.restore("1.2")
    assert run.list_marks() == {"1.2": False, "1.4": True}
    revived = run.restore("latest", "new")
    assert str(revived.manifest.name) == "1.2"
    assert "passes over: 1.4" in revived.describe()
    assert str(parent_snapshot(run.snapshots, "latest").name) == "1.2"
    assert load_published(tied_model(), str(run.snapshots)) == 2


@pytest.mark.parametrize("choice", ["1.4", "4"])
def test_restoring_a_discarded_snapshot_undoes_the_rollback(run, choice):
    run.restore("1.2")
    run.take_snapshot(keep=9)
    assert "an earlier restore had discarded" in run.restore(choice).describe()
    assert run.list_marks() == {"1.2": False, "1.4": False, "2.2": True}
    run.restore("2.2")
    assert run.list_marks().items() >= {"1.2": False, "1.4": True, "2.2": False}.items()


def test_pruning_remembers_a_rollback_before_the_last_one(run):
    for choice in ("1.2", "2.2"):
        run.restore(choice)
        run.take_snapshot(keep=3)
    assert list(run.list_marks()) == ["1.2", "2.2", "3.2"]


def test_a_copy_discards_nothing_for_its_original(run):
    assert "1.4 remains the latest" in run.restore("1.2", "copy").describe()
    assert not any(run.list_marks().values())
    run.restore("1.2", "copy")
    assert str(run.restore("latest", "copy of the copy").manifest.name) == "1.2"
    manifests = complete_snapshots(run.snapshots)
    assert str(restore.choose(manifests, "latest", line=0).name) == "1.4"


def test_a_branch_of_a_discarded_snapshot_does_not_inherit_the_mark(run, tmp_path):
    run.restore("1.2")
    own = tmp_path / "own"
    result = branch_stores([tmp_path / "branch"], "branch", own, source=run.snapshots, choice="1.4")
    assert result.was_discarded
    assert load_published(tied_model(), own) == 4
    assert run.list_marks()["1.4"]


def test_a_folder_of_discarded_snapshots_asks_for_a_name(run, tmp_path):
    run.restore("1.2")
    shutil.rmtree(tmp_path / "snapshots/1.2")
    with pytest.raises(UsageError, match=r"1\.4 \(discarded; give its name"):
        run.restore("latest")
    with pytest.raises(UsageError, match="discarded every snapshot"):
        load_published(tied_model(), str(run.snapshots))
    assert load_published(tied_model(), str(run.snapshots / "1.4")) == 4


def test_a_restore_that_cannot_write_marks_holds_and_says_so(run, monkeypatch):
    def refuse(*_):
        raise DilocoError(Reason.STORAGE_FAILED, "the folder is read-only")

    monkeypatch.setattr(restore, "write_mark", refuse)
    attempts = [DiskSnapshots.begin_rescue, refuse]

    def begin_rescue(snapshots, cut):
        return attempts.pop()(snapshots, cut)

    monkeypatch.setattr(DiskSnapshots, "begin_rescue", begin_rescue)
    assert "1.4 remains the latest" in run.restore("1.2").describe()
    assert load_published(tied_model(), run.folder / "store/snapshots/1.4") == 4
    run.take_snapshot(keep=2)
    assert list(run.list_marks()) == ["1.2", "2.2"]


def test_stores_with_their_own_snapshots_report_those_of_the_most_advanced(tmp_path):
    stored = StoredRun(tmp_path / "leader", tied_model())
    with contextlib.closing(stored.store):
        stored.advance(2).snapshot()
        shutil.copytree(tmp_path / "leader", tmp_path / "standby")
        stored.advance(2).snapshot()
    used = tmp_path / "leader/snapshots/1.2/learner-0.used"
    used.touch()
    result = restore.restore_stores([tmp_path / "standby", tmp_path / "leader"], RUN, None, "1.2")
    assert result.discarded == (SnapshotName(1, 4),)
    assert not used.exists()


@pytest.mark.parametrize("is_url", [False, True])
def test_a_restore_keeps_the_rounds_that_it_discards_for_good(tmp_path, caplog, is_url):
    folder = tmp_path / "snapshots"
    stored = StoredRun(tmp_path / "store", tied_model(), snapshots=folder)
    with contextlib.closing(stored.store):
        stored.advance(2).snapshot()
        stored.advance(5)
    location = Url(f"file://{folder}") if is_url else folder
    restore.restore_store(tmp_path / "store", RUN, location, "latest")
    (command,) = re.findall(r"`diloco-synchronizer (restore .*?)`", caplog.text)
    kept_in = tmp_path / "store/snapshots" if is_url else folder
    with contextlib.closing(DiskStore(tmp_path / "store", RUN, snapshots=kept_in)) as store:
        store.load()
        store.pin(store.cut())
        name = SnapshotName(2, 2)
        manifest = Manifest(
            name=name, run_id=RUN, group=0, versions=(), participants={}, left_out={}
        )
        store.snapshots.keep(manifest, 1)
    assert [str(each.name) for each in complete_snapshots(kept_in)] == ["1.7", "2.2"]
    assert load_published(tied_model(), kept_in / "1.7") == 7
    assert CliRunner().invoke(cli, shlex.split(command)).exit_code == 0
    assert load_published(tied_model(), tmp_path / "store") == 7


def test_among_peers_only_the_store_with_the_snapshot_is_restored(tmp_path, monkeypatch):
    store = tmp_path / "store"
    stored = StoredRun(store, tied_model())
    with contextlib.closing(stored.store):
        name = stored.advance(2).snapshot()
        stored.advance(2)

    async def restored_at(peer, _):
        return {"restored": "1.2", "other": "1.3"}.get(peer, "")

    def restore_with(peer, name=name):
        return restore.restore_among_peers(store, RUN, name, None, peers=[peer], security=PLAINTEXT)

    monkeypatch.setattr(restore, "_PEER_WAIT_S", 0)
    monkeypatch.setattr(restore, "_restored_at", restored_at)
    with pytest.raises(UsageError, match=r"there are: 1\.2"):
        restore_with("away", SnapshotName(1, 3))
    assert restore_with("other", SnapshotName(1, 3)) is restore_with("restored") is None
    assert load_published(tied_model(), store) == 4
    result = restore_with("other")
    assert StoreIdentity(store).forced_term == result.term > TERM_GAP
    assert result.discarded == (SnapshotName(1, 4),)
    assert load_published(tied_model(), store) == 2


@pytest.mark.asyncio
async def test_a_standby_keeps_a_series_of_its_own(tmp_path, monkeypatch):
    stored = StoredRun(tmp_path, tied_model())
    snapshots = stored.store.snapshots
    monkeypatch.setattr(standby, "SNAPSHOT_POLL_S", 0.001)
    run = RunSettings(snapshot_every=3, keep_snapshots=2)
    runner = ThreadRunner("snapshots")
    series = standby.keep_standby_snapshots(snapshots, stored.store.cut, run, runner)
    task = asyncio.ensure_future(series)
    for steps in ([3], [3, 6], [6, 9]):
        stored.advance(3)
        await until(lambda x=steps: [m.name.global_step for m in snapshots.complete()] == x)
    await cancel(task)
    runner.close()
    stored.store.close()
    assert load_published(tied_model(), tmp_path / "snapshots/1.6") == 6


@pytest.mark.asyncio
@pytest.mark.integration
async def test_an_empty_store_leaves_the_restore_to_the_peer_that_leads_it(tmp_path):
    async with scripted(tmp_path / "peer", 1) as fleet:
        name = (await fleet.snapshot()).complete
    run_id = fleet.replica.run.run_id
    restore.restore_store(tmp_path / "peer", run_id, None, name)
    async with running(tmp_path / "peer", 1) as peer:
        flags = f"--store={tmp_path / 'own'}", f"--run-id={run_id}", f"--snapshot={name}"
        command = ["restore", "--once", *flags, f"--peers={fleet.replica.address},{peer.address}"]
        result = await asyncio.to_thread(CliRunner().invoke, cli, command, catch_exceptions=False)
    assert "will follow it" in result.output
