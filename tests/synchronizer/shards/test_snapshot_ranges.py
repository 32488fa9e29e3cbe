"""Shards write and read their ranges of a snapshot, or the synchronizer does so for them."""

import asyncio
import shutil

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.store_format import SHARDS_FOLDER
from decoupled_diloco.values.urls import Url
from synchronizer_server.node.restore import restore_store
from synchronizer_server.shards import snapshots
from synchronizer_server.shards.group import Group
from synchronizer_server.shards.ranges import Ranges
from synchronizer_server.shards.session import Session
from synchronizer_server.store.snapshot_ranges import SnapshotRanges
from synchronizer_server.store.volume import Volume
from tests.support.outer_optimizers import outer_settings
from tests.support.synchronizer.shard_kit import exported, resumed, scripted, settings_for

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

RUN = settings_for(**outer_settings("cgad"))
"""The second moment makes a fourth vector that a restore must keep."""


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    """A run without shards: its export after round 2, and its digests after round 5."""
    store = tmp_path_factory.mktemp("plain")
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(resumed(store, 1, 2, RUN))
        return exported(store), runner.run(resumed(store, 1, 3, RUN))


@pytest.fixture
def relayed(monkeypatch):
    """The calls in which a range has passed through the synchronizer, each with its shard."""
    calls = set()
    for method in (Group.read_range, Group.write_range):

        def noted(group, fragment, version, part, *rest, method=method):
            calls.add((method.__name__, part.shard))
            return method(group, fragment, version, part, *rest)

        monkeypatch.setattr(Group, method.__name__, noted)
    return calls


async def take(store, location, num_shards=2):
    async with scripted(store, num_shards, RUN, snapshots=location) as fleet:
        await fleet.round()
        assert (await fleet.snapshot()).complete == "1.2"


@pytest.mark.parametrize(
    ("is_url", "before", "after"),
    [
        (True, 3, 1),
        pytest.param(False, 4, 3, marks=pytest.mark.release),
        pytest.param(True, 2, 3, marks=pytest.mark.release),
    ],
)
async def test_no_range_passes_through_the_leader(
    tmp_path, plain, relayed, *, is_url, before, after
):
    location = Url(f"file://{tmp_path}/snapshots") if is_url else tmp_path / "snapshots"
    await take(tmp_path / "lost", location, before)
    assert exported(str(location / "1.2")) == plain[0]
    restore_store(store := tmp_path / "new", RUN.run_id, location, "latest")
    assert sum(x.stat().st_size for x in store.rglob("*")) < 100_000
    if is_url:
        with pytest.raises(DilocoError, match=str(location)) as caught:
            exported(store)
        assert caught.value.reason is Reason.SNAPSHOT_NOT_FOUND
    await resumed(store, after, 0, RUN)
    shutil.rmtree(tmp_path / "snapshots")
    assert await resumed(store, after, 3, RUN) == plain[1]
    assert relayed == set()


@pytest.mark.parametrize("cause", ["another_folder", "no_answer"])
async def test_leader_relays_for_a_shard_that_cannot_reach_the_folder(
    tmp_path, plain, relayed, monkeypatch, cause
):
    open_snapshot = Session._open_snapshot

    async def apart(session, folder, num_shards):
        if session._share.shard == 1:
            folder.location = str(tmp_path)
            if cause == "no_answer":
                await asyncio.Event().wait()
        return await open_snapshot(session, folder, num_shards)

    monkeypatch.setattr(Session, "_open_snapshot", apart)
    if cause == "no_answer":
        monkeypatch.setattr(snapshots, "FIND_TIMEOUT_S", 2.0)
    await take(tmp_path / "lost", tmp_path / "snapshots")
    restore_store(tmp_path / "new", RUN.run_id, tmp_path / "snapshots", "latest")
    assert await resumed(tmp_path / "new", 3, 3, RUN) == plain[1]
    assert relayed == {("read_range", 1), ("write_range", 1)}


async def test_restore_sets_back_shards_that_hold_later_rounds(tmp_path, plain):
    await take(tmp_path, None)
    await resumed(tmp_path, 2, 4, RUN)
    assert restore_store(tmp_path, RUN.run_id, None, "latest").num_given_up == 4
    assert await resumed(tmp_path, 2, 3, RUN) == plain[1]


async def test_replica_that_has_lost_a_shard_leaves_the_discarded_rounds_to_its_peer(
    tmp_path, plain
):
    damaged, whole, shared = (tmp_path / name for name in ("damaged", "whole", "snapshots"))
    await take(whole, shared)
    await resumed(whole, 2, 3, RUN, snapshots=shared)
    shutil.copytree(whole, damaged)
    shutil.rmtree(max((damaged / SHARDS_FOLDER).iterdir()))
    for store in (damaged, whole):
        restore_store(store, RUN.run_id, shared, "1.2")
    for store in (damaged, whole):
        await resumed(store, 2, 0, RUN, snapshots=shared)
    restore_store(again := tmp_path / "again", RUN.run_id, shared, "2.5")
    assert await resumed(again, 2, 0, RUN, snapshots=shared) == plain[1]


async def test_replicas_may_write_the_same_range_at_once(tmp_path, monkeypatch):
    ranges, write = SnapshotRanges(tmp_path, 2), Volume.write

    def write_beside_a_peer(*arguments, **options):
        write(*arguments, **options)
        monkeypatch.undo()
        ranges.write("range", [b"state"])

    monkeypatch.setattr(Volume, "write", write_beside_a_peer)
    ranges.write("range", [b"state"])
    assert {x.name: x.read_bytes() for x in tmp_path.iterdir()} == {"range": b"state"}


async def test_pointer_of_an_interrupted_restore_does_not_hide_later_rounds(tmp_path, plain):
    await take(store := tmp_path / "store", None)
    restore_store(tmp_path / "other", RUN.run_id, store / "snapshots", "latest")
    await resumed(store, 2, 1, RUN)
    (pointer,) = (tmp_path / "other").rglob("restoring.json")
    shutil.copy(pointer, store / "group-000/term-00000002")
    assert await resumed(store, 2, 2, RUN) == plain[1]


async def test_damaged_snapshot_is_refused_and_the_run_stays(tmp_path, plain):
    await take(tmp_path, None)
    file = max((tmp_path / "snapshots" / "1.2").glob("shard-*"))
    for damage, reason in (
        (lambda: file.write_bytes(file.read_bytes()[:-4] + b"oops"), Reason.STORE_CORRUPT),
        (file.unlink, Reason.STORE_LOST),
    ):
        damage()
        with pytest.raises(DilocoError, match=file.name) as caught:
            restore_store(tmp_path, RUN.run_id, None, "latest")
        assert caught.value.reason is reason
    assert await resumed(tmp_path, 2, 3, RUN) == plain[1]


async def test_snapshot_may_be_at_another_path_when_the_run_starts(tmp_path, plain):
    await take(tmp_path / "lost", tmp_path / "here")
    restore_store(store := tmp_path / "new", RUN.run_id, tmp_path / "here", "latest")
    moved = (tmp_path / "here").rename(tmp_path / "there")
    with pytest.raises(DilocoError) as caught:
        await resumed(store, 2, 0, RUN)
    assert caught.value.reason is Reason.SNAPSHOT_NOT_FOUND
    assert await resumed(store, 2, 3, RUN, snapshots=moved) == plain[1]


@pytest.mark.parametrize("is_url", [False, True])
async def test_snapshot_that_lacks_a_range_never_becomes_complete(tmp_path, monkeypatch, is_url):
    folder, save = tmp_path / "snapshots", Ranges.save

    async def forgetful(ranges, fragment, *rest):
        if (ranges.share.shard, fragment) != (1, 2):
            await save(ranges, fragment, *rest)

    monkeypatch.setattr(Ranges, "save", forgetful)
    location = Url(f"file://{folder}") if is_url else folder
    async with scripted(tmp_path / "store", 2, snapshots=location) as fleet:
        status = await fleet.snapshot()
        assert (status.complete, fleet.engine.snapshots.num_failed) == ("", 1)
        await until(lambda: not any(folder.iterdir()))
