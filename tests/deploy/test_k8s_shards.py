"""The chart's shards: addresses, volumes, network policies, placement and the budget."""

import pytest

from synchronizer_server.settings import ServerSettings
from tests.support.deploy.chart import render, with_plain_names
from tests.support.deploy.chart_values import CERT_MANAGER
from tests.support.deploy.manifests import (
    Labels,
    Resource,
    environment,
    find,
    matches,
    of_kind,
    pods,
    walk,
)

pytestmark = pytest.mark.integration


SYNCHRONIZERS = ("synchronizer-0", "synchronizer-1")
POD_NAME = "statefulset.kubernetes.io/pod-name"


def sharded(count: int = 2) -> list[Resource]:
    return with_plain_names(render(**CERT_MANAGER, learners=1, synchronizer={"shards": count}))


def container_of(resources: list[Resource], name: str) -> Resource:
    return find(resources, "StatefulSet", name)["spec"]["template"]["spec"]["containers"][0]


def labels_by_pod(resources: list[Resource]) -> dict[str, Labels]:
    """The pods of a Job share one entry, under its name."""
    return {
        labels.get(POD_NAME, pod.name.partition("/")[2]): labels
        for pod in pods(resources)
        for labels in pod.labels
    }


def is_allowed(resources: list[Resource], pod: Labels, way: str, peer: Labels) -> bool:
    return any(
        matches(allowed["podSelector"], peer)
        for policy in of_kind(resources, "NetworkPolicy")
        if matches(policy["spec"]["podSelector"], pod)
        for rule in policy["spec"].get(way, [])
        if {"protocol": "TCP", "port": 50051} in rule.get("ports", ())
        for allowed in rule["from" if way == "ingress" else "to"]
        if "podSelector" in allowed
    )


@pytest.mark.parametrize("name", SYNCHRONIZERS)
@pytest.mark.parametrize("count", [2, 3])
def test_a_synchronizer_lists_every_pod_of_its_stateful_set(count, name) -> None:
    resources = sharded(count)
    listed = environment(container_of(resources, "synchronizer"))["DILOCO_SHARD_ADDRESSES"]
    addresses = ServerSettings(shard_addresses=listed.replace("$(POD_NAME)", name)).shards
    spec = find(resources, "StatefulSet", f"{name}-shard")["spec"]
    hosts = [f"{name}-shard-{index}.{spec['serviceName']}" for index in range(spec["replicas"])]
    assert addresses == tuple(f"{host}:50051" for host in hosts)
    assert len(addresses) == count
    service = find(resources, "Service", spec["serviceName"])["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    [claim] = spec["volumeClaimTemplates"]
    shard = container_of(resources, f"{name}-shard")
    [mount] = [x for x in shard["volumeMounts"] if x["name"] == claim["metadata"]["name"]]
    assert environment(shard)["DILOCO_STORE"].startswith(f"{mount['mountPath']}/")


@pytest.mark.parametrize("name", SYNCHRONIZERS)
def test_shards_mount_a_certificate_for_their_names(name: str) -> None:
    resources = sharded(3)
    spec = find(resources, "StatefulSet", f"{name}-shard")["spec"]
    certificate = find(resources, "Certificate", f"{name}-shard")["spec"]
    assert [*walk(spec, "secretName")] == [certificate["secretName"]]
    assert certificate["dnsNames"] == [f"{name}-shard-{i}.{spec['serviceName']}" for i in range(3)]
    assert certificate["uris"] == [f"spiffe://diloco/synchronizer/{name}-shard"]
    assert {"server auth", "client auth"} <= {*certificate["usages"]}


@pytest.mark.parametrize("name", SYNCHRONIZERS)
def test_a_shard_is_connected_only_with_those_that_need_it(name: str) -> None:
    resources = sharded()
    everybody = labels_by_pod(resources)
    shard, shards = everybody[f"{name}-shard-1"], {x for x in everybody if "shard" in x}

    def reaches(client: Labels, server: Labels) -> bool:
        ends = ((client, "egress", server), (server, "ingress", client))
        return all(is_allowed(resources, *end) for end in ends)

    clients = {x for x, labels in everybody.items() if reaches(labels, shard)}
    assert clients == {"learner-0", "evaluator", name, *shards}
    assert {x for x, labels in everybody.items() if reaches(shard, labels)} == shards


@pytest.mark.parametrize(("name", "other"), [SYNCHRONIZERS, SYNCHRONIZERS[::-1]])
def test_shards_avoid_the_nodes_of_the_other_replica_most(name: str, other: str) -> None:
    resources = sharded()
    [terms] = walk(
        find(resources, "StatefulSet", f"{name}-shard"),
        "preferredDuringSchedulingIgnoredDuringExecution",
    )
    selectors = [x["podAffinityTerm"]["labelSelector"] for x in terms if x["weight"] == 100]
    everybody = labels_by_pod(resources)
    avoided = {x for x in everybody for selector in selectors if matches(selector, everybody[x])}
    assert avoided == {other, f"{other}-shard-0", f"{other}-shard-1"}


def test_one_budget_covers_synchronizers_and_shards() -> None:
    """The API refuses to evict a pod that two budgets select."""
    resources = sharded()
    for name, labels in labels_by_pod(resources).items():
        budgets = of_kind(resources, "PodDisruptionBudget")
        found = [x["metadata"]["name"] for x in budgets if matches(x["spec"]["selector"], labels)]
        assert (found == ["synchronizer"]) == name.startswith("synchronizer"), name
    noticing = container_of(resources, "synchronizer")["readinessProbe"]
    probe = container_of(resources, "synchronizer-0-shard")["readinessProbe"]
    assert probe["initialDelaySeconds"] > noticing["periodSeconds"] * noticing["failureThreshold"]
