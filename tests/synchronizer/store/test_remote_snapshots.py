"""Snapshots under a URL: completeness, pruning, restoring, and a fleet that uploads them."""

import dataclasses
import threading

import pytest
from click.testing import CliRunner

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.snapshots import MANIFEST, SnapshotName
from decoupled_diloco.values.urls import Url
from diloco_fleet.commands import snapshot
from learner_client import load_published
from synchronizer_server.cli import cli
from synchronizer_server.node.restore import restore_store
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.remote_snapshots import RemoteSnapshots
from tests.support.learner.published_kit import StoredRun, bits, tied_model
from tests.support.object_storage import (
    begin_snapshot,
    end_snapshot,
    fleet_with_snapshots,
    survives_the_loss_of_its_store,
)
from tests.support.synchronizer.fake_learner import PATIENCE_S
from tests.support.synchronizer.store_scenario import RUN
from tests.support.tiers import for_release


@pytest.fixture
def url(tmp_path):
    return Url(f"memory://{tmp_path}/snapshots")


@pytest.fixture
def run(tmp_path):
    made = StoredRun(tmp_path / "store", tied_model(), snapshots=tmp_path / "staging")
    made.staging = tmp_path / "staging"
    yield made
    made.store.close()


def upload(run, url, stop=None, run_id=RUN) -> str:
    """Advances the run by two rounds, and uploads a snapshot of it."""
    name = SnapshotName(1, run.advance(2).record.global_step)
    run.store.pin(run.store.cut())
    manifest = Manifest(
        name=name, run_id=run_id, group=0, versions=(), participants={}, left_out={}
    )
    RemoteSnapshots(url).upload(manifest, run.staging, 2, stop or threading.Event())
    return str(name)


def complete(url) -> list[str]:
    return [str(manifest.name) for manifest in RemoteSnapshots(url).complete()]


def before_writing(monkeypatch, action):
    write = objects.write
    monkeypatch.setattr(objects, "write", lambda x, *a, **k: (action(x), write(x, *a, **k)))


def test_pruning_keeps_the_newest_snapshots_and_a_later_leaders_upload(run, url):
    for name in ("1.1/learner.safetensors", "2.3/learner.safetensors", "notes/a"):
        objects.write(url / name, [b"x"])
    names = [upload(run, url) for _ in range(3)]
    assert complete(url) == names[1:]
    assert objects.folders(url) == [*names[1:], "2.3", "notes"]
    listed = CliRunner().invoke(snapshot.command, ["list", str(url)]).output
    assert listed.split() == names[1:]


@pytest.mark.parametrize("fault", ["outage", "stop", "pruned"])
def test_an_interrupted_upload_is_not_complete_and_prunes_nothing(run, url, monkeypatch, fault):
    names, stop = [upload(run, url), upload(run, url)], threading.Event()

    def interrupt(target):
        if target.name != "run.json":  # the last file before the manifest
            return
        if fault == "outage":
            raise DilocoError(Reason.UNAVAILABLE, "down")
        stop.set() if fault == "stop" else RemoteSnapshots(url).drop(SnapshotName(1, 6))

    before_writing(monkeypatch, interrupt)
    with pytest.raises(DilocoError):
        upload(run, url, stop)
    assert complete(url) == names
    assert load_published(tied_model(), str(url)) == 4
    with pytest.raises(UsageError, match=r"^SNAPSHOT_NOT_FOUND.*snapshots/1\.6"):
        load_published(tied_model(), f"{url}/1.6")


def test_a_repeated_name_is_incomplete_while_its_files_are_replaced(run, url, monkeypatch):
    upload(run, url)
    (manifest,), seen = RemoteSnapshots(url).complete(), []
    before_writing(monkeypatch, lambda _: seen.extend(complete(url)))
    again = dataclasses.replace(manifest, versions=("other",))
    RemoteSnapshots(url).upload(again, run.staging, 2, threading.Event())
    assert not seen
    assert RemoteSnapshots(url).complete() == [again]


def test_the_snapshots_of_another_run_are_left_alone(run, url):
    name = upload(run, url, run_id="other")
    for use in (lambda: RemoteSnapshots(url).check(RUN), lambda: upload(run, url)):
        with pytest.raises(UsageError, match=r"^RUN_MISMATCH.*'other'.*'run-1'.*folder"):
            use()
    assert complete(url) == [name]


def test_an_outage_does_not_keep_a_synchronizer_from_starting(url, monkeypatch, caplog):
    def refuse(*_, **__):
        raise ConnectionRefusedError(111, "Connection refused")

    monkeypatch.setattr("fsspec.implementations.memory.MemoryFileSystem.ls", refuse)
    RemoteSnapshots(url).check(RUN)
    assert "Connection refused; check the server's address" in caplog.text


@pytest.mark.parametrize("is_remote", [True, False])
def test_an_empty_store_is_restored(run, url, tmp_path, is_remote):
    name = upload(run, url) if is_remote else str(run.advance(2).snapshot())
    snapshots = url if is_remote else run.staging
    arguments = f"restore --store {tmp_path}/new --run-id {RUN} --snapshots {snapshots}".split()
    output = CliRunner().invoke(cli, arguments, catch_exceptions=False).output
    assert output.startswith(f"restored snapshot {name} as term 10001")
    load_published(model := tied_model(1), tmp_path / "new")
    assert bits(model.state_dict()) == bits(run.model.state_dict())


def test_a_damaged_object_is_named_and_not_restored(run, url, tmp_path):
    folder = url / upload(run, url)
    damaged = folder / max(objects.sizes(folder))
    objects.write(damaged, [objects.read(damaged)[:-1]])
    with pytest.raises(DilocoError, match=f"STORE_CORRUPT.*{damaged}"):
        load_published(tied_model(), str(folder))
    with pytest.raises(DilocoError, match=f"cannot be used.*{damaged.name}"):
        restore_store(tmp_path / "new", RUN, url, "latest")
    assert not list((tmp_path / "new").rglob("*.json"))


def test_an_islands_files_are_restored_and_pruned_with_their_snapshot(run, url, tmp_path):
    folder = url / upload(run, url)
    names = {"a.safetensors", "a.safetensors@1f.rank-1"}
    for name in (*names, "a.safetensors.used"):
        objects.write(folder / name, [b"state"])
    restore_store(tmp_path / "new", RUN, url, "latest")
    assert {x for x in objects.sizes(folder) if x.startswith("a.")} == names
    for _ in range(2):
        upload(run, url)
    assert not objects.sizes(folder)


@pytest.mark.integration
@pytest.mark.asyncio
@pytest.mark.parametrize("num_shards", [1, *for_release(2)])
async def test_a_fleet_survives_the_loss_of_its_store(tmp_path, num_shards):
    await survives_the_loss_of_its_store(tmp_path, Url(f"file://{tmp_path}/bucket"), num_shards)


@pytest.mark.integration
@pytest.mark.asyncio
async def test_training_continues_while_uploads_hang_and_after_one_fails(
    tmp_path, url, monkeypatch
):
    gates = {name: threading.Event() for name in ("learner-0.safetensors", MANIFEST)}
    reached = set()

    def hang(target):
        if target.name in gates:
            reached.add(target.name)
            assert gates[target.name].wait(PATIENCE_S)
        if target.name == MANIFEST:
            raise DilocoError(Reason.UNAVAILABLE, "the server is down")

    async with fleet_with_snapshots(tmp_path, url) as fleet:
        with monkeypatch.context() as patch:
            before_writing(patch, hang)
            await begin_snapshot(fleet)
            for name, gate in gates.items():
                await fleet.step_until(lambda name=name: name in reached)
                goal = fleet.replica.committed + 3
                await fleet.step_until(lambda goal=goal: fleet.replica.committed >= goal)
                assert not complete(url)
                gate.set()
            assert (await end_snapshot(fleet)).failure == "the server is down"
        await until(lambda: not objects.folders(url))
        name = await begin_snapshot(fleet)
        assert (await end_snapshot(fleet)).complete == name
