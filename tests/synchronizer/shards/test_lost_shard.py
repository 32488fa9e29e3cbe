"""A synchronizer without a standby loses a shard."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.node.fallback import mend_store
from synchronizer_server.store import files
from tests.support.synchronizer.fake_learner import DROPPED, PATIENCE_S
from tests.support.synchronizer.shard_kit import (
    NUM_FRAGMENTS,
    Replica,
    resumed,
    running,
    scripted,
    training,
)

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


async def undisturbed(path, num_rounds):
    async with scripted(path / "plain", 1) as fleet:
        await fleet.rounds(num_rounds)
        return fleet.digests()


async def failure_of(replica):
    with pytest.raises(DilocoError) as caught:
        await asyncio.wait_for(replica.serving, PATIENCE_S)
    return caught.value


async def test_restarted_shard_continues_from_its_checkpoints_and_log(tmp_path):
    async with scripted(tmp_path / "store", 3) as fleet:
        await fleet.rounds(2 * NUM_FRAGMENTS + 1)
        await fleet.replica.restart_shard(1)
        await fleet.rounds(NUM_FRAGMENTS)
        assert fleet.digests() == await undisturbed(tmp_path, 3 * NUM_FRAGMENTS + 1)


async def test_lost_sum_is_never_accepted_and_its_work_counts_once(tmp_path):
    async with scripted(tmp_path / "store", 2) as fleet:
        first = await fleet.push(0, await fleet.pulled())
        assert not first.done(), "no push is accepted before its round is logged"
        await fleet.replica.restart_shard(1)
        answer = await first
        assert (answer.outcome, answer.reason) == (DROPPED, Reason.UNAVAILABLE)
        await fleet.round()
        assert fleet.engine.fragments.num_sums_lost == 1
        assert fleet.digests() == await undisturbed(tmp_path, 1)


async def test_training_goes_on_and_no_learner_is_pulled_while_a_shard_is_down(tmp_path):
    async with running(tmp_path, 2) as replica, training(replica) as fleet:
        await fleet.rounds(1)
        await replica.stop_shard(0)
        await until(
            lambda: f"shard 0 at {replica.addresses[0]}" in replica.waits().get("shards", "")
        )
        await fleet.step_until(lambda: fleet.learners[0].local_step > 20)
        assert replica.committed == 1
        assert [sum(x.status.pushes.values()) for x in fleet.learners] == [1, 1]
        replica.start_shard(0)
        await fleet.step_until(lambda: replica.committed > 1 + NUM_FRAGMENTS)


async def test_full_disk_pauses_merging_until_there_is_room(tmp_path, monkeypatch):
    write, full = files.write_blocks, []

    def limited(path, *arguments, **options):
        if path.parent in full:
            raise DilocoError(Reason.DISK_FULL, "no room")
        write(path, *arguments, **options)

    monkeypatch.setattr(files, "write_blocks", limited)
    async with scripted(tmp_path / "store", 2) as fleet:
        replica = fleet.replica
        full.append(replica.store_of(1))
        pull = await fleet.pulled()
        pushes = [await fleet.push(index, pull) for index in range(2)]
        assert [(await x).outcome for x in pushes] == [DROPPED] * 2
        session = replica.shard(1).session
        await until(lambda: replica.shard(1).session not in (session, None))  # it was tried again
        assert "shard 1" in replica.waits()["shards"]
        assert "no room" in replica.waits()["shards"]
        assert replica.committed == 0
        full.clear()
        await replica.serves()
        await fleet.round()
        assert fleet.digests() == await undisturbed(tmp_path, 1)


async def test_empty_volume_is_store_lost_with_the_remedy(tmp_path):
    async with scripted(tmp_path, 2) as fleet:
        replica = fleet.replica
        await fleet.rounds(2)
        await replica.stop_shard(1)
        shutil.rmtree(replica.store_of(1))
        replica.start_shard(1)
        error = await failure_of(replica)
    assert error.reason is Reason.STORE_LOST
    assert f"shard 1 at {replica.addresses[1]}: its store is empty" in error.message
    assert "restore a snapshot" in error.message


@pytest.mark.parametrize(
    ("mistake", "reason", "text"),
    [
        ("swapped", Reason.STORE_LOST, "in the same order"),
        ("damaged", Reason.STORE_CORRUPT, "checksum differs"),
        ("no records", Reason.STORE_LOST, "the synchronizer's store is empty"),
    ],
)
async def test_wrong_stores_are_refused_and_lose_nothing(tmp_path, mistake, reason, text):
    store, aside = tmp_path / "store", tmp_path / "aside"
    async with scripted(store, 2) as fleet:
        await fleet.round()
    first, second = fleet.replica.store_of(0), fleet.replica.store_of(1)
    if mistake == "swapped":
        first.rename(aside), second.rename(first), aside.rename(second)
    elif mistake == "damaged":
        for entry in first.glob("*.entry"):
            entry.write_bytes(entry.read_bytes()[:-1] + b"?")
    else:
        shutil.rmtree(store / "group-000")
    before = sorted(store.glob("shards/*/shard-*"))
    async with running(store, 2, waits=False) as replica:
        error = await failure_of(replica)
    assert (error.reason, text in error.message) == (reason, True), error
    assert sorted(store.glob("shards/*/shard-*")) == before


@pytest.mark.release
async def test_a_damaged_shard_sends_the_run_back_to_its_snapshot(tmp_path):
    async with scripted(tmp_path, 2) as fleet:
        await fleet.snapshot()
        digests = fleet.digests()
        await fleet.round()
    for path in fleet.replica.store_of(0).glob("shard-*"):
        path.write_bytes(path.read_bytes()[:-1] + b"?")
    async with running(tmp_path, 2, waits=False) as replica:
        error = await failure_of(replica)
    assert not mend_store(replace(replica.settings, store=tmp_path, durability="async"), error)
    assert mend_store(replace(replica.settings, store=tmp_path), error)
    assert await resumed(tmp_path, 2, 0) == digests


async def test_shard_serves_one_synchronizer_at_a_time(tmp_path):
    async with scripted(tmp_path / "store", 2) as fleet:
        group, other = fleet.engine.fragments.group, Replica(tmp_path / "other", 1)
        other.addresses = fleet.replica.addresses
        other.start_synchronizer()
        try:
            await until(
                lambda: other.engine and "their own shards" in other.waits().get("shards", "")
            )
        finally:
            await other.stop_synchronizer()
        await fleet.round()
        assert fleet.engine.fragments.group is group
