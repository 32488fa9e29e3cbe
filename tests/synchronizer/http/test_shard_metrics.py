"""The metrics and the status show each shard, whatever the synchronizer's role."""

import pytest
from rich.console import Console

from benchmarks.harness.polling import until
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1.shard_pb2 import ShardInfo
from diloco_fleet.admin.status import Seen
from diloco_fleet.view.live import Scene, render, shard_lines
from synchronizer_server.http.metrics import Metrics
from tests.support.messages import lines_mention, mentions
from tests.support.synchronizer.fake_node import FakeNode
from tests.support.synchronizer.scrapes import Scrape, scraped
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, running, training

STANDBY = pb.GetStatusResponse(
    role="following",
    shards=[
        pb.ShardStatus(address="c:1", connected=True, info=ShardInfo(bytes_copied=7000)),
        pb.ShardStatus(address="d:1", connected=True, reason="STORE_LOST", message="it is empty"),
    ],
)


def ups(replica):
    scrape = Scrape(replica)
    return [
        scrape("diloco_shard_up", shard=str(number), address=address)
        for number, address in enumerate(replica.addresses)
    ]


@pytest.mark.asyncio
async def test_leader_exports_the_work_and_the_machine_of_each_shard(tmp_path):
    async with running(tmp_path, 2) as replica, training(replica) as fleet:
        await fleet.rounds(NUM_FRAGMENTS)
        scrape = Scrape(replica)
        assert scrape("diloco_shards") == 2
        held = [scrape("diloco_shard_parameters", shard=x) for x in "01"]
        assert sum(held) == replica.engine.layout.num_parameters
        for x in "01":
            assert scrape("diloco_shard_rounds_total", shard=x) == NUM_FRAGMENTS
            limit = scrape("diloco_shard_memory_limit_bytes", shard=x)
            assert 0 < scrape("diloco_shard_memory_bytes", shard=x) < limit
            assert scrape("diloco_shard_disk_free_bytes", shard=x) > 0
        await replica.stop_shard(1)
        await until(lambda: ups(replica) == [1, 0])
        assert Scrape(replica).labels("diloco_shard_memory_bytes", "shard") == {"0"}


@pytest.mark.asyncio
async def test_a_shard_is_up_once_it_is_back_even_before_the_seed(tmp_path):
    async with running(tmp_path, 2) as replica:
        for number in (0, 1):
            await replica.stop_shard(number)
        await until(lambda: ups(replica) == [0, 0])
        replica.start_shard(0)
        await until(lambda: ups(replica) == [1, 0])
        replica.start_shard(1)
        await until(lambda: ups(replica) == [1, 1])


def test_standby_exports_its_shards_without_unknown_values():
    values = scraped(Metrics(FakeNode(status=lambda: STANDBY), "run"))

    def value(name, **labels):
        return values.get((name, frozenset(labels.items())))

    assert value("diloco_shard_up", shard="0", address="c:1") == 1
    assert value("diloco_shard_up", shard="1", address="d:1") == 0
    assert value("diloco_shard_transfer_bytes_total", shard="0", leg="copy") == 7000
    assert value("diloco_shard_disk_free_bytes", shard="0") is None
    assert value("diloco_shard_memory_limit_bytes", shard="0") is None


def test_slow_and_stalled_processes_are_named_in_the_metrics():
    shards = [
        pb.ShardStatus(address="c:1", slowdown=0.5),
        pb.ShardStatus(address="d:1", stalled_seconds=9.0),
    ]
    replicas = [
        pb.ReplicaStatus(standby_id="b", slowdown=0.75),
        pb.ReplicaStatus(standby_id="c", dropped=True),
    ]
    status = pb.GetStatusResponse(role="leading", shards=shards, replication={"replicas": replicas})
    values = scraped(Metrics(FakeNode(status=lambda: status), "run"))
    endings = ("_slowdown", "_stalled_seconds", "_standby_dropped")
    assert {key: x for key, x in values.items() if x and key[0].endswith(endings)} == {
        ("diloco_shard_slowdown", frozenset({("shard", "0"), ("address", "c:1")})): 0.5,
        ("diloco_shard_stalled_seconds", frozenset({("shard", "1"), ("address", "d:1")})): 9.0,
        ("diloco_standby_slowdown", frozenset({("standby", "b")})): 0.75,
        ("diloco_standby_dropped", frozenset({("standby", "c")})): 1,
    }


def test_status_command_says_which_shard_is_slow_or_stalled():
    shards = [
        pb.ShardStatus(address="c:1", connected=True, slowdown=0.5),
        pb.ShardStatus(address="d:1", connected=True, stalled_seconds=9.0),
    ]
    assert lines_mention(
        shard_lines(shards), ("c:1", "SHARD_SLOW", "50%"), ("d:1", "SHARD_STALLED", "9 s")
    )


def test_status_command_lists_the_shards_of_leader_and_standby_once():
    info = ShardInfo(memory_bytes=3 * 10**9, memory_limit_bytes=5 * 10**9, disk_free_bytes=0)
    leader = pb.GetStatusResponse(
        role="leading", shards=[pb.ShardStatus(address="a:1", connected=True, info=info)]
    )
    seen = [Seen(address="one:1", status=leader), Seen(address="two:1", status=STANDBY)]
    console = Console(width=200)
    with console.capture() as printed:
        console.print(render(Scene(run_id="r", address="", status=leader, synchronizers=seen)))
    own, *others = (x.rstrip() for x in printed.get().splitlines() if "shard" in x)
    assert mentions(own, "memory", "3.0 GB", "5.0 GB", "0 B", "disk")
    assert lines_mention(
        others,
        ("two:1", "shard 0", "c:1", "0 parameters", "7.0 kB"),
        ("two:1", "shard 1", "d:1", "STORE_LOST: it is empty"),
    )
