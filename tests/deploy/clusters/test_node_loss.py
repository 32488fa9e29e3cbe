"""A fleet of the chart outlives the loss and the drain of a node."""

import time
from datetime import datetime

import pytest

from tests.deploy.k8s.cluster import SYNCHRONIZERS, wait_for
from tests.support.clusters.fleet import Fleet
from tests.support.clusters.host import require_sandbox

require_sandbox()

MAX_PAUSE_S = 30.0
MAX_REPLACEMENT_S = 120.0
TLS = (
    "--tls",
    "--cacert",
    "/etc/redis-tls/ca.crt",
    "--cert",
    "/etc/redis-tls/tls.crt",
    "--key",
    "/etc/redis-tls/tls.key",
)


def redis(fleet: Fleet, pod: str, *command: str) -> str:
    client = ("redis-cli", *TLS, "--user", "admin")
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


def marked_unreachable_at(fleet: Fleet, node: str) -> float | None:
    """Returns the unix time at which the node's status became unknown."""
    conditions = fleet.kubectl.get("node", node)["status"]["conditions"]
    [ready] = (x for x in conditions if x["type"] == "Ready")
    since = datetime.fromisoformat(ready["lastTransitionTime"]).timestamp()
    return since if ready["status"] == "Unknown" else None


@pytest.mark.parametrize("is_stuck", [True, False], ids=["local volume", "network volume"])
def test_the_learner_of_a_dead_node_trains_again_within_two_minutes(
    start_cluster, report, is_stuck
):
    fleet = Fleet(start_cluster("three", nodes=3))
    first, second, last = fleet.cluster.nodes
    claim = "checkpoints-learner-0"
    fleet.cluster.pinned |= {"state-synchronizer-0": first, "state-synchronizer-1": second}
    fleet.cluster.pinned |= {"data-redis-0": first, "checkpoints-learner-1": second}
    fleet.cluster.pinned |= {claim: last} if is_stuck else {}
    term = {"key": "kubernetes.io/hostname", "operator": "In", "values": [last]}
    preferred = [{"weight": 100, "preference": {"matchExpressions": [term]}}]
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
    # The caretaker dies with the learner, which is the slowest case.
    on_last = {"podSpec": {"affinity": affinity}}
    fleet.install(learner=on_last, caretaker=on_last)
    fleet.wait_ready(redis=1, synchronizer=2, learner=2)
    [old] = (x for x in fleet.pods("learner") if x.startswith("learner-0-"))
    assert {fleet.kubectl.node(x) for x in (old, *fleet.pods("caretaker"))} == {last}
    volume = fleet.kubectl.get("pvc", claim)["spec"]["volumeName"]

    fleet.cluster.nodes[last].kill()
    marked_at = wait_for(lambda: marked_unreachable_at(fleet, last), "the node is unreachable")
    fleet.wait_merging(2, since=marked_at)
    steps = fleet.metrics().steps["local-0"]
    delay_s = min(x.time for x in steps if x.time > marked_at) - marked_at
    report(f"the replacement trained {delay_s:.0f} s after its node was marked unreachable")
    assert delay_s <= MAX_REPLACEMENT_S
    assert (fleet.kubectl.get("pvc", claim)["spec"]["volumeName"] != volume) is is_stuck

    # Helm still owns the claim, and the node's return disturbs no learner.
    fleet.upgrade()
    fleet.cluster.nodes[last].start()
    fleet.wait_merging(2, since=time.time())
    fleet.wait_ready(learner=2)
    assert fleet.lost_rounds() == set()


def test_a_drain_leaves_the_synchronizers_on_different_nodes_again(start_cluster):
    fleet = Fleet(start_cluster("two", nodes=2))
    fleet.install()
    fleet.wait_ready(redis=1, synchronizer=2, learner=2)

    def health() -> tuple[str, str]:
        found = wait_for(fleet.kubectl.leader, "a leader")[1]["health"]
        return found["state"], found["reason"]

    def are_labeled() -> bool:
        pods = fleet.pods("synchronizer").values()
        return all("decoupled-diloco/apart" in x["metadata"]["labels"] for x in pods)

    wait_for(are_labeled, "the caretaker has seen the synchronizers apart")
    # If Redis moved too, the run might need both synchronizers to go on, even on one node.
    [node] = {*fleet.cluster.nodes} - {fleet.kubectl.node("redis-0")}
    fleet.kubectl.run("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", timeout_s=300)
    fleet.wait_merging(2, since=time.time())
    wait_for(lambda: health() == ("degraded", "no_standby"), "the status misses the standby")

    fleet.kubectl.run("uncordon", node)
    fleet.wait_ready(synchronizer=2)
    assert {*map(fleet.kubectl.node, SYNCHRONIZERS)} == {*fleet.cluster.nodes}
    wait_for(lambda: health() == ("healthy", ""), "the run is healthy")
    assert fleet.lost_rounds() == set()
