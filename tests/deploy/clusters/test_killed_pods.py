"""A killed pod returns quickly however often that happens, and a crashing script backs off."""

import json
import random
import time
from collections import defaultdict
from collections.abc import Callable
from datetime import datetime
from itertools import pairwise
from statistics import mean

import pytest

from tests.deploy.k8s.cluster import SYNCHRONIZERS, Object, is_ready, wait_for
from tests.support.clusters.fleet import VALUES, Fleet, give_certificates
from tests.support.clusters.host import require_sandbox
from tests.support.deploy.readme_image import COMMAND

require_sandbox()

MAX_DELAY_S = 15
INDEX = "batch.kubernetes.io/job-completion-index"
ISLAND_SCRIPT = """
import torch
from learner_client import Island
from learner_client.integrations.loading import FleetBatchSampler

torch.distributed.init_process_group("gloo")
layers = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters())
inputs = torch.randn(10_000, 64)
with Island(model, optimizer, tokens_per_step=8, automatic="declared") as island:
    for rows in island.batches(FleetBatchSampler(island, len(inputs), 8)):
        optimizer.zero_grad()
        (model(inputs[rows]) - inputs[rows]).square().mean().backward()
        optimizer.step()
"""
ISLAND = ["torchrun", "--no-python", "python", "-c", ISLAND_SCRIPT]


def seconds(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp).timestamp()


def state_of(pod: Object) -> Object:
    return pod["status"].get("containerStatuses", [{"state": {}}])[0]["state"]


def started_at(pod: Object) -> float | None:
    """Returns the unix time since which a pod's container runs; None if it is not running."""
    running = "deletionTimestamp" not in pod["metadata"] and state_of(pod).get("running")
    return seconds(running["startedAt"]) if running else None


def delete(fleet: Fleet, pod: str) -> None:
    fleet.kubectl.run("delete", "pod", pod, "--wait=false")


def evict(fleet: Fleet, pod: str) -> None:
    wait_for(lambda: not fleet.kubectl.evict(pod), f"the budget lets {pod} be evicted")


def crash(fleet: Fleet, pod: str) -> None:
    """Kills a pod's processes from inside, as `diloco chaos` does."""
    fleet.kubectl.attempt("exec", pod, "--", "sh", "-c", "kill -KILL -1")


class Lives:
    """All pods that one learner has had, each as it was last seen."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self.seen: dict[str, Object] = {}

    def running(self) -> dict[int, Object]:
        """Returns the running pods by their index in the island."""
        pods = self._fleet.pods("learner")
        self.seen |= pods
        return {int(x["metadata"]["labels"][INDEX]): x for x in pods.values() if started_at(x)}

    def wait_running(self, count: int, old: dict[int, Object]) -> dict[int, Object]:
        """Waits until so many pods run, none of which is an old one."""
        gone = {x["metadata"]["uid"] for x in old.values()}

        def look() -> dict[int, Object] | None:
            new = {n: x for n, x in self.running().items() if x["metadata"]["uid"] not in gone}
            return new if len(new) == count else None

        return wait_for(look, f"{count} new pods", poll_s=1)

    def delays_s(self) -> list[float]:
        """Returns the times from each container's exit to the creation of the next pod."""
        by_index = defaultdict(list)
        for pod in sorted(self.seen.values(), key=lambda x: x["metadata"]["creationTimestamp"]):
            by_index[pod["metadata"]["labels"][INDEX]].append(pod)
        return [
            seconds(new["metadata"]["creationTimestamp"])
            - seconds(state_of(old)["terminated"]["finishedAt"])
            for pods in by_index.values()
            for old, new in pairwise(pods)
        ]


def wait_contributing(learners: set[str], since: float, *parts: Fleet) -> None:
    def merged() -> set[str]:
        rounds = parts[0].metrics(*parts[1:]).rounds
        return {name for x in rounds if x.time > since for name in x.contributors}

    wait_for(lambda: merged() >= learners, f"{learners} are merged", poll_s=1)


@pytest.mark.parametrize("num_pods", [1, 2], ids=["one_pod", "island"])
def test_each_replacement_is_created_within_15_s(num_pods, start_cluster, report):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install(
        learners=1, learner={"pods": num_pods}, command=COMMAND if num_pods == 1 else ISLAND
    )
    lives, pods = Lives(fleet), {}
    ways = [*[delete, evict] * 8, crash, crash]
    for number, kill in enumerate([*ways, None]):
        pods = lives.wait_running(num_pods, pods)
        # Some pods are killed before they have trained. An island would not notice that loss.
        if num_pods > 1 or number % 3 == 0:
            wait_contributing({"local-0"}, max(map(started_at, pods.values())), fleet)
        if kill:
            kill(fleet, pods[number // 2 % num_pods]["metadata"]["name"])
    delays = lives.delays_s()
    report(f"with {num_pods} pods, replacements were created after {delays} s")
    assert len(delays) == len(ways) * num_pods
    assert max(delays) <= MAX_DELAY_S
    assert fleet.lost_rounds() == set()


def test_a_synchronizer_that_is_killed_again_and_again_returns_at_once(start_cluster, report):
    fleet, times = Fleet(start_cluster("one", nodes=1)), []
    fleet.install(learners=1)
    wait_contributing({"local-0"}, 0, fleet)

    def running_since() -> float:
        pod = fleet.pods("synchronizer").get("synchronizer-0")
        return (pod and started_at(pod)) or 0

    for _ in range(6):
        fleet.wait_ready(synchronizer=2)
        began = time.time()
        crash(fleet, "synchronizer-0")
        wait_for(lambda began=began: running_since() >= int(began), "a restart", poll_s=1)
        times.append(round(running_since() - began))
        fleet.status("synchronizer-0")
        wait_contributing({"local-0"}, time.time(), fleet)
    report(f"the synchronizer ran again after {times} s")
    assert max(times) <= 2 * MAX_DELAY_S
    assert fleet.lost_rounds() == set()


def test_a_script_that_crashes_at_its_start_backs_off_until_its_pod_is_deleted(start_cluster):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install(learners=1, command=["python", "-c", "1 / 0"])
    lives = Lives(fleet)

    def num_crashes() -> int:
        lives.running()
        return sum("terminated" in state_of(x) for x in lives.seen.values())

    wait_for(lambda: num_crashes() == 4, "four crashes")
    delete(fleet, max(lives.seen, key=lambda x: lives.seen[x]["metadata"]["creationTimestamp"]))
    wait_for(lambda: num_crashes() == 5, "another attempt")
    *growing, cleared = lives.delays_s()
    assert [x >= least for x, least in zip(growing, (10, 20, 40), strict=True)] == [True] * 3
    assert cleared <= MAX_DELAY_S


def test_a_suspended_learner_frees_its_pod_until_it_is_admitted_again(start_cluster):
    """Kueue evicts and admits a Job by this one field."""
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install(learners=1, learner={"queue": "gpus"})
    wait_contributing({"local-0"}, 0, fleet)
    job = fleet.kubectl.run("get", "jobs", "--selector=kueue.x-k8s.io/queue-name", "--output=name")

    def suspend(is_suspended: bool) -> None:
        patch = json.dumps({"spec": {"suspend": is_suspended}})
        fleet.kubectl.run("patch", job.strip(), "--type=merge", f"--patch={patch}")

    def has_ended() -> bool:
        return all("terminated" in state_of(x) for x in fleet.pods("learner").values())

    for _ in range(2):
        suspend(True)
        wait_for(has_ended, "the learner has stopped")
        suspend(False)
        wait_contributing({"local-0"}, time.time(), fleet)
    assert fleet.lost_rounds() == set()


def test_an_island_trains_on_while_a_pod_stays_away_and_ends_without_it(start_cluster, report):
    fleet = Fleet(start_cluster("one", nodes=1))
    patience = {"name": "PET_RDZV_CONF", "value": "last_call_timeout=5"}
    learner = {"pods": 2, "minPods": 1, "env": [*VALUES["learner"]["env"], patience]}
    fleet.install(learners=1, learner=learner, command=ISLAND, run={"data_mode": "leases"})
    lives = Lives(fleet)
    first = lives.wait_running(2, {})[0]["metadata"]["name"]
    [node] = fleet.cluster.nodes

    def wait_for_nodes(nodes: str) -> None:
        def look() -> list[str]:
            _, status = wait_for(fleet.kubectl.leader, "a leader")
            return [
                x["labels"].get("elastic_nodes") for x in status["learners"] if x["state"] == "live"
            ]

        began = time.time()
        wait_for(lambda: look() == [nodes], f"an island of {nodes} nodes")
        wait_contributing({"local-0"}, time.time(), fleet)
        report(f"the island merged on {nodes} nodes after {time.time() - began:.0f} s")

    def lose_the_second_pod() -> None:
        fleet.kubectl.run("cordon", node)
        evict(fleet, lives.running()[1]["metadata"]["name"])
        wait_for_nodes("1/2")

    wait_for_nodes("2/2")
    lose_the_second_pod()
    fleet.kubectl.run("uncordon", node)
    wait_for_nodes("2/2")
    lose_the_second_pod()
    assert lives.running()[0]["metadata"]["name"] == first
    assert fleet.lost_rounds() == set()

    fleet.diloco("drain", "local-0")
    fleet.kubectl.run("wait", "--for=condition=Complete", "job", "--all", "--timeout=120s")


def recover(fleet: Fleet, component: str, prefix: str, kill: Callable[[Fleet, str], None]) -> float:
    """Kills the pod whose name has a prefix, and returns the unix time at which another began."""

    def current() -> list[Object]:
        pods = fleet.pods(component).items()
        # A Job's probe asks only every 20 s. The caller sees sooner that a learner trains.
        is_up = started_at if component in {"learner", "evaluator"} else is_ready
        return [pod for name, pod in pods if name.startswith(prefix) and is_up(pod)]

    [old] = wait_for(current, f"a pod {prefix}")
    kill(fleet, old["metadata"]["name"])
    [new] = wait_for(
        lambda: [x for x in current() if x["metadata"]["uid"] != old["metadata"]["uid"]],
        f"another pod {prefix}",
        poll_s=1,
    )
    return started_at(new)


def test_two_clusters_outlive_30_random_kills_without_slowing(start_cluster, tmp_path, report):
    hub, site = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    give_certificates(hub, site, tmp_path, "--learners=dc-a=2")
    values = VALUES | {
        "run": {"recipe": "fast", "data_mode": "leases", "total_tokens": "1B"},
        "datacenters": {"dc-a": 2},
        "tls": {"mode": "secrets"},
        "evaluator": {"resources": VALUES["learner"]["resources"]},
    }

    def install(fleet: Fleet, **own: object) -> None:
        fleet.helm("install", "run", "k8s/chart", "--values=-", given=json.dumps(values | own))

    install(hub, role="hub")
    addresses = [hub.balancer(x)["ip"] for x in SYNCHRONIZERS]
    install(site, role="datacenter", datacenter="dc-a", hub={"addresses": addresses})
    learners = {"dc-a-0", "dc-a-1"}
    wait_contributing(learners, 0, hub, site)
    hub.wait_ready(synchronizer=2)

    # Every ten kills are the same ones in another order, so that their times can be compared.
    kills = [
        *((site, "learner", "learner-0", x) for x in (delete, evict, crash)),
        *((site, "learner", "learner-1", x) for x in (Fleet.kill, evict)),
        (hub, "synchronizer", "leader", Fleet.kill),
        (hub, "synchronizer", "leader", evict),
        (hub, "redis", "redis", Fleet.kill),
        (hub, "evaluator", "evaluator", delete),
        (site, "caretaker", "caretaker", delete),
    ]
    times = []
    for fleet, component, who, kill in (x for _ in range(3) for x in random.sample(kills, 10)):
        prefix = wait_for(hub.kubectl.leader, "a leader")[0] if who == "leader" else who
        began = time.time()
        wait_contributing(learners, recover(fleet, component, prefix, kill), hub, site)
        times.append(time.time() - began)
        report(f"{len(times)}: {kill.__name__} {prefix}, whole again after {times[-1]:.0f} s")

    first, last, lost = mean(times[:10]), mean(times[-10:]), hub.lost_rounds(site)
    report(
        f"the first ten took {first:.1f} s on average, and the last ten {last:.1f} s; "
        f"{len(lost)} of {len(hub.metrics(site).rounds)} rounds were lost"
    )
    assert lost == set()
    assert last <= first + 5
