"""Snapshots, exports and changes of the number of shards."""

import asyncio
import contextlib
import shutil

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage.range_files import RangeFile
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.group import Group
from synchronizer_server.shards.session import Session
from synchronizer_server.store.disk import DiskStore
from tests.support.messages import raises
from tests.support.outer_optimizers import outer_settings
from tests.support.synchronizer.restoring import restore_snapshot
from tests.support.synchronizer.shard_kit import (
    NUM_FRAGMENTS,
    Replica,
    exported,
    resumed,
    running,
    scripted,
    settings_for,
)

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


def files_in(store):
    return [RangeFile.parse(x.name) for x in store.glob("shards/*/shard-*")]


async def test_second_moment_of_cgad_moves_to_shards_and_back(tmp_path):
    run = settings_for(**outer_settings("cgad"))
    for num_shards in (1, 2, 1):
        found = await resumed(tmp_path / "store", num_shards, 2, run)
    assert found == await resumed(tmp_path / "plain", 1, 6, run)


async def test_number_of_shards_changes_between_starts(tmp_path):
    for num_shards in (1, 3, 2, 1, 4):
        found = await resumed(tmp_path / "store", num_shards, 1)
        has_own_files = any((tmp_path / "store").glob("group-000/log/*"))
        assert has_own_files == (num_shards == 1)
    assert {file.share.num_shards for file in files_in(tmp_path / "store")} == {4}
    assert found == await resumed(tmp_path / "plain", 1, 5)
    assert exported(tmp_path / "store") == exported(tmp_path / "plain")


async def test_interrupted_move_starts_again(tmp_path, monkeypatch):
    published, write = await resumed(tmp_path, 1, 2), Group.write_state

    async def failing(group, fragment, *rest):
        if fragment == 2:
            raise DilocoError(Reason.DISK_FULL, "no room")
        await write(group, fragment, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(Group, "write_state", failing)
        with pytest.raises(DilocoError, match="no room"):
            await resumed(tmp_path, 2, 0)
    assert await resumed(tmp_path, 3, 0) == published


async def test_move_waits_for_a_shard_that_is_slow_to_open_the_run(tmp_path, monkeypatch):
    published, describe, write = await resumed(tmp_path, 1, 1), Session._describe, Group.write_state
    is_writing, attempts = asyncio.Event(), []

    async def slow(session, *run):
        if not attempts[1:]:
            await is_writing.wait()
            await asyncio.sleep(0.3)  # long enough for a Write to overtake the description
        await describe(session, *run)

    async def counted(group, fragment, *rest):
        attempts.append(fragment)
        is_writing.set()
        await write(group, fragment, *rest)

    monkeypatch.setattr(Session, "_describe", slow)
    monkeypatch.setattr(Group, "write_state", counted)
    assert await resumed(tmp_path, 2, 0) == published
    assert attempts == list(range(NUM_FRAGMENTS))


async def test_snapshot_stands_alone_and_restores_to_any_number_of_shards(tmp_path):
    store = tmp_path / "store"
    async with scripted(store, 3) as fleet:
        await fleet.rounds(NUM_FRAGMENTS)
        await fleet.snapshot()
    shutil.rmtree(store / "shards")
    with pytest.raises(UsageError, match=r"^RUN_NOT_FOUND.*shard 0\b"):
        exported(store)
    with raises(Reason.CONFIG_CONFLICT, "3 shards", "restore a snapshot", kind=UsageError):
        await resumed(store, 2, 0)
    await resumed(tmp_path / "plain", 1, NUM_FRAGMENTS + 1)
    assert exported(store / "snapshots" / "1.4") == exported(tmp_path / "plain")
    with contextlib.closing(DiskStore(store, fleet.settings.run_id)) as disk:
        restore_snapshot(disk, "latest")
    assert await resumed(store, 2, 2) == await resumed(tmp_path / "plain", 1, 2)


async def test_shards_keep_only_what_retained_and_pinned_versions_need(tmp_path):
    async with scripted(tmp_path, 2, settings_for(retained_updates=1)) as fleet:
        shards, seed = fleet.engine.fragments, fleet.engine.updates.versions()

        def oldest():
            return min(file.position.global_step for file in files_in(tmp_path) if file)

        shards._pinned = seed
        await fleet.rounds(4 * NUM_FRAGMENTS)
        state = await fleet.replica.state_of(1, seed[1])
        assert state.is_version(seed[1])
        shards._pinned = ()
        await fleet.rounds(NUM_FRAGMENTS)
        await until(lambda: oldest() > NUM_FRAGMENTS)


async def test_synchronizer_waits_for_its_shards_before_it_moves_the_run(tmp_path, caplog):
    caplog.set_level("INFO")
    published = await resumed(tmp_path, 1, 1)
    async with running(tmp_path, 2, waits=False) as replica:
        await replica.stop_shard(1)
        await until(lambda: f"shard 1 at {replica.addresses[1]}" in caplog.text)
        replica.start_shard(1)
        await replica.serves()
        assert [x.digest for x in replica.engine.updates.versions()] == published


@pytest.mark.parametrize(("rounds_there", "rounds_moved"), [(1, 4), (4, 1)])
async def test_run_is_not_moved_into_the_shards_of_another_with_the_same_id(
    tmp_path, rounds_there, rounds_moved
):
    there = await resumed(tmp_path / "there", 2, rounds_there)
    moved = await resumed(tmp_path / "moved", 1, rounds_moved)
    (tmp_path / "moved" / "shards").symlink_to(tmp_path / "there" / "shards")
    with pytest.raises(DilocoError, match=r"shard 0 .* another .* empty directory") as caught:
        await resumed(tmp_path / "moved", 2, 0)
    assert caught.value.reason is Reason.RUN_MISMATCH
    (tmp_path / "moved" / "shards").unlink()
    assert await resumed(tmp_path / "there", 2, 0) == there
    assert await resumed(tmp_path / "moved", 2, 0) == moved


async def test_move_ends_with_the_error_of_a_shard_that_rejects_the_run(tmp_path, monkeypatch):
    published = await resumed(tmp_path, 1, 1)

    async def rejecting(session, *run):
        raise DilocoError(Reason.RUN_MISMATCH, "its store holds another model")

    with monkeypatch.context() as patch:
        patch.setattr(Session, "_describe", rejecting)
        with pytest.raises(DilocoError, match=r"shard \d .* another model"):
            await resumed(tmp_path, 2, 0)
    assert await resumed(tmp_path, 2, 0) == published


async def test_shard_that_is_named_twice_is_refused_with_the_remedy(tmp_path, caplog):
    caplog.set_level("INFO")
    replica = Replica(tmp_path, 2)
    replica.addresses[1] = replica.addresses[0].replace("127.0.0.1", "localhost")
    replica.start_shard(0)
    replica.start_synchronizer()
    try:
        await until(lambda: "name each shard once in --shard-addresses" in caplog.text)
    finally:
        await replica.stop_synchronizer()
        await replica.stop_shard(0)


async def test_malformed_shard_addresses_are_named_in_the_error():
    with raises(Reason.CONFIG_INVALID, "shard_addresses", "a:1 b:2", "commas", kind=UsageError):
        ServerSettings(shard_addresses="a:1 b:2")
