"""A fleet on a real cluster trains, loses pods, nodes and versions, and no round; in this order."""

import contextlib
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.deploy.k8s.cluster import (
    NUM_LEARNERS,
    PATIENCE_S,
    SYNCHRONIZERS,
    Cluster,
    require_cluster,
    wait_for,
)
from tests.deploy.k8s.watcher import Watcher

require_cluster()

NUM_ROUNDS = int(os.environ.get("K8S_ROUNDS", "6"))
SEED = int(os.environ.get("K8S_SEED", "0"))
NO_BUDGET = "both synchronizers were taken away at a time"


@contextlib.contextmanager
def never(what: str, look: Callable[[], bool]) -> Iterator[Callable[[], None]]:
    """Yields something to call often, and fails where one of the looks has seen it."""
    seen = []
    yield lambda: seen.append(look())
    assert seen, "somebody looked"
    assert not any(seen), what


def leader_of(fleet: Cluster) -> tuple[str, int]:
    """The pod that leads, and its term."""
    pod, said = wait_for(fleet.leader, "a leader")
    return pod, int(said["claim"]["term"])


def learner_of(fleet: Cluster, index: str) -> str:
    """The pod that is a learner now."""

    def found() -> str | None:
        return next((x for x in fleet.ready("learner") if x.split("-")[1] == index), None)

    return wait_for(found, f"learner {index}")


@contextlib.contextmanager
def draining(fleet: Cluster, node: str) -> Iterator[tuple[Callable[[], bool], Callable[[], str]]]:
    """Drains a node, then uncordons it; yields whether the drain is over, and its output."""
    command = (
        "kubectl", "drain", node, f"--pod-selector={fleet.own}", "--ignore-daemonsets",
        "--delete-emptydir-data", f"--timeout={PATIENCE_S / 2:.0f}s",
    )  # fmt: skip
    with tempfile.NamedTemporaryFile("w") as file:
        drain = subprocess.Popen(command, stdout=file, stderr=file)
        try:
            yield lambda: drain.poll() is not None, Path(file.name).read_text
        finally:
            drain.terminate()
            drain.wait()
            fleet.run("uncordon", node)


def uid_of(fleet: Cluster, pod: str) -> str:
    return str(fleet.get("pod", pod)["metadata"]["uid"])


def test_both_synchronizers_are_ready_and_one_of_them_leads(fleet: Cluster) -> None:
    wait_for(lambda: len(fleet.ready("synchronizer")) == 2, "both are ready")
    wait_for(fleet.leader, "a leader")

    def roles() -> bool:
        said = [fleet.look(pod) for pod in SYNCHRONIZERS]
        return sorted(x["role"] if x else "" for x in said) == ["following", "leading"]

    wait_for(roles, "one leads and one follows")


def test_it_trains_and_learners_are_called_after_datacenter_and_index(
    fleet: Cluster, watcher: Watcher
) -> None:
    assert watcher.is_alive()
    fleet.wait_whole()
    fleet.rises()
    _, said = wait_for(fleet.leader, "a leader")
    ids = {x["learner_id"] for x in said["learners"] if x["state"] == "live"}
    assert ids == {f"local-{i}" for i in range(NUM_LEARNERS)}


def test_deleting_learners_and_leaders_loses_nothing(fleet: Cluster, watcher: Watcher) -> None:
    # Kubernetes doubles its pause with every pod of an index: each index has its turn.
    victims = [
        str(i % NUM_LEARNERS) for i in random.Random(SEED).sample(range(NUM_ROUNDS), NUM_ROUNDS)
    ]
    for number, index in enumerate(victims):
        fleet.wait_whole()
        if number % 2:
            pod, term = leader_of(fleet)
            fleet.delete(pod)
            wait_for(
                lambda since=term: (leader_of(fleet)[1] > since) or None,
                f"a leader after {pod} of term {term}",
            )
        else:
            fleet.delete(learner_of(fleet, index))
        fleet.rises()
    fleet.wait_whole()
    assert fleet.lost() == set()


def test_a_budget_lets_one_synchronizer_go_at_a_time(fleet: Cluster, watcher: Watcher) -> None:
    fleet.wait_whole()

    def allowed() -> bool:
        return fleet.get("pdb", "synchronizer")["status"].get("disruptionsAllowed") == 1

    wait_for(allowed, "the budget allows one")
    pod, term = leader_of(fleet)
    [other] = {*SYNCHRONIZERS} - {pod}
    life = uid_of(fleet, pod)
    fleet.keep(*SYNCHRONIZERS)
    assert fleet.evict(pod) == ""
    refused = fleet.evict(other)
    # If the first pod is back before the second request, evicting the other is allowed.
    assert "disruption budget" in refused or fleet.is_gone(pod, life)
    wait_for(lambda: (leader_of(fleet)[1] > term) or None, f"a leader after {pod}")
    fleet.rises()
    fleet.wait_whole()
    assert fleet.lost() == set()


def test_an_evicted_learner_comes_back_and_its_job_counts_no_failure(
    fleet: Cluster, watcher: Watcher
) -> None:
    fleet.wait_whole()
    before = fleet.get("job", "learner-1")["status"].get("failed", 0)
    pod = learner_of(fleet, "1")
    fleet.keep(pod)
    assert fleet.evict(pod) == ""
    wait_for(lambda: learner_of(fleet, "1") != pod, "another pod is learner 1")
    fleet.wait_whole()
    fleet.rises()
    assert fleet.get("job", "learner-1")["status"].get("failed", 0) == before


def test_draining_the_leaders_node_loses_nothing(fleet: Cluster, watcher: Watcher) -> None:
    may_close = all(fleet.may(verb, "nodes") for verb in ("get", "list", "patch"))
    # kubectl looks for the pods of a node in all namespaces.
    if not (may_close and fleet.may("list", "pods", "--all-namespaces")):
        pytest.skip("whoever runs this may not drain nodes")
    free = [
        x["metadata"]["name"]
        for x in fleet.get("nodes")["items"]
        if not x["spec"].get("unschedulable")
        and not any(t["effect"] != "PreferNoSchedule" for t in x["spec"].get("taints", []))
    ]
    if len(free) < 2:
        pytest.skip(f"pods can go to {len(free)} node alone; draining takes two")
    fleet.wait_whole()
    fleet.keep()
    node = fleet.node(leader_of(fleet)[0])
    lives = {pod: uid_of(fleet, pod) for pod in SYNCHRONIZERS if fleet.node(pod) == node}
    # Volumes may be tied to the node. Then its pods stay pending, the budget keeps a synchronizer
    # there, and if Redis is there too, no failover is possible.
    is_redis_here = fleet.node("redis-0") == node
    with draining(fleet, node) as (is_over, said):
        with never(NO_BUDGET, lambda: not fleet.staying("synchronizer")) as look:

            def is_over_now() -> bool:
                look()
                return is_over()

            wait_for(is_over_now, "the drain is over")
        assert any(fleet.is_gone(pod, uid) for pod, uid in lives.items()), f"not evicted: {said()}"
        if not is_redis_here:
            fleet.rises()
    fleet.wait_whole()
    assert fleet.lost() == set()


def test_a_rolling_update_stops_nothing(fleet: Cluster, watcher: Watcher) -> None:
    fleet.wait_whole()
    fleet.keep()
    lives = {pod: uid_of(fleet, pod) for pod in SYNCHRONIZERS}
    fleet.run("rollout", "restart", "statefulset/synchronizer")
    with never(NO_BUDGET, lambda: not fleet.staying("synchronizer")) as look:

        def is_new() -> bool:
            look()
            return all(fleet.is_gone(pod, uid) for pod, uid in lives.items())

        wait_for(is_new, "both are new", timeout_s=2 * PATIENCE_S)
    fleet.wait_whole()
    fleet.rises()
    # Jobs cannot change: others with the same learners take their place.
    fleet.keep()
    once = ("--cascade=foreground", "--ignore-not-found")
    fleet.run(
        "delete", "job", *(f"learner-{i}" for i in range(NUM_LEARNERS)), *once, timeout_s=PATIENCE_S
    )
    assert fleet.pods("learner") == []
    fleet.apply()
    fleet.wait_whole()
    fleet.rises()
    assert fleet.lost() == set()


def test_a_drained_learner_stays_away_and_the_others_go_on(fleet: Cluster) -> None:
    fleet.wait_whole()
    fleet.keep()
    # Ask the pod directly: some networks do not route a pod to itself through its Service.
    leader = leader_of(fleet)[0]
    flags = ["--address=127.0.0.1:50051"]
    files = fleet.get("secret", "operator-tls")["data"]
    for flag, name in (("cert", "tls.crt"), ("key", "tls.key"), ("ca", "ca.crt")):
        write = ("sh", "-c", f"umask 077; base64 -d > /tmp/{name}")
        fleet.run("exec", "--stdin", leader, "--", *write, given=files[name])
        flags.append(f"--tls-{flag}=/tmp/{name}")
    fleet.run("exec", leader, "--", "diloco", "drain", "local-2", *flags)

    def is_done() -> bool:
        return fleet.get("job", "learner-2")["status"].get("succeeded") == 1

    wait_for(is_done, "learner 2 is done")
    wait_for(lambda: len(fleet.ready("learner")) == NUM_LEARNERS - 1, "the others are ready")
    fleet.rises()
    assert not any(
        job["status"].get("failedIndexes")
        for job in fleet.get("jobs", "--selector", fleet.own)["items"]
    )


def test_the_global_step_never_went_back(
    fleet: Cluster, watcher: Watcher, capsys: pytest.CaptureFixture[str]
) -> None:
    seen = list(watcher.seen)
    assert len(seen) > 1
    first, last = seen[0], seen[-1]
    with capsys.disabled():
        sys.stdout.write(
            f"\nglobal step {first.global_step} to {last.global_step} in "
            f"{last.time - first.time:.0f} s, terms {first.term} to {last.term}, longest pause "
            f"{watcher.longest_pause_s():.0f} s\n"
        )
    steps = [look.global_step for look in seen]
    assert steps == sorted(steps)
    terms = [look.term for look in seen]
    assert terms == sorted(terms)
    assert terms[-1] > terms[0], "leaders were deleted"
    assert watcher.longest_pause_s() < PATIENCE_S
    assert fleet.lost() == set()
