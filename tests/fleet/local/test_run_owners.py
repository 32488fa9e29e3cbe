"""``diloco run --owners``: its processes, the exit of an owner, and address mistakes."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from decoupled_diloco.errors import DilocoError, UsageError
from diloco_fleet.admin.status import StatusClient
from diloco_fleet.local.plan import make_plan
from diloco_fleet.local.settings import FleetSettings
from diloco_fleet.run_files import RunFiles
from synchronizer_server.cli import cli
from synchronizer_server.leader.owners import MAX_OWNERS
from synchronizer_server.settings import ServerSettings
from tests.fleet.local.test_plan import parsed, settled
from tests.fleet.local.test_plan_standby import servers, with_program
from tests.fleet.local.test_supervisor import FINISHES, SERVES, Fleet, once


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    fleet = Fleet(tmp_path)
    yield fleet
    for journal in fleet.journals:
        journal.close()


@pytest.mark.parametrize("standby", [False, True])
def test_owners_get_all_synchronizer_addresses_and_the_key(tmp_path: Path, standby: bool) -> None:
    files = RunFiles(tmp_path)
    plan = make_plan(settled(owners=2, standby=standby), files, with_program(tmp_path))
    assert [(x.name, x.finishes) for x in plan.owners] == [("owner-0", False), ("owner-1", False)]
    owners = [parsed(cli, x, "synchronizer_server.cli", ServerSettings) for x in plan.owners]
    assert {x.peer_addresses for x in owners} == {plan.addresses}
    assert {x.key_file for x in (*owners, *servers(plan))} == {files.key}


def test_owner_count_defaults_to_zero_and_is_bounded() -> None:
    assert FleetSettings().owners == 0
    with pytest.raises(UsageError, match=f"between 0 and {MAX_OWNERS}"):
        FleetSettings(owners=MAX_OWNERS + 1)


def test_an_owner_that_is_given_up_does_not_fail_the_run(fleet: Fleet) -> None:
    learner = "until grep -q failed fleet.json; do sleep 0.02; done; " + FINISHES
    assert fleet.run(fleet.supervisor([learner], owner="exit 64")).name == "complete"


def test_an_owner_outlives_the_leader_whose_sums_it_holds(fleet: Fleet) -> None:
    order = ["learner-0", "evaluator", "synchronizer", "owner-0"]
    supervisor = fleet.supervisor([SERVES], evaluator=SERVES, owner=SERVES)
    assert fleet.run(supervisor, once(lambda: fleet.up(*order))).name == "drained"
    assert fleet.order() == order


def test_an_owner_without_an_address_does_not_take_the_port_of_its_leader() -> None:
    with pytest.raises(UsageError, match="an --address of its own"):
        cli.main(["own", "--peers", ServerSettings().address], standalone_mode=False)


def test_port_without_the_admin_service_gives_advice_to_use_the_leader() -> None:
    server = grpc.server(ThreadPoolExecutor(1))
    client = StatusClient(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    server.start()
    try:
        with closing(client), pytest.raises(DilocoError, match="give the leader's address"):
            client.status()
    finally:
        server.stop(None).wait()
