"""A fleet in the middle of an upgrade: some processes speak only the version before.

One learner and one of the two synchronizers; the other synchronizer follows it, leads it, and
takes over from it. This is the one real fleet of `make test`, so it has no `integration` marker.
"""

from collections.abc import Iterator

import pytest

from decoupled_diloco.protocol import PROTOCOL_VERSION, ours
from diloco_fleet.report.lineage import leaderships, lost_rounds
from tests.support.fleet.harness import Fleet, micro

OLDER = {"learner-0", "synchronizer-1"}


@pytest.fixture
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    fleet = Fleet(
        tmp_path_factory.mktemp("versions"),
        *("--learners", "2", "--global-steps", "0", "--pace", "0.1"),
        *("--replication", "one", "--evaluate-every", "100000"),
        settings=micro() + "max_restarts = 1000000\nrestart_wait_s = 0.5\n",
        standby=True,
        older=("learner-0", "store-1"),
    )
    try:
        yield fleet
    finally:
        fleet.close()


def spoken(fleet: Fleet) -> dict[str, int]:
    """Versions that the leader speaks with its learners and its standby."""
    status = fleet.status()
    if not status.get("replication"):
        return {}  # no leader at this moment
    found = {x["learner_id"]: x["protocol_version"] for x in status["learners"]}
    replicas = status["replication"]["replicas"]
    standbys = [x["protocol_version"] for x in replicas if x["connected"]]
    return found | ({"standby": standbys[0]} if standbys else {})


def expected(leader: str) -> dict[str, int]:
    """The expected protocol versions under a leader: the older one of each pair."""
    with_learners = {
        name: ours().oldest if {name, leader} & OLDER else PROTOCOL_VERSION
        for name in ("learner-0", "learner-1")
    }
    return {**with_learners, "standby": ours().oldest}


def at_work(fleet: Fleet, leader: str) -> None:
    """Checks that every learner contributes under a leader and a standby is in sync."""
    fleet.wait_until(lambda: fleet.leader() == leader, f"{leader} to lead")
    fleet.wait_until(fleet.in_sync, "a standby in sync")
    rounds = fleet.wait_for_rounds(2)
    while not {"learner-0", "learner-1"} <= {x for line in rounds for x in line["contributors"]}:
        rounds += fleet.wait_for_rounds(1)
    fleet.wait_until(lambda: spoken(fleet) == expected(leader), f"versions {expected(leader)}")


def test_a_fleet_of_two_versions_trains_and_is_led_by_either(fleet: Fleet) -> None:
    """The younger synchronizer takes over from the older one, and the other way round."""
    fleet.wait_for_rounds(1)
    leader = fleet.wait_until(fleet.leader, "a leader")
    assert isinstance(leader, str)
    for _ in range(2):
        at_work(fleet, leader)
        fleet.kill(leader)
        (leader,) = {*fleet.synchronizers} - {leader}
    at_work(fleet, leader)
    fleet.kill_everything()
    metrics = fleet.metrics()
    assert not lost_rounds(metrics.rounds, leaderships(metrics), metrics.steps)
