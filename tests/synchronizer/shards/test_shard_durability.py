"""Shards sync as `durability` says, and a power cut takes only the rounds since the last sync."""

import asyncio
import shutil
import threading

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.range_files import RangeFile
from synchronizer_server.shards.ranges import Ranges
from synchronizer_server.shards.store import ShardStore
from synchronizer_server.store.range_log import MAX_UNSYNCED_ROUNDS
from tests.support.synchronizer.fake_learner import PATIENCE_S
from tests.support.synchronizer.shard_kit import resumed, scripted, settings_for
from tests.support.tiers import for_release

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

RUN = settings_for(retained_updates=1)
PERIOD = MAX_UNSYNCED_ROUNDS + 1


def unsynced(fleet):
    """Returns the log entries of shard 1 that a power cut may take, by their round."""
    process, _ = fleet.replica.shards[1]
    paths = process.shard.store.log.writer._unsynced
    return {RangeFile.parse(x.name).position.global_step: x for x in paths}


@pytest.mark.parametrize(
    ("durability", "rounds"), [("disk", []), ("standby", []), ("async", [1, 2])]
)
async def test_only_async_publishes_unsynced_rounds_without_a_standby(tmp_path, durability, rounds):
    async with scripted(tmp_path, 2, durability=durability) as fleet:
        await fleet.rounds(2)
        assert sorted(unsynced(fleet)) == rounds


@pytest.mark.parametrize("checkpoint_every", [2, *for_release(1000)])
async def test_run_resumes_from_the_newest_round_that_survives_a_power_cut(
    tmp_path, checkpoint_every
):
    store, total = tmp_path / "store", 3 * PERIOD - 1
    settings = {"durability": "async", "checkpoint_every": checkpoint_every}
    async with scripted(store, 2, RUN, **settings) as fleet:
        await fleet.rounds(total)
        expected, at_risk = fleet.digests(), unsynced(fleet)
    assert sorted(at_risk) == list(range(2 * PERIOD + 1, total + 1))
    for path in at_risk.values():
        path.write_bytes(b"")
    at_risk[total].unlink()
    async with scripted(store, 2, RUN, **settings) as fleet:
        assert 2 * PERIOD <= fleet.replica.committed < total
        await fleet.rounds(total - fleet.replica.committed)
        assert fleet.digests() == expected
    assert await resumed(store, 2, 0, RUN) == expected


async def test_leader_that_loses_its_unsynced_records_sets_the_shards_back(tmp_path):
    expected = await resumed(tmp_path, 2, MAX_UNSYNCED_ROUNDS, RUN, durability="async")
    for record in sorted(tmp_path.glob("group-000/*/round-*"))[1:]:
        record.write_bytes(b"")
    assert await resumed(tmp_path, 2, MAX_UNSYNCED_ROUNDS, RUN, durability="async") == expected


async def test_empty_shard_is_not_taken_for_a_power_cut(tmp_path):
    expected = await resumed(tmp_path, 2, 3, durability="async")
    shard = tmp_path / "shards" / "1"
    kept = shard.rename(tmp_path / "kept")
    with pytest.raises(DilocoError) as caught:
        await resumed(tmp_path, 2, 0, durability="async")
    assert caught.value.reason is Reason.STORE_LOST
    shutil.rmtree(shard)
    kept.rename(shard)
    assert await resumed(tmp_path, 2, 0, durability="async") == expected


async def test_shards_take_the_next_outer_step_while_they_log_a_round(tmp_path, monkeypatch):
    stepped, is_disk_free = [], threading.Event()

    def prepare(ranges, fragment, merged, real=Ranges.prepare):
        stepped.append(merged.update.result.global_step)
        return real(ranges, fragment, merged)

    def write(*arguments, real=ShardStore.append):
        is_disk_free.wait(2 * PATIENCE_S)
        real(*arguments)

    async with scripted(tmp_path, 2, settings_for(overlap=2)) as fleet:
        monkeypatch.setattr(Ranges, "prepare", prepare)
        monkeypatch.setattr(ShardStore, "append", write)
        pushes = []
        try:
            for _ in range(2):
                pull = await fleet.pulled()
                pushes += [await fleet.push(index, pull) for index in range(2)]
            await until(lambda: sorted(stepped) == [1, 1, 2, 2])
            assert fleet.replica.committed == 0
        finally:
            is_disk_free.set()
        await asyncio.gather(*pushes)
        await until(lambda: fleet.replica.committed == 2)
