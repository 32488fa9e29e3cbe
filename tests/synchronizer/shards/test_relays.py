"""Learners and watchers that do not, or cannot, talk to the shards go through the leader."""

import asyncio

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from diloco_fleet.local.plan import free_ports
from learner_client import load_published
from learner_client.sync import routes
from learner_client.sync.routes import Routes
from synchronizer_server.shards.session import Session
from tests.support.synchronizer.fake_watcher import FakeWatcher
from tests.support.synchronizer.shard_kit import (
    NUM_FRAGMENTS,
    Model,
    running,
    scripted,
    settings_for,
    training,
)

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


@pytest.mark.parametrize(
    "codec",
    [
        pytest.param("bf16+zstd", marks=pytest.mark.release),
        "int4+zstd",
        pytest.param("int2", marks=pytest.mark.release),
    ],
)
async def test_whole_payloads_pass_through_the_leader_in_both_directions(tmp_path, codec):
    run = settings_for(codec_up=codec, codec_down=codec)
    async with scripted(tmp_path / "plain", 1, run) as plain:
        await plain.rounds(2)
        published = plain.digests()
    async with scripted(tmp_path / "store", 3, run, in_ranges=False) as fleet:
        watchers = [FakeWatcher(fleet).start() for _ in range(2)]
        for count in range(NUM_FRAGMENTS, NUM_FRAGMENTS + 2):
            await until(lambda n=count: all(len(x.kinds) == n for x in watchers))
            await fleet.round()
        await until(lambda: all(len(x.kinds) == NUM_FRAGMENTS + 2 for x in watchers))
        assert fleet.digests() == published
        current, other = watchers
        assert [current.held[p][0].digest for p in range(NUM_FRAGMENTS)] == published
        assert all(other.held[p][1].equal(current.held[p][1]) for p in range(NUM_FRAGMENTS))
        assert {kind for x in watchers for _, kind in x.kinds[-2:]} == {pb.UPDATE_KIND_DELTA}
        for watcher in watchers:
            await watcher.stop()


async def test_learners_that_cannot_reach_a_shard_still_take_part(tmp_path):
    async with running(tmp_path / "plain", 1) as replica, training(replica) as fleet:
        await fleet.rounds(2)
        published = fleet.digests()
    async with running(tmp_path / "store", 2) as replica:
        await replica.restart_shard(1, advertise=f"127.0.0.1:{free_ports(0)[0]}")
        async with training(replica) as fleet:
            await fleet.rounds(2)
            assert fleet.digests() == published
        reached, hidden = replica.engine.shards.views
        assert (reached.num_relayed, hidden.num_relayed) == (0, NUM_FRAGMENTS + 2 * 2)


async def test_ranges_that_fail_on_both_routes_are_logged_once(tmp_path, monkeypatch, caplog):
    cause, send, failures = "a proxy limits the size of requests", routes.send, []

    async def refuse_ranges(calls, header, *args, **kwargs):
        if header.kind == pb.PUSH_KIND_RANGE and header.learner_id == "learner-0":
            failures.append(header.shard)
            if failures.count(header.shard) <= 8:
                raise DilocoError(Reason.OVERSIZED, cause)
        return await send(calls, header, *args, **kwargs)

    monkeypatch.setattr(routes, "RETRY_S", 0.01)
    async with running(tmp_path / "store", 2) as replica, training(replica) as fleet:
        monkeypatch.setattr(routes, "send", refuse_ranges)
        await fleet.rounds(1)
        assert len([x for x in caplog.messages if cause in x]) == 1
        failures.clear()
        await fleet.rounds(1)
        assert len([x for x in caplog.messages if cause in x]) == 2


async def test_a_seed_that_overtakes_the_layout_is_not_relayed(tmp_path, monkeypatch):
    describe, wait_for_run, overtaken = Session._describe, Session.wait_for_run, set()

    async def late(session, *run):
        await until(lambda: overtaken)
        await describe(session, *run)

    async def waiting(session):
        overtaken.add(session)
        await wait_for_run(session)

    monkeypatch.setattr(Session, "_describe", late)
    monkeypatch.setattr(Session, "wait_for_run", waiting)
    async with running(tmp_path, 2) as replica, training(replica) as fleet:
        await fleet.rounds(1)
        assert [x.num_relayed for x in replica.engine.shards.views] == [0, 0]


async def test_export_from_the_leader_equals_the_learners_model(tmp_path):
    async with running(tmp_path, 2) as replica, training(replica) as fleet:
        await fleet.rounds(2)
        fleet.learners[0].adopt_published()
        exported = Model()
        assert await asyncio.to_thread(load_published, exported, replica.address) == 2
    assert all(map(lambda a, b: a.equal(b), exported.weights, fleet.models[0].weights))


async def test_joiner_skips_versions_that_the_shards_have_left_behind(tmp_path, monkeypatch):
    """It must not start training on an incomplete model, nor start its download again."""
    fetch, gate, skipped = Routes.fetch, asyncio.Event(), []

    async def slow(routes, header, *rest):
        await gate.wait()
        if (ranges := await fetch(routes, header, *rest)) is None:
            skipped.append(header.fragment)
        return ranges

    monkeypatch.setattr(Routes, "fetch", slow)
    async with scripted(tmp_path, 2, settings_for(num_learners=3, grace=False)) as fleet:
        joiner = fleet.replica.learner(Model(), "late")
        joining = asyncio.ensure_future(joiner.__aenter__())
        await until(lambda: fleet.engine.totals.bytes_down["late"])
        await fleet.rounds(2)
        gate.set()
        await joining
        assert skipped == [1, 2]
        assert joiner.status.versions == dict(enumerate(fleet.engine.updates.versions()))
        await joiner.aclose()
