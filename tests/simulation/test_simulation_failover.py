"""Directed failovers in the simulation, mostly of a process that wins a term it cannot begin."""

import pytest

from tests.simulation.harness.faults import WRITES, around
from tests.simulation.simulation_scenarios import FOREVER_S, SCENARIOS, directed_fleet
from tests.support.tiers import for_release

every_seed = pytest.mark.parametrize(
    "seed", [0, *(pytest.param(x, marks=pytest.mark.release) for x in (1, 2))]
)


def on_next_election(fleet, action):
    """Applies the action to the next synchronizer that wins a term, and returns that one."""
    winners = []

    def on_point(synchronizer, name):
        if name == "Lead" and not winners:
            winners.append(synchronizer)
            action(synchronizer)

    for synchronizer in fleet.synchronizers:
        synchronizer.on_point = lambda name, x=synchronizer: on_point(x, name)
    fleet.until(lambda: bool(winners))
    return winners[0]


def fill_disk(synchronizer):
    synchronizer.disk_full_until = FOREVER_S


def check_takes_over(fleet, synchronizer):
    fleet.until(lambda: synchronizer.engine is not None)
    fleet.publish_rounds()
    assert fleet.leader() is synchronizer


@every_seed
@pytest.mark.parametrize("scenario", [*SCENARIOS[::2], *for_release(*SCENARIOS[1::2])])
def test_the_fleet_converges_after_a_rare_sequence_of_faults(scenario, seed):
    scenario(seed)


@every_seed
def test_another_standby_leads_if_the_winner_dies_at_once(seed):
    """The winner never restarts, and leaves its claim in the lease store."""
    with directed_fleet(seed, 3) as fleet:
        leader, *standbys = fleet.until_healthy()
        leader.kill()
        standbys.remove(on_next_election(fleet, lambda winner: winner.kill()))
        assert fleet.lease_store.data.in_sync == {x.identity.store_id for x in fleet.synchronizers}
        check_takes_over(fleet, standbys[0])
        assert fleet.lease_store.data.in_sync == {standbys[0].identity.store_id}


@every_seed
def test_a_standby_leads_as_soon_as_the_lease_of_a_dead_leader_expires(seed):
    """The standby need not wait a whole time-out after the leader's last message."""
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        leader.kill()
        fleet.wait(0.05)  # a renewal may be in flight
        expiry = fleet.lease_store.data.lease.ends_at
        fleet.until(lambda: standby.engine is not None)
        assert expiry <= fleet.scheduler.now < expiry + fleet.settings.lease_timeout_s / 4
        check_takes_over(fleet, standby)


@every_seed
def test_the_former_leader_leads_again_if_its_only_standby_dies_at_once(seed):
    with directed_fleet(seed) as fleet:
        leader, _ = fleet.until_healthy()
        leader.kill()
        on_next_election(fleet, lambda winner: winner.kill())
        leader.start()
        check_takes_over(fleet, leader)


@every_seed
def test_a_winner_with_a_full_disk_releases_the_lease_to_another_standby(seed):
    with directed_fleet(seed, 3) as fleet:
        leader, *standbys = fleet.until_healthy()
        leader.kill()
        winner = on_next_election(fleet, fill_disk)
        standbys.remove(winner)
        fleet.until(lambda: fleet.counts["cannot_lead_DISK_FULL"] > 0)
        failed_at = fleet.scheduler.now
        fleet.until(lambda: standbys[0].engine is not None)
        waited_s = fleet.scheduler.now - failed_at
        assert waited_s < fleet.settings.lease_timeout_s, "the lease expired and was not released"
        assert fleet.counts["cannot_lead_DISK_FULL"] == 1, "the winner tried again too early"
        check_takes_over(fleet, standbys[0])
        winner.disk_full_until = 0.0
        fleet.until(lambda: winner.identity.store_id in fleet.lease_store.data.in_sync)


@every_seed
def test_the_last_standby_reports_its_full_disk_and_leads_once_there_is_room(seed):
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        fill_disk(standby)
        leader.kill()
        fleet.until(lambda: fleet.counts["cannot_lead_DISK_FULL"] > 1)
        fleet.until(lambda: "DISK_FULL" in standby.leadership.core.why_waiting)
        standby.disk_full_until = 0.0
        check_takes_over(fleet, standby)


@every_seed
def test_a_term_is_not_served_before_the_lease_store_confirms_the_in_sync_set(seed):
    """The store has begun the term, and the lease store is unreachable until the lease expires."""
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()

        def partition(name):
            if name == "begin_term:after":
                seconds = 2 * fleet.settings.lease_timeout_s
                fleet.network.cut(standby.name, fleet.lease_store.name, seconds)
                standby.on_point = None

        standby.on_point = partition
        leader.kill()
        num_served = fleet.counts["terms_served"]
        fleet.until(lambda: fleet.counts["cannot_lead_NOT_LEADING"] > 0)
        assert fleet.counts["terms_served"] == num_served
        assert standby.engine is None
        check_takes_over(fleet, standby)


@pytest.mark.each_value
@pytest.mark.parametrize("role", ["leader", "standby"])
@pytest.mark.parametrize("fault", ["kill", "full disk"])
@pytest.mark.parametrize("point", around(*WRITES))
def test_a_fault_at_any_write_loses_no_published_round(point, fault, role):
    with directed_fleet(1) as fleet:
        leader, standby = fleet.until_healthy()
        target = leader if role == "leader" else standby

        def inject(name):
            if name == point:
                target.on_point = None
                target.kill() if fault == "kill" else fill_disk(target)

        target.on_point = inject
        fleet.until(lambda: target.on_point is None)
        fleet.wait(2 * fleet.settings.lease_timeout_s)
        assert not fleet.converge()


def test_the_oracle_lets_a_term_begin_again_only_if_it_left_no_trace():
    with directed_fleet(0) as fleet:
        oracle = fleet.oracle
        oracle.on_term_begun("store-a", "a", 1, None)
        oracle.on_term_begun("store-b", "b", 1, None)
        oracle.on_term_served("store-b", "b", 1)
        with pytest.raises(AssertionError, match="b and a both lead term 1"):
            oracle.on_term_begun("store-a", "a", 1, None)


@pytest.mark.integration
@pytest.mark.parametrize("outage_s", [15.0, *for_release(150.0)])
def test_a_standby_reports_how_long_it_has_waited_without_a_leader(outage_s):
    """The count starts when the leader is lost, and survives attempts to lead that fail."""
    with directed_fleet(0, lease_timeout_s=1.0) as fleet:
        leader, standby = fleet.until_healthy()

        def waited_s():
            (wait,) = standby._node._copy.status().waits
            return wait.seconds

        fleet.wait(20.0)
        assert waited_s() > 20.0, "it has followed this leader for so long"
        leader.kill()
        fleet.lease_store.freeze(outage_s)
        fleet.wait(outage_s)
        assert waited_s() == pytest.approx(outage_s, abs=1.0)
        fill_disk(standby)
        fleet.wait(10.0)
        assert waited_s() == pytest.approx(outage_s + 10, abs=1.0)
        standby.disk_full_until = 0.0
        check_takes_over(fleet, standby)
        leader.start()
        fleet.until_healthy()
        standby.freeze(5.0)
        fleet.until(lambda: standby.engine is None)
        assert waited_s() < 1.0, "its own term does not count"
