"""Kubernetes: refusals and the experiment Lease."""

import copy
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import EXIT_USAGE, UsageError
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from diloco_fleet.chaos.kubernetes.lease import LEASE, clear_up, lock_namespace
from diloco_fleet.chaos.kubernetes.pods import drain
from diloco_fleet.chaos.scenario import Fault, FaultKind
from diloco_fleet.chaos.scenario_file import ON_FILES, SHIPPED, load_scenario
from diloco_fleet.chaos.undo import ActiveFault
from diloco_fleet.commands import chaos
from tests.support.chaos.bench import CUT as CUT_OFF
from tests.support.chaos.bench import (
    DRAIN,
    EVICT,
    FREEZE,
    KILL,
    LASTS,
    LATE,
    NO_REDIS,
    PATIENCE_S,
    SLOW,
    inject_into_pods,
)
from tests.support.chaos.fake_cluster import NAMESPACE, NOWHERE, FakeCluster, kubeconfig
from tests.support.messages import mentions

NOT_POSSIBLE = {"slow-link", "everything"}


# -- refusals -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name", sorted(set(SHIPPED) - NOT_POSSIBLE - {"shard-kill", "relay-kill", *ON_FILES})
)
def test_shipped_scenarios_can_be_done(
    name: str, fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    fake.is_restricted = name != "one-way-partition"  # Only a packet filter cuts one way.
    refuse_impossible(pod_injector, load_scenario(name))


@pytest.mark.parametrize("name", sorted(NOT_POSSIBLE))
def test_scenarios_that_shape_links_are_refused(
    name: str, pod_injector: KubernetesInjector
) -> None:
    with pytest.raises(UsageError, match="Chaos Mesh"):
        refuse_impossible(pod_injector, load_scenario(name))


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (SLOW, "cannot shape traffic"),
        (LATE, "cannot shape traffic"),
        (Fault(fault=FaultKind.CLOCK_SKEW, who="learner-0", offset_s=60.0, **LASTS), "process"),
        (Fault(fault=FaultKind.DISK_FULL, who="synchronizer-0", **LASTS), "volume"),
        (Fault(fault=FaultKind.FREEZE, who="learner-0", on="mid_push", duration_s=5.0), "process"),
        (Fault(fault=FaultKind.FREEZE, who="redis", **LASTS), "shareProcessNamespace"),
    ],
    ids=lambda x: str(getattr(x, "fault", "")),
)
def test_unsupported_fault_is_refused_with_the_reason(
    pod_injector: KubernetesInjector, fault: Fault, words: str
) -> None:
    assert words in pod_injector.refusal(fault)


@pytest.mark.parametrize(
    ("fault", "right"),
    [
        (EVICT, ("create", "pods/eviction")),
        (DRAIN, ("patch", "nodes")),
        (CUT_OFF, ("create", "networkpolicies")),
        (NO_REDIS, ("patch", "statefulsets")),
        (KILL, ("create", "pods/exec")),
    ],
    ids=lambda x: str(getattr(x, "fault", "")),
)
def test_a_right_that_is_missing_is_named_before_anything_begins(
    fake: FakeCluster, pod_injector: KubernetesInjector, fault: Fault, right: tuple[str, str]
) -> None:
    assert pod_injector.refusal(fault) == ""
    fake.forbidden.add(right)
    assert f"no permission to {' '.join(right)}" in pod_injector.refusal(fault)


def test_every_synchronizer_needs_an_address(cluster: Cluster) -> None:
    with (
        pytest.raises(UsageError, match="2 synchronizers, and --address names 1"),
        KubernetesInjector([cluster], NOWHERE[:1]),
    ):
        pass


# -- one at a time --------------------------------------------------------------------------------


def quiet(_: object) -> None:
    """Takes lines, or seconds, and does nothing."""


def test_one_namespace_takes_one_experiment(fake: FakeCluster, cluster: Cluster) -> None:
    def renew(_: float) -> None:
        lease = fake.objects["Lease"][LEASE]
        lease["metadata"]["resourceVersion"] += "0"

    with (
        lock_namespace(cluster, lost=quiet, echo=quiet),
        pytest.raises(UsageError, match=r"^CONFIG_CONFLICT.*chaos run.*namespace diloco") as caught,
        lock_namespace(cluster, lost=quiet, echo=quiet, sleep=renew),
    ):
        pass
    assert caught.value.exit_code == EXIT_USAGE
    fake.objects["Lease"].clear()


def test_the_lease_is_given_back(fake: FakeCluster, cluster: Cluster) -> None:
    for _ in range(2):
        with lock_namespace(cluster, lost=quiet, echo=quiet):
            assert LEASE in fake.objects["Lease"]
        assert not fake.objects["Lease"]


def test_next_experiment_cleans_up_after_a_killed_one(fake: FakeCluster, cluster: Cluster) -> None:
    """It also takes over the Lease once that has expired."""
    pod_injector = KubernetesInjector([cluster], NOWHERE)
    inject_into_pods(pod_injector, NO_REDIS, number=0)
    inject_into_pods(pod_injector, CUT_OFF, number=1)
    inject_into_pods(pod_injector, FREEZE, "learner-0", number=2)
    inject_into_pods(pod_injector, DRAIN, "learner-2", number=3)
    fake.add("Lease", LEASE, spec={"holderIdentity": "who was killed"})
    said: list[str] = []
    waited: list[float] = []
    with lock_namespace(cluster, lost=quiet, echo=said.append, sleep=waited.append):
        assert sum(waited) == 30.0
        assert not fake.marks()
        assert not fake.pod("learner-0").get("frozen")
        assert fake.replicas("redis") == 1
        assert not any("unschedulable" in x["spec"] for x in fake.objects["Node"].values())
    assert sum(mentions(line, "earlier experiment") for line in said) == 4
    assert not fake.objects["Lease"]


def test_a_node_that_another_namespace_drains_stays_closed(
    fake: FakeCluster, cluster: Cluster
) -> None:
    """Nodes are cluster-scoped, and the Lease covers only one namespace."""
    cluster.namespace = "elsewhere"
    drain(cluster, [fake.pod("learner-0")], ActiveFault())
    cluster.namespace = NAMESPACE
    with lock_namespace(cluster, lost=quiet, echo=quiet):
        assert fake.objects["Node"]["node-a"]["spec"]["unschedulable"]


def test_pods_that_go_while_they_are_labelled_end_no_experiment(
    fake: FakeCluster, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pod may be recreated under another name between listing and labelling."""
    pod_injector, listed = KubernetesInjector([cluster], NOWHERE), cluster.pods

    def renew() -> None:
        for hostname in ("learner-0", "learner-1"):
            fake.renew(fake.pod(hostname))

    def outdated(*selector: str) -> list[Object]:
        found = copy.deepcopy(listed(*selector))
        renew()
        return found

    with pod_injector:
        for undo in (lambda: pod_injector.heal(0), lambda: clear_up(cluster, quiet)):
            inject_into_pods(pod_injector, CUT_OFF)
            with monkeypatch.context() as patch:
                patch.setattr(cluster, "pods", outdated)
                undo()
            assert not fake.marks()
        inject_into_pods(pod_injector, CUT_OFF)
        renew()
        with monkeypatch.context() as patch:
            patch.setattr(cluster, "pods", outdated)
            assert "learner-1" in pod_injector.look().running


def test_lost_lease_is_reported(
    fake: FakeCluster, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("diloco_fleet.chaos.kubernetes.lease._RENEW_S", 0.01)
    told: list[str] = []
    with lock_namespace(cluster, lost=told.append, echo=quiet):
        taken = copy.deepcopy(fake.objects["Lease"][LEASE])
        taken["metadata"]["resourceVersion"] = "another"
        taken["spec"]["holderIdentity"] = "another"

        def is_told() -> bool:
            fake.objects["Lease"][LEASE] = taken  # again: a renewal may be in flight
            return bool(told)

        wait_for(is_told, "it is told")
        fake.objects["Lease"].clear()
    assert told == [f"loss of Lease {LEASE}"]


def test_a_lease_that_was_renewed_without_an_answer_is_still_held(
    fake: FakeCluster, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("diloco_fleet.chaos.kubernetes.lease._RENEW_S", 0.01)
    told: list[str] = []
    with lock_namespace(cluster, lost=told.append, echo=quiet):
        lease = copy.deepcopy(fake.objects["Lease"][LEASE])
        lease["metadata"]["resourceVersion"] = "unanswered"
        fake.objects["Lease"][LEASE] = lease
        wait_for(
            lambda: (
                fake.objects["Lease"][LEASE]["metadata"]["resourceVersion"] != "unanswered"
                or bool(told)
            ),
            "it is renewed again",
        )
    assert not told
    assert not fake.objects["Lease"]


def test_a_lease_is_lost_before_it_ends_though_its_renewal_hangs(
    fake: FakeCluster, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another experiment may take over a Lease that has expired."""
    for name, seconds in (("_RENEW_S", 0.01), ("_LOOK_S", 0.01), ("_LASTS_S", 0.1)):
        monkeypatch.setattr(f"diloco_fleet.chaos.kubernetes.lease.{name}", seconds)
    told: list[str] = []
    call, answers = cluster.call, threading.Event()

    def hang(method: str, path: str, body: object = None, *, query: str = "") -> Object:
        if method == "PUT":
            answers.wait(PATIENCE_S)
        return call(method, path, body, query=query)

    monkeypatch.setattr(cluster, "call", hang)
    with lock_namespace(cluster, lost=told.append, echo=quiet):
        wait_for(lambda: bool(told), "it is told")
        answers.set()
    assert told == [f"loss of Lease {LEASE}"]
    assert not fake.objects["Lease"]


# -- the command ----------------------------------------------------------------------------------


@pytest.mark.integration
def test_refused_scenario_leaves_no_lease_behind(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The cluster is the one of KUBECONFIG."""
    with kubeconfig(tmp_path, fake):
        monkeypatch.chdir(tmp_path)
        arguments = ["run", "slow-link", "--injector", "kubernetes"]
        result = CliRunner().invoke(chaos.command, arguments, standalone_mode=False)
        assert isinstance(result.exception, UsageError)
        assert "Chaos Mesh" in str(result.exception)
        assert "POST /apis/coordination.k8s.io/v1/namespaces/diloco/leases" in fake.asked
        assert not fake.objects["Lease"]


def test_addresses_are_for_clusters_alone() -> None:
    arguments = ["run", "leader-kill", "--injector", "docker", "--address", "a:1"]
    result = CliRunner().invoke(chaos.command, arguments, standalone_mode=False)
    assert "--address requires --injector kubernetes" in str(result.exception)
