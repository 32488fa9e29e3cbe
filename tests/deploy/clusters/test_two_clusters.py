"""A hub and a datacenter, joined by mutual TLS, exchange payloads and outlive faults."""

import json
import os
import subprocess
import time
from itertools import pairwise
from pathlib import Path

from tests.deploy.k8s.cluster import COMPONENT, PATIENCE_S, SYNCHRONIZERS, Object, wait_for
from tests.support.clusters.fleet import DILOCO, NAMESPACE, VALUES, Fleet, give_certificates
from tests.support.clusters.host import ROOT, require_sandbox, run
from tests.support.clusters.proxy import http_proxy

require_sandbox()

SCENARIOS = os.environ.get(
    "K8S_SCENARIOS", "learner-kill leader-kill shard-kill datacenter-partition"
)
"""Arguments of `diloco chaos run`."""
MAX_STEP_S = 5.0
FREEZE = {"name": "freeze", "point": "mid_push", "action": "stop", "after": "/tmp/armed"}
"""Holds a relay in the middle of a push once that file exists. Its next pod lacks the file."""


def install(hub: Fleet, datacenter: Fleet, num_learners: int, **values: object) -> None:
    """Installs a hub with two shards and the learners of dc-a, with one's own certificates."""
    values |= {"tls": {"mode": "secrets"}, "synchronizer": {"shards": 2}}
    values |= {"datacenters": {"dc-a": num_learners}}
    hub.install(role="hub", **values)
    addresses = [hub.balancer(service)["hostname"] for service in SYNCHRONIZERS]
    datacenter.install(role="datacenter", datacenter="dc-a", hub={"addresses": addresses}, **values)
    hub.wait_ready(redis=1, synchronizer=2, shard=4)
    datacenter.wait_ready(learner=num_learners)


def up(hub: Fleet, datacenter: Fleet, folder: Path, /, **values: object) -> None:
    """Does the same for two learners with `diloco up`, and so with the chart's certificates."""
    project = {
        "chart": str(ROOT / "k8s/chart"),
        "values": ["base.json", "own.json"],
        "hub": {"context": "hub"},
        "datacenters": {"dc-a": {"context": "dc-a"}},
    }
    own = values | {"synchronizer": {"shards": 2}}
    for name, content in (("clusters.yaml", project), ("base.json", VALUES), ("own.json", own)):
        (folder / name).write_text(json.dumps(content))
    run(*DILOCO, "up", f"--timeout={PATIENCE_S}", cwd=folder)
    hub.wait_ready(redis=1, synchronizer=2, shard=4)
    datacenter.wait_ready(learner=2)


def reserve_address(fleet: Fleet, name: str, selector: Object) -> dict[str, str]:
    """Returns a balancer that is known before the install, as a name in one's own DNS would be."""
    fleet.kubectl.attempt("create", "namespace", NAMESPACE)
    spec = {
        "type": "LoadBalancer",
        "publishNotReadyAddresses": True,
        "selector": selector,
        "ports": [{"port": 50051}],
    }
    service = {"metadata": {"name": name}, "spec": spec}
    fleet.cluster.plane.request("POST", f"/api/v1/namespaces/{NAMESPACE}/services", service)
    return fleet.balancer(name)


def test_chaos_scenarios_pass_across_clusters(start_cluster, tmp_path, report):
    hub, datacenter = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    give_certificates(hub, datacenter, tmp_path, "--learners=dc-a=3")
    install(hub, datacenter, 3)

    me = "certs/operator/operator"
    command = (
        *DILOCO, "chaos", "run", *SCENARIOS.split(), "--injector=kubernetes",
        "--context=hub", "--context=dc-a",
        f"--tls-cert={me}/tls.crt", f"--tls-key={me}/tls.key", f"--tls-ca={me}/ca.crt",
    )  # fmt: skip
    with (tmp_path / "chaos.log").open("w") as log:
        done = subprocess.run(command, cwd=tmp_path, stdout=log, stderr=log, check=False)
    report((tmp_path / "chaos.log").read_text())
    assert done.returncode == 0


def test_a_datacenter_joins_with_a_code_and_no_copied_file(start_cluster):
    hub, datacenter = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    values = {"datacenters": {"dc-a": 2}}
    hub.install(role="hub", **values)
    hub.wait_ready(synchronizer=2)
    addresses = [hub.balancer(service)["hostname"] for service in SYNCHRONIZERS]
    there = {"role": "datacenter", "datacenter": "dc-a", **values}
    code = hub.diloco("invite", "--days=inf").strip()
    datacenter.install(**there, hub={"addresses": addresses, "code": code})
    wait_for_rounds(10, hub, datacenter)

    # The Secret outlives values without the code, and a new pod joins through the new leader.
    again = json.dumps(VALUES | there | {"hub": {"addresses": addresses}})
    datacenter.helm("upgrade", "run", "k8s/chart", "--values=-", given=again)
    hub.kill(wait_for(hub.kubectl.leader, "a leader")[0])
    old = datacenter.ready("learner")
    for pod in old:
        datacenter.kill(pod)
    wait_for(lambda: len(datacenter.ready("learner") - old) == 2, "two new learners have stepped")
    wait_for_rounds(10, hub, datacenter)
    assert hub.lost_rounds(datacenter) == set()


def test_a_datacenter_joins_through_an_http_proxy(start_cluster, tmp_path):
    hub, datacenter = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    addresses = [
        reserve_address(hub, f"reserved-{x}", {"statefulset.kubernetes.io/pod-name": x})["ip"]
        for x in SYNCHRONIZERS
    ]
    # With other networks than the hub's, the policies leave no way around the proxy.
    reach = {"addresses": addresses, "networks": ["192.0.2.0/24"]}
    requests: list[str] = []
    with http_proxy(requests) as proxy:
        env = [*VALUES["learner"]["env"], {"name": "https_proxy", "value": f"http://{proxy}"}]
        up(hub, datacenter, tmp_path, hub=reach, learner={"env": env})
        hub.kill(settled_leader(hub, 1))
        wait_for_rounds(10, hub, datacenter)
        assert hub.lost_rounds(datacenter) == set()
    # The learners also try the names that the leader gives them, which the proxy cannot resolve.
    assert {x.split()[1] for x in requests} == {f"{x}:50051" for x in addresses}


def leader_status(hub: Fleet) -> Object:
    return wait_for(hub.kubectl.leader, "a leader")[1]


def wait_for_sums(hub: Fleet) -> int:
    """Waits for ten more sums of the only site, and returns how many have arrived in all."""

    def count() -> int:
        return sum(int(x["num_sums"]) for x in leader_status(hub).get("sites", []))

    before = count()
    wait_for(lambda: count() >= before + 10, "ten more sums")
    return count()


def learner_history(hub: Fleet, datacenter: Fleet) -> tuple[set[str], Object]:
    """Returns facts that change whenever a learner restarts or joins again."""
    pods = datacenter.pods("learner").values()
    containers = {x["status"]["containerStatuses"][0]["containerID"] for x in pods}
    return containers, {x["learner_id"]: x["incarnation"] for x in leader_status(hub)["learners"]}


def test_killing_a_relays_pod_in_mid_round_loses_nothing(start_cluster, tmp_path, report):
    hub, datacenter = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    give_certificates(hub, datacenter, tmp_path, "--learners=dc-a=2", "--relays=dc-a=1")
    faults = {"name": "DILOCO_FAULTS", "value": json.dumps({"log": "/tmp/log", "faults": [FREEZE]})}
    relay = {"enabled": True, "env": [faults], "resources": VALUES["learner"]["resources"]}
    # The leader waits this long for a frozen relay, so the round is still open when the pod dies.
    patience = {"push_floor_s": 60, "heartbeat_timeout_s": 30, "lease_timeout_s": 10}
    install(hub, datacenter, 2, relay=relay, run={"quorum": 2, **patience})
    datacenter.wait_ready(relay=1)
    num_before, began = wait_for_sums(hub), time.time()
    learners = learner_history(hub, datacenter)
    [(name, old_pod)] = datacenter.pods("relay").items()

    script = "touch /tmp/armed; until [ -s /tmp/log ]; do sleep 0.1; done"
    datacenter.kubectl.run("exec", name, "--", "sh", "-c", script)
    held = {int(x["global_step"]) for x in leader_status(hub)["rounds"] if x["pending"]}
    killed_at = time.time()
    datacenter.kubectl.run("delete", "pod", name, "--grace-period=1")
    datacenter.wait_ready(relay=1)
    assert datacenter.pods("relay")[name]["metadata"]["uid"] != old_pod["metadata"]["uid"]
    num_after = wait_for_sums(hub)

    assert hub.lost_rounds(datacenter) == set()
    metrics = hub.metrics(datacenter)
    rounds = [x for x in metrics.rounds if x.time > began]
    interrupted = [x for x in rounds if x.global_step in held and x.time > killed_at]
    assert interrupted
    assert all(y.global_step == x.global_step + 1 for x, y in pairwise(rounds))
    assert {tuple(sorted(x.contributors)) for x in rounds} == {("dc-a-0", "dc-a-1")}
    assert learner_history(hub, datacenter) == learners
    times = [[x.time for x in steps if x.time > began] for steps in metrics.steps.values()]
    assert [x[-1] > interrupted[-1].time for x in times] == [True, True]
    step_s = max(after - before for x in times for before, after in pairwise(x))
    unmerged = leader_status(hub)["totals"]["pushes_by_reason"]
    report(
        f"the relay's pod died in round {interrupted[0].global_step}, which was merged "
        f"{interrupted[0].time - killed_at:.1f} s after the deletion; the longest inner step took "
        f"{step_s:.2f} s; {num_before} sums had arrived before, and {num_after} at the end; "
        f"pushes that were not merged: {unmerged}"
    )
    assert step_s <= MAX_STEP_S


WIDE_MODEL = """
import torch
from learner_client import Learner

model = torch.nn.ParameterList(torch.zeros(2**20) for _ in range(3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Learner(model, optimizer, tokens_per_step=1) as learner:
    while not learner.finished:
        for weight in model:
            weight.grad = weight.detach() - torch.randn(2**10).repeat(2**10)
        optimizer.step()
"""
ROUTED = {
    "command": ["python", "-c", WIDE_MODEL],
    "run": {
        "recipe": "classic",  # Flattening would add traffic between the shards.
        "num_fragments": 3,
        "sync_interval": 3,
        "quorum": 2,
        "lease_timeout_s": 10,
        # The leader's share of the bytes is bounded for payloads of 2 MiB.
        "codec_up": "bf16",
        "codec_down": "bf16",
    },
    "learner": {"env": [{"name": "DILOCO_PACE", "value": "1"}]},
}
ROUTER = {"enabled": True, "resources": VALUES["learner"]["resources"]}
MOST_THROUGH_LEADER = 0.02


def wait_for_rounds(count: int, hub: Fleet, datacenter: Fleet) -> None:
    since = time.time()

    def num_rounds() -> int:
        return sum(x.time > since for x in hub.metrics(datacenter).rounds)

    wait_for(lambda: num_rounds() >= count, f"{count} more rounds")


def share_through(leader: str, home: Fleet, other: Fleet) -> float:
    """Returns the bytes that the leader's pod receives in 12 rounds, per byte of payload.

    The kernel counts them, so they include every report, command and acknowledgement. The rounds
    lie between two snapshots, because those gather the shards' state in the leader's store.
    """

    def count() -> tuple[int, int]:
        counter = "/sys/class/net/eth0/statistics/rx_bytes"
        received = int(home.kubectl.run("exec", leader, "--", "cat", counter))
        shards = [x["info"] for x in home.status(leader)["shards"]]
        return received, sum(int(x["bytes_up"]) + int(x["bytes_down"]) for x in shards)

    def measure() -> tuple[int, int] | None:
        snapshots = home.status(leader)["snapshot"]
        if snapshots["pending"] or not snapshots["complete"]:
            return None
        before = count()
        wait_for_rounds(12, home, other)
        received, payload = (y - x for x, y in zip(before, count(), strict=True))
        return (received, payload) if home.status(leader)["snapshot"] == snapshots else None

    received, payload = wait_for(measure, "12 rounds between two snapshots")
    assert payload > 12 * 2**21
    return received / payload


def num_in_sync(status: Object) -> int:
    return sum(x["in_sync"] for x in status["replication"]["replicas"])


def settled_leader(hub: Fleet, num_standbys: int) -> str:
    """Waits for a leader in the hub that has so many standbys in sync, and returns its pod."""

    def look() -> str | None:
        pod, status = wait_for(hub.kubectl.leader, "a leader")
        return pod if num_in_sync(status) == num_standbys else None

    return wait_for(look, f"{num_standbys} standbys in sync")


def test_payloads_bypass_the_leader_and_killed_pods_lose_no_round(start_cluster, tmp_path, report):
    hub, datacenter = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    evaluator = {"enabled": True, "resources": VALUES["learner"]["resources"]}
    up(hub, datacenter, tmp_path, **ROUTED, router=ROUTER, evaluator=evaluator)
    began = time.time()
    learners = datacenter.pods("learner").keys()
    first = settled_leader(hub, 1)
    before = share_through(first, hub, datacenter)
    report(f"the leader received {before:.2%} of the payloads' bytes")

    hub.kill(f"{first}-shard-1")
    wait_for_rounds(3, hub, datacenter)
    second = settled_leader(hub, 1)
    assert second != first
    hub.kill(second)
    wait_for_rounds(3, hub, datacenter)
    hub.kill(min(hub.pods("router")))
    wait_for_rounds(3, hub, datacenter)
    after = share_through(first, hub, datacenter)

    report(f"{after:.2%} after the kills; merging paused for {hub.longest_pause_s(began):.1f} s")
    assert hub.lost_rounds(datacenter) == set()
    assert datacenter.pods("learner").keys() == learners
    assert max(before, after) <= MOST_THROUGH_LEADER


def test_a_relay_and_a_remote_standby_reach_the_shards(start_cluster, tmp_path, report):
    hub, datacenter = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    relay = {"enabled": True, "resources": VALUES["learner"]["resources"]}
    reserved = reserve_address(datacenter, "reserved", {COMPONENT: "router"})
    standby = {"datacenter": "dc-a", "address": reserved["hostname"]}
    router = ROUTER | {"replicas": 1}
    up(hub, datacenter, tmp_path, **ROUTED, router=router, relay=relay, standby=standby)
    wait_for_sums(hub)
    share = share_through(settled_leader(hub, 2), hub, datacenter)
    report(f"the leader received {share:.2%} of the payloads' bytes")

    def leads_one(fleet: Fleet, pod: str) -> bool:
        status = fleet.status(pod)
        return status["role"] == "leading" and num_in_sync(status) == 1

    def keep_in_hub(count: int) -> None:
        hub.kubectl.run("scale", "statefulset/synchronizer", f"--replicas={count}")
        wait_for(lambda: len(hub.pods("synchronizer")) == count, f"{count} synchronizers")

    # One at a time, or the second might take over just before it stops, without a successor.
    keep_in_hub(1)
    left = ((hub, "synchronizer-0"), (datacenter, "synchronizer-2"))
    wait_for(lambda: any(leads_one(*x) for x in left), "a leader with a standby")
    keep_in_hub(0)
    wait_for_rounds(3, hub, datacenter)
    keep_in_hub(1)
    wait_for(lambda: leads_one(datacenter, "synchronizer-2"), "the hub follows the other cluster")
    assert hub.lost_rounds(datacenter) == set()
    assert share <= MOST_THROUGH_LEADER
