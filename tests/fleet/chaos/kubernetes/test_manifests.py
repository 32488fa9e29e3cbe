"""The chaos Role and the Chaos Mesh workflows match the injector and the shipped scenarios."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from diloco_fleet.admin.kubernetes.cluster import _GROUPS, Cluster, grpc_port
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.kubernetes import injector as kubernetes_injector
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet, shares_processes
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from diloco_fleet.chaos.kubernetes.lease import LEASE
from diloco_fleet.chaos.kubernetes.policies import CUT, RIGHTS
from diloco_fleet.chaos.scenario import FaultKind
from diloco_fleet.chaos.scenario_file import ON_FILES, SHIPPED, load_scenario
from diloco_fleet.chaos.targets import is_shard
from tests.support.chaos.bench import CUT as CUT_OFF
from tests.support.chaos.bench import FREEZE, NO_REDIS
from tests.support.chaos.fake_cluster import NOWHERE, FakeCluster
from tests.support.deploy.chart import render
from tests.support.deploy.manifests import K8S, example, find, of_kind, pods, walk

IN_CLUSTERS: Final = [name for name in SHIPPED if name not in ON_FILES]
MESH: Final = K8S / "examples/chaos/mesh"
SHARED_REDIS: Final = {"podSpec": {"shareProcessNamespace": True}}
KINDS: Final = {
    "container-kill": FaultKind.KILL,
    "pod-failure": FaultKind.REDIS_LOSS,
    "partition": FaultKind.PARTITION,
    "bandwidth": FaultKind.BANDWIDTH,
}
BODIES: Final = {
    "PodChaos": "podChaos",
    "NetworkChaos": "networkChaos",
    "StressChaos": "stressChaos",
}


def documents(path: Path) -> list[dict[str, Any]]:
    return list(yaml.safe_load_all(path.read_text(encoding="utf-8")))


def rules(name: str, kind: str) -> list[dict[str, Any]]:
    [role] = of_kind(example(f"chaos/{name}.yaml"), kind)
    found: list[dict[str, Any]] = role["rules"]
    return found


def granted(rules: list[dict[str, Any]], verb: str, resource: str, group: str) -> bool:
    return any(
        verb in rule["verbs"] and resource in rule["resources"] and group in rule["apiGroups"]
        for rule in rules
    )


def test_the_role_grants_whatever_is_asked_for() -> None:
    found = rules("access", "Role")
    wanted = [*kubernetes_injector._WATCHING, "create pods/portforward", *RIGHTS]
    wanted += [x for rights in kubernetes_injector._RIGHTS.values() for x in rights]
    wanted += ["patch statefulsets"]
    nodes = rules("nodes", "ClusterRole")
    for verb, resource in map(str.split, wanted):
        role = nodes if resource == "nodes" else found
        assert granted(role, verb, resource, _GROUPS.get(resource, "")), (verb, resource)
    [lease] = [
        x["resourceNames"] for x in found if "get" in x["verbs"] and "leases" in x["resources"]
    ]
    assert lease == [LEASE]


@pytest.mark.integration
def test_the_shipped_fleet_is_known_by_its_names_and_what_it_writes_is_found(
    fake: FakeCluster, cluster: Cluster
) -> None:
    fake.lay_out(render(learners=3, redis=SHARED_REDIS))
    fleet = KubernetesFleet([cluster])
    learners = {f"learner-{index}" for index in range(3)}
    synchronizers = {"synchronizer-0", "synchronizer-1"}
    assert fleet.names == learners | synchronizers | {"redis", "evaluator"}
    assert {grpc_port(fleet.pod(name)) for name in synchronizers} == {50051}
    for name in fleet.names:
        assert shares_processes(fleet.pod(name)), name
    fleet.collect(fleet.names)
    read = {command[-1].split(" in ")[1].partition(";")[0] for _, command in fake.executed}
    journal, metrics = "/var/lib/diloco/state/journal.jsonl", "/var/lib/diloco/run/metrics/*.jsonl"
    assert read == {f"{x}.[0-9]* {x}" for x in (journal, metrics)}, "the rotated files first"
    assert len(fake.executed) == len(fleet.names) - 1, "of all but Redis"


@pytest.mark.integration
def test_shards_of_the_chart_have_the_names_of_diloco_run_and_can_be_killed(
    fake: FakeCluster, cluster: Cluster
) -> None:
    fake.lay_out(render(synchronizer={"shards": 2}))
    fleet = KubernetesFleet([cluster])
    assert {x: fleet.pod(x)["metadata"]["name"] for x in fleet.names if is_shard(x)} == {
        "shard-0": "synchronizer-0-shard-0",
        "shard-1": "synchronizer-0-shard-1",
        "shard-0-replica-1": "synchronizer-1-shard-0",
        "shard-1-replica-1": "synchronizer-1-shard-1",
    }
    scenario, pod_injector = load_scenario("shard-kill"), KubernetesInjector([cluster], NOWHERE)
    refuse_impossible(pod_injector, scenario)
    pod_injector.begin(Begin(number=0, fault=scenario.faults[0], groups=(("shard-0-replica-1",),)))
    [(pod, command)] = fake.executed
    assert (pod, command[-2:]) == ("synchronizer-1-shard-0", ["KILL", "diloco-synchron"])
    fleet.refresh()
    assert {name for name, count in fleet.sample().restarts.items() if count} == {
        "shard-0-replica-1"
    }


@pytest.mark.integration
@pytest.mark.parametrize("shards", [1, 2])
def test_the_chart_lets_its_fleet_be_cut_and_frozen(
    fake: FakeCluster, cluster: Cluster, shards: int
) -> None:
    resources = render(synchronizer={"shards": shards}, redis=SHARED_REDIS)
    fake.lay_out(resources)
    pod_injector = KubernetesInjector([cluster], NOWHERE)
    assert [pod_injector.refusal(fault) for fault in (CUT_OFF, FREEZE, NO_REDIS)] == [""] * 3
    del find(resources, "NetworkPolicy", "learner")["spec"]["podSelector"]["matchExpressions"]
    assert CUT in KubernetesInjector([cluster], NOWHERE).refusal(CUT_OFF)


# -- Chaos Mesh -----------------------------------------------------------------------------------


def workflow(name: str) -> tuple[str, dict[str, dict[str, Any]]]:
    [found] = documents(MESH / f"{name}.yaml")
    assert (found["kind"], found["metadata"]["name"]) == ("Workflow", name)
    return found["spec"]["entry"], {x["name"]: x for x in found["spec"]["templates"]}


def seconds(template: dict[str, Any]) -> int:
    return int(template["deadline"].removesuffix("s"))


def injections(
    templates: dict[str, dict[str, Any]], name: str, at_s: int = 0
) -> Iterator[tuple[int, dict[str, Any]]]:
    """Lists every injection of a template with its time."""
    template = templates[name]
    kind = template["templateType"]
    if kind in {"Serial", "Parallel"}:
        for child in template["children"]:
            yield from injections(templates, child, at_s)
            at_s += seconds(templates[child]) if kind == "Serial" else 0
    elif kind != "Suspend":
        yield at_s, template


def what(template: dict[str, Any]) -> FaultKind:
    if template["templateType"] == "StressChaos":
        return FaultKind.FREEZE
    return KINDS[template[BODIES[template["templateType"]]]["action"]]


def test_every_shipped_scenario_has_its_manifest() -> None:
    assert {path.stem for path in MESH.glob("*.yaml")} == set(IN_CLUSTERS)


@pytest.mark.parametrize("name", IN_CLUSTERS)
def test_manifest_injects_at_the_times_of_its_scenario(name: str) -> None:
    scenario = load_scenario(name)
    entry, templates = workflow(name)
    assert seconds(templates[entry]) == scenario.duration_s
    found, by_chance = set(), set()
    for at_s, template in injections(templates, entry):
        if template["templateType"] == "Schedule":
            by_chance.add(float(template["schedule"]["schedule"].split()[1].removesuffix("s")))
        else:
            kind = what(template)
            lasts = None if kind is FaultKind.KILL else float(seconds(template))
            found.add((kind, float(at_s), lasts))
    planned = {(x.fault, at_s, x.duration_s) for x in scenario.faults for at_s in x.at_s}
    assert found == planned
    assert by_chance == {x.mtbf_s for x in scenario.faults if x.mtbf_s is not None}


@pytest.mark.parametrize("name", IN_CLUSTERS)
def test_manifest_targets_only_the_fleet_and_has_a_deadline(name: str) -> None:
    entry, templates = workflow(name)
    used = {entry}
    for template in templates.values():
        assert seconds(template) > 0
        used.update(template.get("children", ()))
        body = template.get("schedule", template)
        for key in set(BODIES.values()) & set(body):
            targets = [body[key], *filter(None, [body[key].get("target")])]
            for target in targets:
                selector = target["selector"]
                assert selector["namespaces"] == ["diloco"]
                assert selector["labelSelectors"]["app.kubernetes.io/part-of"] == "decoupled-diloco"
    assert used == set(templates)


@pytest.mark.integration
def test_manifests_select_pods_by_the_labels_of_the_chart() -> None:
    values = {"synchronizer": {"shards": 2}, "relay": {"enabled": True}}
    fleet = list(pods(render(**values)))
    for name in IN_CLUSTERS:
        for labels in walk(workflow(name)[1], "labelSelectors"):
            assert any(pod.matches({"matchLabels": labels}) for pod in fleet), (name, labels)
