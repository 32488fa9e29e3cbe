"""The three-node layout loses a node at a time, and merges on without an operator."""

import time

import pytest

from diloco_fleet.report.lineage import leaderships, lost_rounds
from diloco_fleet.report.records import read_metrics
from tests.deploy.containers.compose_fleet import ComposeFleet, require_containers, run, wait_for
from tests.deploy.containers.conftest import SETTINGS

require_containers()

NODES = (
    ("synchronizer", "redis", "sentinel-0"),
    ("standby", "redis-1", "sentinel-1"),
    ("redis-2", "sentinel-2"),
)
MAX_PAUSE_S = 30.0


class ThreeNodes(ComposeFleet):
    def compose(self, *arguments: str, overlay: str = "three-nodes", check: bool = True) -> str:
        return super().compose(*arguments, overlay=overlay, check=check)

    def replication(self, service: str) -> str:
        return self.compose("exec", "-T", service, "redis-cli", "info", "replication", check=False)

    def wait_whole(self) -> str:
        """Waits for a primary with two replicas and a standby in sync; returns that primary."""
        servers = [node[-2] for node in NODES]

        def primary() -> str | None:
            return next((x for x in servers if self.replication(x).count("=online") == 2), None)

        found = wait_for(primary, "a primary with two replicas")
        wait_for(self.in_sync, "a standby in sync")
        self.rises()
        return found

    def make_leader(self, service: str) -> None:
        leader, term = wait_for(self.leader, "a leader")
        if leader != service:
            self.compose("restart", "--no-deps", leader)
            assert wait_for(lambda: self.leads_after(term), "a later term") == service
            self.wait_whole()

    def pause_after(self, *command: str) -> float:
        """Runs a command of the engine, and returns the seconds until rounds are merged again."""
        began = time.monotonic()
        run("docker", *command)
        self.rises(steps=3)
        return time.monotonic() - began


@pytest.fixture(scope="module")
def nodes() -> ThreeNodes:
    """A fleet of its own in the place of the one before."""
    fleet = ThreeNodes(**SETTINGS | {"DILOCO_NUM_LEARNERS": 2})
    fleet.compose("down", "--volumes", "--remove-orphans", "--timeout", "5")
    fleet.compose("up", "--detach", "--no-build", "--scale", "learner=1", "--scale", "evaluator=0")
    return fleet


def test_merging_resumes_after_the_node_of_leader_and_primary_is_killed(nodes: ThreeNodes) -> None:
    assert nodes.wait_whole() == "redis"
    nodes.make_leader("synchronizer")
    containers = [nodes.container(service) for service in NODES[0]]
    assert nodes.pause_after("kill", *containers) < MAX_PAUSE_S
    assert nodes.leader()[0] == "standby"
    run("docker", "start", *containers)
    assert nodes.wait_whole() != "redis", "the former primary returns as a replica"


def test_merging_resumes_after_the_node_of_the_standby_freezes(nodes: ThreeNodes) -> None:
    """The leader must remove the standby from the in-sync set with one replica left."""
    containers = [nodes.container(service) for service in NODES[0]]
    try:
        assert nodes.pause_after("pause", *containers) < MAX_PAUSE_S
    finally:
        run("docker", "unpause", *containers)
    nodes.wait_whole()


def test_the_new_primary_is_remembered_across_a_restart_and_no_round_is_lost(
    nodes: ThreeNodes, tmp_path
) -> None:
    primary = nodes.wait_whole()
    containers = [nodes.container(service) for node in NODES for service in node[-2:]]
    run("docker", "restart", *containers)
    assert nodes.wait_whole() == primary
    run(
        "docker", "cp", f"{nodes.container('standby')}:/var/lib/diloco/run/metrics/.", str(tmp_path)
    )
    metrics = read_metrics(tmp_path)
    assert len(leaderships(metrics)) > 1
    assert metrics.steps
    assert not lost_rounds(metrics.rounds, leaderships(metrics), metrics.steps)
