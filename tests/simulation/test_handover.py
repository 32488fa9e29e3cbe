"""A stalled leader hands over to a standby that can work, and to no other."""

import asyncio
import contextlib

import pytest
from grpc.aio import AioRpcError

from decoupled_diloco.rpc.wire import run_request
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2_grpc import AdminServiceStub
from tests.simulation.harness.loop import Process
from tests.simulation.simulation_scenarios import FOREVER_S, directed_fleet
from tests.support.tiers import for_release

TIMEOUTS = ("lease_timeout_s", "heartbeat_interval_s", "heartbeat_timeout_s")


def default_fleet(seed=0, **settings):
    timeouts = {name: getattr(RunSettings(), name) for name in TIMEOUTS}
    return directed_fleet(seed, **{"num_learners": 2, "quorum": 1, **timeouts, **settings})


def cut_from_sites(fleet, leader):
    fleet.partition([leader], fleet.learners)


def fill_disk(_, leader):
    leader.disk_full_until = FOREVER_S


def hang_disk(_, leader):
    leader.disk_hangs_until = FOREVER_S


def term_of(fleet):
    return fleet.lease_store.data.term


@pytest.mark.parametrize("fault", [hang_disk, *for_release(cut_from_sites, fill_disk)])
def test_the_lead_passes_as_quickly_the_fourth_time_as_the_first(fault):
    with default_fleet() as fleet:
        for _ in range(4):
            leader, standby = fleet.until_healthy()
            term, began = term_of(fleet), fleet.scheduler.now
            fault(fleet, leader)
            fleet.until(lambda x=standby: x.engine is not None)
            fleet.publish_rounds(1)
            assert fleet.scheduler.now - began < 11.0
            assert term_of(fleet) == term + 1
            fleet.network.heal()
            leader.disk_full_until = 0.0
            leader.disk_hangs_until = 0.0
        assert not fleet.converge()


@pytest.mark.parametrize(("quorum", "num_lost"), [(1, 2), (2, 1)])
def test_the_outage_of_sites_changes_no_leader(quorum, num_lost):
    with default_fleet(quorum=quorum) as fleet:
        leader, _ = fleet.until_healthy()
        term = term_of(fleet)
        fleet.partition(fleet.synchronizers, fleet.learners[:num_lost])
        fleet.wait(40.0)
        assert leader.leadership.holds()
        fleet.network.heal()
        fleet.publish_rounds()
        assert term_of(fleet) == term


def test_a_leader_stays_if_its_standby_cannot_write_either():
    with default_fleet() as fleet:
        leader, standby = fleet.until_healthy()
        term = term_of(fleet)
        hang_disk(fleet, leader)
        fleet.wait(1.0)
        hang_disk(fleet, standby)
        fleet.wait(30.0)
        assert term_of(fleet) == term
        standby.disk_hangs_until = 0.0
        fleet.publish_rounds()
        assert fleet.leader() is standby


def test_a_caller_that_never_joins_does_not_make_leaders_take_turns():
    with default_fleet() as fleet:
        fleet.until_healthy()
        term = term_of(fleet)
        for learner in fleet.learners:
            learner.kill()

        async def keep_asking():
            while True:
                for address in fleet.environment.addresses:
                    admin = AdminServiceStub(fleet.environment.rpc.open_channel(address))
                    with contextlib.suppress(AioRpcError):
                        await admin.GetRun(run_request("confused"))
                await asyncio.sleep(2.0)

        confused = Process(fleet.scheduler, "confused")
        confused.start()
        confused.spawn(keep_asking())
        fleet.wait(100.0)
        assert term_of(fleet) == term + 1, "one attempt shows that the fault is not the leader's"
        confused.kill()


def test_a_leader_that_was_paused_blames_no_learner():
    with default_fleet(num_synchronizers=1) as fleet:
        [leader] = fleet.until_healthy()
        changes = []
        leader.on_point = changes.append
        leader.freeze(7.0)
        fleet.wait(7.0)
        fleet.publish_rounds()
        assert "PublishRound" in changes
        assert not {"LearnerChanged", "CloseStream"} & set(changes)
