"""The chart fits a platform's rules for pods, a hub without DNS names, and islands that shrink."""

import json

import pytest

from tests.support.deploy.chart import CHART, helm_template, render, render_text
from tests.support.deploy.manifests import environment, name_of, of_kind, pods, walk

pytestmark = pytest.mark.integration

CLUSTERS = {
    "datacenters": {"a": 1},
    "tls": {"mode": "secrets"},
    "synchronizer": {"shards": 2},
    "caretaker": {"enabled": True},
}
HUB = CLUSTERS | {"role": "hub", "router": {"enabled": True}}
SITE = CLUSTERS | {"role": "datacenter", "datacenter": "a", "relay": {"enabled": True}}
ADDRESSES = {"hub": {"addresses": ["192.0.2.1", "one.example.com"]}}
WORKLOADS = ("learner", "synchronizer", "evaluator", "redis", "relay", "router", "caretaker")


def by_component(resources):
    return {x.labels[0]["app.kubernetes.io/component"]: x for x in pods(resources)}


def test_every_pod_takes_the_common_fields_and_then_its_own():
    arbitrary_user = dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"))
    common = {
        "podLabels": {"team": "ml", "own": "none"},
        "podSpec": {"priorityClassName": "batch", "securityContext": arbitrary_user},
        "priorityClasses": True,
    }
    found = {}
    for values in (HUB, SITE | ADDRESSES):
        own = {
            x: values.get(x, {}) | {"podLabels": {"own": x}, "podSpec": {"runtimeClassName": x}}
            for x in WORKLOADS
        }
        found |= by_component(render(**values | common | own))
    assert found.keys() == {*WORKLOADS, "shard"}
    for component, pod in found.items():
        source = "synchronizer" if component == "shard" else component
        assert (pod.labels[0]["team"], pod.labels[0]["own"]) == ("ml", source)
        assert (pod.spec["priorityClassName"], pod.spec["runtimeClassName"]) == ("batch", source)
        assert pod.spec["securityContext"].keys().isdisjoint(arbitrary_user)
        assert pod.spec["securityContext"]["runAsNonRoot"]


def test_a_pod_spec_adds_to_the_charts_and_replaces_the_job():
    terms = [{"matchExpressions": [{"key": "pool", "operator": "Exists"}]}]
    pool = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    spot, mount = {"key": "spot", "operator": "Exists"}, {"name": "tmp", "mountPath": "/scratch"}
    spec = {
        "affinity": {"nodeAffinity": pool},
        "tolerations": [spot],
        "securityContext": {"runAsUser": 1000650000},
        "containers": [{"name": "learner", "workingDir": "/app", "volumeMounts": [mount]}],
    }
    old, new = (by_component(render(learner={"gpus": 1, **x})) for x in ({}, {"podSpec": spec}))
    expected = old["learner"].spec
    expected["affinity"]["nodeAffinity"] = pool
    expected["tolerations"].append(spot)
    expected["securityContext"]["runAsUser"] = 1000650000
    expected["containers"][0]["workingDir"] = "/app"
    expected["containers"][0]["volumeMounts"].append(mount)
    assert new["learner"].spec == expected
    assert new["learner"].name != old["learner"].name
    assert new["synchronizer"] == old["synchronizer"]


def test_servers_with_an_ip_address_get_their_names_from_the_pods_hosts_file():
    resources = render(**SITE, **ADDRESSES, router={"enabled": True, "address": "192.0.2.9"})
    shards = [f"synchronizer-{x}-shard-{y}" for x in range(2) for y in range(2)]
    for component in ("learner", "relay"):
        pod = by_component(resources)[component]
        assert pod.spec["hostAliases"] == [
            {"ip": "192.0.2.1", "hostnames": ["synchronizer-0"]},
            {"ip": "192.0.2.9", "hostnames": shards},
        ]
        assert environment(pod.spec["containers"][0])["GRPC_DNS_RESOLVER"] == "native"
    assert [*walk(resources, "externalName")] == ["one.example.com"]


@pytest.mark.parametrize(("least", "shrinks"), [(0, False), (2, True), (3, False)])
def test_an_island_that_may_shrink_completes_with_its_first_pod(least, shrinks):
    values = {"image": "a:1", "command": "torchrun train.py", "run": {"data_mode": "leases"}}
    values |= {"learners": 1, "learner": {"pods": 3, "minPods": least}}
    resources = render_text(json.dumps(values), version="1.31.0")
    [job] = (x["spec"] for x in of_kind(resources, "Job") if "learner" in name_of(x))
    variables = environment(job["template"]["spec"]["containers"][0])
    assert variables["PET_NNODES"] == "3"
    assert variables.get("DILOCO_MIN_NODES") == ("2" if shrinks else None)
    assert [*walk(job, "succeededIndexes")] == ["0"] * shrinks


def test_helm_has_no_symbolic_link_to_warn_of():
    assert not any(x.is_symlink() for x in CHART.rglob("*"))
    assert helm_template("image: a:1").stderr == ""
