"""``diloco run --shards``: its processes, their exits and the live view."""

import dataclasses
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from decoupled_diloco.errors import DilocoError, UsageError
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.status import StatusClient
from diloco_fleet.local.plan import make_plan
from diloco_fleet.local.settings import FleetSettings, resolve, stored_fleet
from diloco_fleet.run_files import RunFiles
from diloco_fleet.view.live import shard_lines
from synchronizer_server.cli import cli
from synchronizer_server.settings import ServerSettings
from tests.support.fleet.plans import parsed, servers, settled, with_program
from tests.support.fleet.shell_fleet import FINISHES, SERVES, ShellFleet, once
from tests.support.messages import lines_mention


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[ShellFleet]:
    fleet = ShellFleet(tmp_path)
    yield fleet
    for journal in fleet.journals:
        journal.close()


@pytest.mark.parametrize(("recipe", "threads"), [("fast", 3), ("classic", 1)])
def test_the_hub_leaves_the_learners_their_cores(tmp_path, monkeypatch, recipe, threads):
    monkeypatch.setattr("decoupled_diloco.machine.cores", lambda: 20.0)
    resolved = settled(shards=2)
    run = dataclasses.replace(
        resolved.run.value, recipe=recipe, outer_optimizer="isoloco-wide", num_learners=2
    )
    resolved = dataclasses.replace(resolved, run=dataclasses.replace(resolved.run, value=run))
    plan = make_plan(resolved, RunFiles(tmp_path), with_program(tmp_path))
    assert [x.threads for x in servers(plan)] == [threads]


@pytest.mark.parametrize("standby", [False, True])
def test_each_synchronizer_gets_shards_of_its_own(tmp_path, standby):
    files = RunFiles(tmp_path)
    plan = make_plan(
        settled(shards=2, standby=standby, merge_threads=3), files, with_program(tmp_path)
    )
    names = [["shard-0", "shard-1"], ["shard-0-replica-1", "shard-1-replica-1"]][: 1 + standby]
    assert [[x.name for x in group] for group in plan.shards.values()] == names
    addresses = list(plan.addresses)
    for spec, server in zip(plan.synchronizers, servers(plan), strict=True):
        specs = plan.shards[spec.name]
        shards = [parsed(cli, x, "synchronizer_server.cli", ServerSettings) for x in specs]
        assert {x.threads for x in (server, *shards)} == {3}
        assert not any(x.finishes for x in specs)
        assert server.shard_addresses == ",".join(x.address for x in shards)
        assert [x.store for x in shards] == [server.store / "shards" / n for n in "01"]
        addresses += [server.http_address, *(x.address for x in shards)]
    assert len(set(addresses)) == len(addresses)


def test_one_shard_is_the_default_and_needs_no_process(tmp_path):
    plan = make_plan(settled(), RunFiles(tmp_path), {})
    assert plan.shards == {"synchronizer": ()}
    assert not servers(plan)[0].shard_addresses


@pytest.mark.parametrize("shards", [0, MAX_SHARDS + 1])
def test_shard_count_is_bounded(shards):
    with pytest.raises(UsageError, match=f"between 1 and {MAX_SHARDS}"):
        FleetSettings(shards=shards)


@pytest.mark.parametrize(
    ("flags", "stored", "shards"),
    [
        ({}, "owners = 0", 1),
        ({}, "owners = 32", 33),
        ({}, "owners = 0\nshards = 2", 2),
        ({"shards": 1}, "owners = 2", 1),
    ],
)
def test_the_owners_in_a_run_folder_of_0_1_0_become_shards(tmp_path, flags, stored, shards):
    file = tmp_path / "config.toml"
    file.write_text(f"[fleet]\n{stored}\n")
    resolved = resolve(flags, {}, None, default_run_id="run", stored=file)
    assert resolved.fleet.value.shards == shards
    assert flags or stored_fleet(file).shards == shards
    assert "\nowners" not in resolved.to_toml()


def test_a_shard_that_is_given_up_fails_the_run_with_its_error(fleet):
    shard = "echo 'error: STORE_LOCKED: in use'; exit 64"
    outcome = fleet.run(
        fleet.supervisor([SERVES], evaluator=SERVES, shards={"synchronizer": shard})
    )
    assert (outcome.name, outcome.error.message) == ("failed", "shard-0: in use")


def test_a_run_survives_a_shard_that_is_given_up_if_the_other_replica_is_whole(fleet):
    learner = "until grep -q failed fleet.json; do sleep 0.02; done; sleep 0.2; " + FINISHES
    supervisor = fleet.supervisor(
        [learner],
        synchronizers={"synchronizer-0": SERVES, "synchronizer-1": SERVES},
        shards={"synchronizer-0": "exit 64", "synchronizer-1": SERVES},
    )
    assert fleet.run(supervisor).name == "complete"


def test_shards_outlive_their_leader(fleet):
    order = ["learner-0", "evaluator", "synchronizer", "shard-0"]
    supervisor = fleet.supervisor([SERVES], evaluator=SERVES, shards={"synchronizer": SERVES})
    assert fleet.run(supervisor, once(lambda: fleet.up(*order))).name == "drained"
    assert fleet.order() == order


def test_live_view_lists_few_shards_and_only_the_failing_of_many():
    well = admin_pb2.ShardStatus(address="a:1", connected=True, num_parameters=5000, num_rounds=3)
    full = admin_pb2.ShardStatus(address="b:1", reason="DISK_FULL", message="free some space")
    assert lines_mention(
        shard_lines([well, full, admin_pb2.ShardStatus(address="c:1")]),
        (0, "a:1", "5,000 parameters", "3 rounds", "0 pushes"),
        (1, "b:1", "DISK_FULL", full.message),
        (2, "c:1", "not connected"),
    )
    assert lines_mention(
        shard_lines([*[well] * 20, full]), (20, 21), (20, "b:1", "DISK_FULL", full.message)
    )


def test_port_without_the_admin_service_gives_advice_to_use_the_leader() -> None:
    server = grpc.server(ThreadPoolExecutor(1))
    client = StatusClient(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    server.start()
    try:
        with closing(client), pytest.raises(DilocoError, match="give the leader's address"):
            client.status()
    finally:
        server.stop(None).wait()
