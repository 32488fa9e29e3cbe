"""Faults across two clusters, in the pods that the Helm chart makes for a user's command."""

import json
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, UsageError
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.kubernetes import filters
from diloco_fleet.chaos.kubernetes.filters import FilterPartition
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from diloco_fleet.chaos.kubernetes.lease import clear_up
from diloco_fleet.chaos.kubernetes.policies import CUT
from diloco_fleet.chaos.scenario_file import load_scenario
from diloco_fleet.commands import chaos
from tests.support.chaos.bench import CUT as CUT_OFF
from tests.support.chaos.bench import DRAIN, FREEZE, KILL, inject_into_pods
from tests.support.chaos.fake_cluster import NOWHERE, FakeCluster, cluster_of, kubeconfig
from tests.support.deploy.chart import render
from tests.support.messages import mentions

pytestmark = pytest.mark.integration

VALUES = {
    "command": "torchrun train.py",
    "datacenters": {"dc-a": 2},
    "datacenter": "dc-a",
    "tls": {"mode": "secrets"},
    "synchronizer": {"shards": 2},
    "hub": {"addresses": ["a.example.com", "b.example.com"]},
}


def installed(network, **values):
    made = FakeCluster(network)
    made.is_restricted = False
    made.lay_out(render(**VALUES | values))
    return made


@pytest.fixture
def hub():
    return installed("10.1.0", role="hub")


@pytest.fixture
def far():
    """Two islands of two pods."""
    return installed("10.2.0", role="datacenter", learner={"pods": 2})


@pytest.fixture
def clusters(hub, far):
    with cluster_of(hub, "hub") as one, cluster_of(far, "dc-a") as other:
        yield [one, other]


@pytest.fixture
def both(clusters):
    with KubernetesInjector(clusters, NOWHERE) as made:
        yield made


def island(far, index):
    pods = [x for name, x in far.objects["Pod"].items() if name.startswith(f"learner-{index}-")]
    return sorted(pods, key=lambda x: x["spec"]["hostname"])


def names_of(pods):
    return [x["metadata"]["name"] for x in pods]


def address(pod):
    return pod["status"]["podIP"]


def cut(injector, one, other=None):
    other = other or tuple(injector.names - set(one))
    injector.begin(Begin(number=0, fault=CUT_OFF, groups=(one, other)))


def applied(fake):
    """The newest rules by pod."""
    return {pod: json.loads(words[-1]) for pod, words in fake.executed if "apply" in words}


def removed(fake):
    return {pod for pod, words in fake.executed if "remove" in words}


@pytest.mark.parametrize("partition", ["filter", "policy"])
def test_the_scenarios_are_accepted_and_an_island_is_one_learner(clusters, hub, far, partition):
    injector = KubernetesInjector(clusters, partition=partition)
    for name in ("learner-kill", "leader-kill", "shard-kill", "datacenter-partition"):
        refuse_impossible(injector, load_scenario(name))
    assert injector.names == {
        *("learner-0", "learner-1", "synchronizer-0", "synchronizer-1", "redis", "evaluator"),
        *("shard-0", "shard-1", "shard-0-replica-1", "shard-1-replica-1"),
    }
    pods = [*hub.objects["Pod"].values(), *far.objects["Pod"].values()]
    assert not any("ephemeralContainers" in x["spec"] for x in pods)


@pytest.mark.parametrize(
    ("index", "words"), [(0, "hub has no active Job.*--context"), (1, "dc-a has no synchronizer")]
)
def test_half_a_fleet_asks_for_the_other_context(clusters, index, words):
    with pytest.raises(UsageError, match=words):
        KubernetesFleet([clusters[index]])


def test_a_context_without_the_fleet_is_refused(cluster, far, clusters):
    far.lay_out([])
    with pytest.raises(UsageError, match=r"^TARGET_NOT_FOUND.*context dc-a.*--context"):
        KubernetesFleet([cluster, clusters[1]])


def test_islands_are_numbered_like_their_ids(far, clusters):
    values = {"role": "datacenter", "learner": {"pods": 2}, "datacenters": {"dc-a": 11}}
    far.lay_out(render(**VALUES | values))
    fleet = KubernetesFleet(clusters)
    hosts = {f"dc-a-{x}": island(far, x)[0]["spec"]["hostname"] for x in range(11)}
    assert fleet.identify(hosts) == {f"dc-a-{x}": f"learner-{x}" for x in range(11)}
    assert not far.executed


def test_pods_with_the_same_hostname_are_told_apart_by_their_ids():
    fakes = {name: FakeCluster() for name in "ab"}
    fakes["b"].objects["StatefulSet"].clear()
    for name, fake in fakes.items():
        fake.answers["LEARNER_ID"] = lambda pod, x=name: (0, f"id={x}-{pod.split('-')[1]}")
    hosts = {"b-1": "learner-1", "a-1": "learner-1", "c-1": "learner-1"}
    with ExitStack() as stack:
        one, other = (stack.enter_context(cluster_of(x, name)) for name, x in fakes.items())
        assert KubernetesFleet([one]).identify(hosts) == {"a-1": "learner-1"}
        fleet = KubernetesFleet([one, other])
        for _ in range(2):
            assert fleet.identify(hosts) == {"a-1": "learner-1", "b-1": "learner-4"}
        assert len(fakes["b"].executed) == 1
        assert (fleet.sample().nodes["learner-1"], fleet.sample().nodes["learner-4"]) == (
            "a/node-a",
            "b/node-a",
        )


def test_killing_an_island_reaches_all_its_pods_and_is_one_restart(both, hub, far):
    pods = names_of(island(far, 1))
    inject_into_pods(both, KILL, "learner-1")
    assert [pod for pod, words in far.executed if "KILL" in words] == pods
    assert not hub.executed
    assert {name: n for name, n in both.look().restarts.items() if n} == {"learner-1": 1}


def test_freezing_an_island_reaches_all_its_pods(both, far):
    inject_into_pods(both, FREEZE, "learner-0")
    assert [x.get("frozen") for x in island(far, 0) + island(far, 1)] == [True, True, None, None]
    both.heal(0)
    assert [x["frozen"] for x in island(far, 0)] == [False, False]


def test_a_drain_stays_in_its_cluster(both, hub, far):
    inject_into_pods(both, DRAIN, "learner-0")
    assert (hub.marks(), far.marks()) == (set(), {"Node node-a"})
    both.heal(0)
    assert not far.marks()


def test_a_missing_right_names_its_cluster(both, far):
    far.forbidden.add(("create", "pods/exec"))
    assert mentions(both.refusal(KILL), "create pods/exec", "diloco", "dc-a")


@pytest.mark.integration
def test_every_context_is_locked_and_released(hub, far, monkeypatch, tmp_path):
    with kubeconfig(tmp_path, hub, far=far):
        monkeypatch.chdir(tmp_path)
        far.is_restricted = True
        line = "run datacenter-partition --injector kubernetes --context fake --context far "
        line += "--partition filter"
        result = CliRunner().invoke(chaos.command, line.split(), standalone_mode=False)
    assert isinstance(result.exception, UsageError)
    assert mentions(str(result.exception), "enforce=privileged", "diloco", "far")
    for fake in (hub, far):
        assert "POST /apis/coordination.k8s.io/v1/namespaces/diloco/leases" in fake.asked
        assert not fake.objects["Lease"]


# -- partitions -----------------------------------------------------------------------------------


def test_filters_isolate_a_standby_and_an_island_until_healed(both, hub, far):
    cut(both, ("synchronizer-1", "learner-0"))
    standby, pods = hub.pod("synchronizer-1"), island(far, 0)
    others = {address(x) for x in hub.objects["Pod"].values() if x is not standby}
    assert applied(hub) == {
        "synchronizer-1": {
            "deny": sorted({*others, "redis", "synchronizer-0"}),
            "allow": [address(standby), "synchronizer-1"],
            "remote_ports": [6379, 50051],
            "local_ports": [50051],
            "direction": "both",
        }
    }
    rules = {
        "deny": ["redis", "synchronizer-0"],
        "allow": [*sorted(map(address, pods)), "synchronizer-1"],
        "remote_ports": [6379, 50051],
        "local_ports": [],
        "direction": "both",
    }
    assert applied(far) == dict.fromkeys(names_of(pods), rules)
    assert not hub.marks() | far.marks()
    both.heal(0)
    assert (removed(hub), removed(far)) == ({"synchronizer-1"}, set(names_of(pods)))


def test_a_synchronizer_keeps_shards_that_it_dials_at_their_services(both, hub):
    listed = {"name": "DILOCO_SHARD_ADDRESSES", "value": "$(POD_NAME)-shard-0:50051"}
    hub.pod("synchronizer-0")["spec"]["containers"][0]["env"].insert(0, listed)
    cut(both, ("synchronizer-0",), ("synchronizer-1",))
    assert "synchronizer-0-shard-0" in applied(hub)["synchronizer-0"]["allow"]


def test_remote_learners_in_neither_group_keep_their_leader(both, hub):
    cut(both, ("synchronizer-0",), ("synchronizer-1",))
    rules = applied(hub)["synchronizer-0"]
    assert rules["deny"] == [address(hub.pod("synchronizer-1")), "synchronizer-1"]
    assert rules["local_ports"] == []


def test_the_leader_is_cut_off_from_the_sites_of_another_cluster_only(both, hub):
    refuse_impossible(both, load_scenario("leader-cut-off"))
    cut(both, ("synchronizer-0",), ("learner-0", "learner-1"))
    rules = applied(hub)["synchronizer-0"]
    assert {address(hub.pod(x)) for x in ("synchronizer-1", "redis-0")} <= set(rules["allow"])
    assert rules["local_ports"] == [50051]


def test_an_exact_cut_is_refused_if_it_would_cut_off_a_standby_in_another_cluster(
    both, clusters, monkeypatch
):
    def cluster_of_process(_, name):
        return clusters[name == "synchronizer-1" or name.startswith("learner")]

    monkeypatch.setattr(KubernetesFleet, "cluster", cluster_of_process)
    monkeypatch.setattr(FilterPartition, "refusal", lambda _: "")
    with pytest.raises(UsageError, match="the hub spans several clusters"):
        refuse_impossible(both, load_scenario("leader-cut-off"))
    refuse_impossible(both, load_scenario("one-way-partition"))


def test_filters_follow_replaced_pods(both, hub):
    cut(both, ("synchronizer-1", "redis"))
    [container] = hub.pod("redis-0")["spec"]["ephemeralContainers"]
    assert container["image"] == hub.pod("synchronizer-0")["spec"]["containers"][0]["image"]
    hub.renew(hub.pod("redis-0"))
    new = hub.pod("redis-0")
    hub.executed.clear()
    wait_for(lambda: both.look() and len(applied(hub)) == 2, "both have new rules")
    assert address(new) in applied(hub)["synchronizer-1"]["allow"]
    assert len(new["spec"]["ephemeralContainers"]) == 1


@pytest.mark.parametrize(
    ("state", "answer", "words"),
    [
        ({"waiting": {"reason": "ErrImagePull"}}, (0, ""), "pod synchronizer-1: ErrImagePull"),
        ({"terminated": {"exitCode": 1, "message": "no nf_tables\n"}}, (0, ""), ": no nf_tables"),
        ({"running": {}}, (1, "no NET_ADMIN\n"), "cannot apply .*: no NET_ADMIN"),
    ],
)
def test_a_filter_that_fails_is_an_error(both, hub, monkeypatch, *, state, answer, words):
    monkeypatch.setattr(filters, "_START_S", 0.0)
    hub.ephemeral_state, hub.answers[" apply "] = state, lambda _: answer
    with pytest.raises(DilocoError, match=words):
        cut(both, ("synchronizer-1",))
    assert both.heal_all() == []


def test_a_filter_whose_container_was_killed_is_not_called_healed(both, hub):
    cut(both, ("synchronizer-1",))
    [status] = hub.pod("synchronizer-1")["status"]["ephemeralContainerStatuses"]
    status["state"] = {"terminated": {"exitCode": 137}}
    [problem] = both.heal_all()
    assert mentions(problem, "delete pod synchronizer-1", "diloco", "hub")
    hub.renew(hub.pod("synchronizer-1"))
    assert both.heal_all() == []


def test_the_next_experiment_removes_a_filter(both, hub, clusters):
    cut(both, ("synchronizer-1",))
    lines = []
    clear_up(clusters[0], lines.append)
    assert removed(hub) == {"synchronizer-1"}
    assert len(lines) == 1


def test_policies_are_used_if_one_cluster_refuses_the_filter(both, hub, far):
    far.is_restricted = True
    cut(both, ("synchronizer-1", "learner-0"))
    for fake, pods in ((hub, [hub.pod("synchronizer-1")]), (far, island(far, 0))):
        assert "diloco-chaos-0" in fake.objects["NetworkPolicy"]
        assert [x for x in fake.objects["Pod"].values() if CUT in x["metadata"]["labels"]] == pods
        assert not applied(fake)
    both.heal(0)
    assert not hub.marks() | far.marks()


@pytest.mark.parametrize("spared", ["learner-0", "redis-0", "synchronizer-1"])
def test_a_pod_that_has_gone_does_not_count_as_admitting_the_filter(fake, cluster, spared):
    fleet = KubernetesFleet([cluster])
    fleet.refresh()
    for hostname in {x["spec"]["hostname"] for x in fake.objects["Pod"].values()} - {spared}:
        fake.end(hostname)
    assert "violates PodSecurity" in FilterPartition.refusal(fleet)
