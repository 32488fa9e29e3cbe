"""A synchronizer with peers starts on a store that has lost rounds, or is about to."""

import contextlib
import json
import shutil

import pytest
from redis import Redis

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.admin_pb2 import PromoteRequest
from diloco_fleet.local.plan import free_ports
from synchronizer_server.node.restore import restore_store
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.store.paths import StorePaths
from tests.support.synchronizer.fake_learner import KEY
from tests.support.synchronizer.redis_server import running_redis
from tests.support.synchronizer.shard_kit import (
    election_of,
    exported,
    resumed,
    running,
    scripted,
    settings_for,
)
from tests.support.tiers import for_release

pytestmark = [pytest.mark.asyncio, pytest.mark.integration, pytest.mark.redis]

RUN = settings_for(lease_timeout_s=2.0)


@pytest.fixture
def with_peer(tmp_path):
    """Returns the settings of a synchronizer whose peer is at an address; by default, none runs."""
    (key := tmp_path / "key").write_bytes(KEY)
    with running_redis(tmp_path) as redis:
        unused = f"127.0.0.1:{free_ports(0)[0]}"
        yield lambda peer=unused: {
            "peers": peer,
            "redis": f"redis://{redis.address}",
            "key_file": key,
        }


@contextlib.asynccontextmanager
async def promoted(path, num_shards, **settings):
    """Runs a synchronizer whose peer is away, and promotes it."""
    async with running(path, num_shards, RUN, waits=False, **settings) as replica:
        await until(lambda: (core := election_of(replica)) and "promote" in core.why_waiting)
        request = PromoteRequest(lost_hub=True, request_id="promote")
        await replica.server.node._promotion.promote(request)
        await replica.serves()
        yield replica


@pytest.mark.parametrize("num_shards", [1, *for_release(2)])
async def test_former_leader_keeps_the_rounds_that_a_promotion_discards(
    tmp_path, with_peer, num_shards
):
    fuller, stale = tmp_path / "fuller", tmp_path / "stale"
    await resumed(fuller, num_shards, 2, RUN)
    shutil.copytree(fuller, stale, ignore=shutil.ignore_patterns("identity.json", "*.store-id"))
    expected = await resumed(fuller, num_shards, 3, RUN)
    async with (
        promoted(stale, num_shards, **with_peer()) as leader,
        running(fuller, num_shards, RUN, waits=False, **with_peer(leader.address)),
    ):
        await until(lambda: leader.engine.replicas.core.has_successor)
    assert exported(fuller)[0] == 2
    assert exported(fuller / "snapshots/2.5")[0] == 5
    restore_store(fuller, RUN.run_id, None, "2.5")
    assert await resumed(fuller, num_shards, 0, RUN) == expected


async def test_shards_keep_the_rounds_that_a_restore_discards(tmp_path):
    async with scripted(tmp_path, 2, RUN) as fleet:
        await fleet.snapshot()
        await fleet.rounds(3)
        expected = fleet.digests()
    restore_store(tmp_path, RUN.run_id, None, "1.1")
    assert await resumed(tmp_path, 2, 1, RUN) != expected
    restore_store(tmp_path, RUN.run_id, None, "1.4")
    assert await resumed(tmp_path, 2, 0, RUN) == expected


@pytest.mark.parametrize("num_shards", [1, *for_release(2)])
async def test_store_that_lost_rounds_leaves_the_lead_to_the_peer_that_has_them(
    tmp_path, with_peer, num_shards
):
    cut, whole = tmp_path / "cut", tmp_path / "whole"
    expected = await resumed(cut, num_shards, 3, RUN, durability="async", **with_peer())
    shutil.copytree(cut, whole, ignore=shutil.ignore_patterns("identity.json", "*.store-id"))
    if num_shards == 1:
        StorePaths(cut, 0).records()[-1].path.unlink()
    else:
        for path in (cut / "shards").glob("*/*step-0000000003*"):
            path.unlink()
    ids = [StoreIdentity(x).store_id for x in (cut, whole)]
    with Redis.from_url(with_peer()["redis"]) as redis:
        redis.set(*redis.keys("*:in_sync"), json.dumps(ids))

    async with running(
        cut, num_shards, RUN, waits=False, durability="async", **with_peer()
    ) as first:
        await until(lambda: (x := election_of(first)) and "waiting for an answer" in x.why_waiting)
        assert election_of(first).replica.position == (1, 2)
        async with running(whole, num_shards, RUN, **with_peer(first.address)) as second:
            assert [x.digest for x in second.engine.updates.versions()] == expected
            await until(lambda: election_of(first).replica.is_intact)
            assert election_of(first).replica.position == (2, 3)


async def restored_twice(tmp_path):
    """Returns two stores that were restored from one snapshot, which shards wrote."""
    stores, snapshots = [tmp_path / "early", tmp_path / "late"], tmp_path / "snapshots"
    async with scripted(tmp_path / "lost", 2, RUN, snapshots=snapshots) as fleet:
        await fleet.round()
        await fleet.snapshot()
    for store in stores:
        restore_store(store, RUN.run_id, snapshots, "latest")
    return stores


async def test_standby_whose_snapshot_is_gone_copies_the_run_from_its_leader(tmp_path, with_peer):
    early, late = await restored_twice(tmp_path)
    await resumed(early, 2, 1, RUN)
    async with promoted(early, 2, **with_peer()) as replica:
        shutil.rmtree(tmp_path / "snapshots")
        async with running(late, 2, RUN, waits=False, **with_peer(replica.address)):
            await until(lambda: replica.engine.replicas.core.has_successor)
        expected = [version.digest for version in replica.engine.updates.versions()]
    assert await resumed(late, 2, 0, RUN) == expected


async def test_store_stays_if_its_snapshot_is_gone_and_no_peer_has_the_run(
    tmp_path, with_peer, monkeypatch
):
    monkeypatch.setattr("synchronizer_server.shards.resharding._PEER_WAIT_TIMEOUTS", 1)
    _, late = await restored_twice(tmp_path)
    moved = (tmp_path / "snapshots").rename(tmp_path / "moved")
    with pytest.raises(DilocoError) as caught:
        await resumed(late, 2, 0, RUN, **with_peer())
    assert caught.value.reason is Reason.SNAPSHOT_NOT_FOUND
    async with running(late, 2, RUN, snapshots=moved) as replica:
        assert replica.committed == 2
