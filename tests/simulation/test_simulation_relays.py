"""Simulated fleets with relays survive every fault of a relay, at every point of a sum."""

import pytest

from tests.simulation.harness.relay_faults import SUM_POINTS, RelayFault
from tests.simulation.harness.run import run_seed
from tests.simulation.relay_scenarios import RELAY_SCENARIOS, hit_at, relayed_fleet

RELEASE = pytest.mark.release


def count(outcomes, part):
    return sum(n for x in outcomes for name, n in x.counts.items() if part in name)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("seeds", "options"),
    [
        (range(1), {}),
        pytest.param(range(1, 30), {}, marks=RELEASE),
        pytest.param(range(12), {"has_shards": True}, marks=RELEASE),
        pytest.param(range(4), {"is_hub_lost": True}, marks=RELEASE),
    ],
)
def test_no_invariant_is_broken_by_drawn_faults(seeds, options):
    outcomes = [run_seed(seed, has_relays=True, **options) for seed in seeds]
    assert count(outcomes, "sums_of_") > len(seeds)
    assert count(outcomes, "promoted" if "is_hub_lost" in options else "relay_at_") > 0


@pytest.mark.parametrize(
    ("scenario", "seed"),
    [
        pytest.param(scenario, seed, marks=RELEASE if seed else ())
        for scenario in RELAY_SCENARIOS
        for seed in range(2)
    ],
)
def test_a_rare_sequence_of_faults_ends_as_it_should(scenario, seed):
    scenario(seed)


@RELEASE
@pytest.mark.parametrize("fault", RelayFault)
def test_no_learner_is_blamed_for_one_fault_at_any_point_of_a_sum(fault):
    """Short and long faults take turns: a long one outlasts the timeout of a relay."""
    num_shards = 2 * (fault in {RelayFault.KILL, RelayFault.CUT_FROM_SHARDS})
    with relayed_fleet(0, num_shards=num_shards) as fleet:
        (site,) = fleet.leader().engine.sites
        for number, point in enumerate(SUM_POINTS):
            seconds = (0.4, 2.5)[number % 2]
            hit_at(fleet, point, fault, seconds)
            fleet.wait(seconds)
            fleet.publish_rounds(1)
            site.sums_after = 0.0  # The pause after a failed sum would only cost time here.
        assert not fleet.converge()
