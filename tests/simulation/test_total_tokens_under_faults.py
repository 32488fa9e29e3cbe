"""Unequal learners train total_tokens to within 1 %, whatever befalls them."""

import pytest

from tests.simulation.harness.convergence import run_until
from tests.support.marked_fleet import Site, marked_fleet

TOTAL = 150_000


def slow_link(fleet):
    fleet.learners[1].site.push_s = 2.4


def site_lost(fleet):
    fleet.learners[1].kill()


def crash(fleet):
    fleet.restart(fleet.learners[0], 20)


def failover(fleet):
    fleet.restart(fleet.leader(), 20)


def outage(fleet):
    for synchronizer in fleet.synchronizers:
        fleet.restart(synchronizer, 100)


@pytest.mark.release
@pytest.mark.parametrize("fault", [slow_link, site_lost, crash, failover, outage])
def test_the_learners_train_the_tokens(fault):
    sites = Site(batch=6), Site(step_s=1.5, batch=2)
    with marked_fleet(*sites, total_tokens=TOTAL, sync_interval=24) as fleet:
        fleet.run_to(4)
        fault(fleet)
        assert run_until(fleet, 2000, lambda: fleet.learners[0].learner.progress == 1)
        assert sum(x.num_tokens for x in fleet.steps) == pytest.approx(TOTAL, rel=0.01)
        assert all(x.learner.finished for x in fleet.learners if x.is_running)
