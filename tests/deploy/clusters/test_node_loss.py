"""The chart's three-node layout keeps merging when its most important node loses power."""

from __future__ import annotations

import time

from tests.deploy.k8s.cluster import wait_for
from tests.support.clusters.fleet import Fleet
from tests.support.clusters.host import require_sandbox

require_sandbox()

MAX_PAUSE_S = 30.0


def redis(fleet: Fleet, pod: str, *command: str) -> str:
    client = ("redis-cli", "--user", "admin")
    return fleet.kubectl.run("exec", pod, "--container=redis", "--", *client, *command)


def sentinel(fleet: Fleet, pod: str, command: str) -> str:
    return redis(fleet, pod, "-p", "26379", "sentinel", command, "diloco")


def is_primary(fleet: Fleet, pod: str) -> bool:
    """Whether both other servers replicate this one, and all Sentinels know it."""
    return redis(fleet, pod, "info", "replication").count("state=online") == 2 and all(
        sentinel(fleet, x, "get-master-addr-by-name").startswith(pod) for x in fleet.pods("redis")
    )


def move_primary(fleet: Fleet, pod: str) -> None:
    """Makes a server the primary, and leaves all priorities equal again."""
    if redis(fleet, pod, "role").startswith("master"):
        return
    redis(fleet, pod, "config", "set", "replica-priority", "1")
    wait_for(lambda: "priority\n1\n" in sentinel(fleet, pod, "replicas"), "Sentinel prefers it")
    wait_for(lambda: sentinel(fleet, pod, "failover").startswith("OK"), "Sentinel fails over")
    wait_for(lambda: is_primary(fleet, pod), f"{pod} is the primary")
    redis(fleet, pod, "config", "set", "replica-priority", "100")


def test_losing_the_leader_and_the_redis_primary_pauses_merging_briefly(start_cluster, report):
    fleet = Fleet(start_cluster("three", nodes=3))
    fleet.install(learners=3, redis={"sentinel": True})
    whole = {"redis": 3, "synchronizer": 2, "learner": 3}
    fleet.wait_ready(**whole)
    leader, _ = wait_for(fleet.kubectl.leader, "a leader")
    node = fleet.cluster.nodes[fleet.kubectl.node(leader)]
    [primary] = [x for x in fleet.pods("redis") if fleet.kubectl.node(x) == node.name]
    move_primary(fleet, primary)
    fleet.wait_merging(3, since=time.time())
    fleet.wait_ready(**whole)
    assert is_primary(fleet, primary)
    assert fleet.status(leader)["role"] == "leading"

    began = time.time()
    node.kill()
    fleet.wait_merging(2, since=time.time())
    pause_s = fleet.longest_pause_s(began)
    report(f"the loss of {leader}, {primary} and their node paused merging for {pause_s:.1f} s")
    assert pause_s <= MAX_PAUSE_S
    assert fleet.lost_rounds() == set()

    # The old primary returns with an old lease and in-sync set.
    node.start()
    fleet.wait_merging(3, since=time.time())
    fleet.wait_ready(**whole)
    assert fleet.status(leader)["role"] == "following"
    assert fleet.longest_pause_s(began) <= MAX_PAUSE_S
    assert fleet.lost_rounds() == set()
