"""Metrics of processes that lead and follow in turn, and of the rounds a failover would lose."""

from pathlib import Path

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.core.election import Standing
from synchronizer_server.http.metrics import Metrics
from tests.support.synchronizer.fake_learner import serving
from tests.support.synchronizer.node_kit import (
    LeaseStoreFixture,
    virtual_nodes,
    with_virtual_leases,
)
from tests.support.synchronizer.scrapes import Scrape, Values, scraped
from tests.support.synchronizer.unanswered_lease import RUN, UnansweredLease


@pytest.fixture
def lease_store(tmp_path: Path) -> LeaseStoreFixture:
    return virtual_nodes(tmp_path)


ALONE: frozenset[tuple[str, str]] = frozenset()


def shown(process) -> Values:
    return scraped(Metrics(process.node, "run"))


@with_virtual_leases
async def test_leader_and_standby_export_their_roles_across_a_failover(
    lease_store: LeaseStoreFixture,
) -> None:
    first, _ = lease_store.process("first", run=RUN)
    second, _ = lease_store.process("second", run=RUN)
    lease_store.names(first)
    lease_store.start(first)
    await until(lambda: first.leads)
    lease_store.start(second)
    await until(lambda: shown(second)["diloco_term", ALONE] == 5)
    leading, following = shown(first), shown(second)
    assert leading["diloco_leader", ALONE] == 1
    assert leading["diloco_term", ALONE] == 5
    assert leading["diloco_lease_held", ALONE] == 1
    assert leading["diloco_standbys_in_sync", ALONE] == 0
    assert following["diloco_leader", ALONE] == 0
    assert following["diloco_run_state", frozenset({("state", "following")})] == 1
    # The run has no record yet, and the in-sync set does not name this store.
    wait = frozenset({("subject", "leadership"), ("reason", Standing.UNKNOWN)})
    assert following["diloco_waits", wait] == 1
    assert ("diloco_rounds_total", ALONE) not in following
    first.stopping.set()
    await until(lambda: shown(first)["diloco_leader", ALONE] == 0)
    assert ("diloco_run_state", frozenset({("state", "starting")})) in shown(first)
    assert shown(first)["diloco_run_state", frozenset({("state", "starting")})] == 0


@with_virtual_leases
async def test_a_standby_also_exports_that_redis_does_not_answer(
    lease_store: LeaseStoreFixture,
) -> None:
    process, lease = lease_store.process("deaf", lease=UnansweredLease, run=RUN)
    lease_store.names()
    lease_store.start(process)
    await until(lambda: shown(process)["diloco_lease_keeper_up", ALONE] == 1)

    async def silent() -> object:
        return await lease.renew()  # type: ignore[call-arg]

    lease.deaf = "altogether"  # type: ignore[attr-defined]
    lease.read = silent  # type: ignore[assignment, method-assign]
    await until(lambda: shown(process)["diloco_lease_keeper_up", ALONE] == 0)
    assert shown(process)["diloco_leader", ALONE] == 0


@pytest.mark.asyncio
async def test_standbys_are_shown_with_what_they_lack() -> None:
    replication = pb.ReplicationStatus(
        mode="one",
        unsafe_rounds=3,
        lease_held=True,
        lease_seconds=2.5,
        replicas=[
            pb.ReplicaStatus(standby_id="x", connected=True, in_sync=True, acked_global_step=9),
            pb.ReplicaStatus(standby_id="y", connected=False, acked_global_step=7),
        ],
    )
    status = pb.GetStatusResponse(role="leading", global_step=10, replication=replication)
    async with serving() as fleet:
        scrape = Scrape(fleet, status)
    assert scrape("diloco_standbys") == 2
    assert scrape("diloco_standbys_in_sync") == 1
    assert scrape("diloco_standby_lag_rounds", standby="x") == 1
    assert scrape("diloco_standby_lag_rounds", standby="y") == 3
    assert scrape("diloco_standby_connected", standby="y") == 0
    assert scrape("diloco_unsafe_rounds") == 3
    assert scrape("diloco_lease_held") == 1
    assert scrape("diloco_lease_seconds") == 2.5


@pytest.mark.asyncio
async def test_leased_data_is_shown_as_the_status_has_it() -> None:
    data = pb.DataStatus(
        mode="leases", epoch=2, num_free=10, num_leased=5, num_merged=100, num_returned=3
    )
    status = pb.GetStatusResponse(role="leading", data=data)
    async with serving() as fleet:
        scrape = Scrape(fleet, status)
    assert scrape("diloco_data_epoch") == 2
    assert scrape("diloco_data_samples", state="free") == 10
    assert scrape("diloco_data_samples", state="leased") == 5
    assert scrape("diloco_data_merged_total") == 100
    assert scrape("diloco_data_returned_total") == 3
