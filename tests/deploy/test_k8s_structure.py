"""The chart's network policies hold together, and each structural check catches its fault."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.support.deploy import k8s_checks
from tests.support.deploy.chart import render, with_plain_names
from tests.support.deploy.chart_values import CASES, CERT_MANAGER, ISLANDS, MONITORING
from tests.support.deploy.manifests import Resource, find, jobs_of, of_kind, pods

pytestmark = pytest.mark.integration


def test_every_network_policy_peer_matches_a_pod() -> None:
    everybody = list(pods(render(synchronizer={"shards": 2}, relay={"enabled": True}, **ISLANDS)))
    for case, values in CASES.items():
        for policy in of_kind(render(**values), "NetworkPolicy"):
            peers = [
                peer
                for way in ("ingress", "egress")
                for rule in policy["spec"].get(way, [])
                for peer in [*rule.get("from", []), *rule.get("to", [])]
                if "podSelector" in peer and "namespaceSelector" not in peer
            ]
            for peer in peers:
                assert any(x.matches(peer["podSelector"]) for x in everybody), (case, policy)


@pytest.mark.parametrize("case", CASES)
def test_everything_is_denied_first(case: str) -> None:
    resources = render(**CASES[case])
    spec = find(resources, "NetworkPolicy", "deny-all")["spec"]
    assert sorted(spec["policyTypes"]) == ["Egress", "Ingress"]
    assert not {"ingress", "egress"} & {*spec}
    assert all(pod.matches(spec["podSelector"]) for pod in pods(resources))


def pod_of(resources: list[Resource], component: str) -> Any:
    label = {"matchLabels": {"app.kubernetes.io/component": component}}
    return next(pod.spec for pod in pods(resources) if pod.matches(label))


def learner_job(resources: list[Resource]) -> Any:
    return jobs_of(find(resources, "Job", "learner-0"))[0]


def service(resources: list[Resource], name: str = "synchronizer-0") -> Any:
    return find(resources, "Service", name)["spec"]


def budget(resources: list[Resource]) -> Any:
    return find(resources, "PodDisruptionBudget", "redis")["spec"]


def role(kind: str, **rule: list[str]) -> Resource:
    return {"kind": kind, "metadata": {"name": "any", "namespace": "diloco"}, "rules": [rule]}


Break = Callable[[list[Resource]], object]
BREAKS: dict[str, tuple[str, Break]] = {
    "Service/synchronizer-0 selects no pod": (
        "selectors",
        lambda x: service(x)["selector"].update({"app.kubernetes.io/component": "sync"}),
    ),
    "StatefulSet/synchronizer is spread by labels that it does not have": (
        "selectors",
        lambda x: pod_of(x, "synchronizer")["topologySpreadConstraints"][0]["labelSelector"][
            "matchLabels"
        ].update(a="b"),
    ),
    "ServiceMonitor/synchronizer selects 0 Services": (
        "selectors",
        lambda x: find(x, "Service", "synchronizer")["metadata"]["labels"].clear(),
    ),
    "Service/synchronizer-0: no container has port http2": (
        "ports",
        lambda x: service(x)["ports"][0].update(targetPort="http2"),
    ),
    "StatefulSet/redis: nobody uses port extra": (
        "ports",
        lambda x: pod_of(x, "redis")["containers"][0]["ports"].append(
            {"name": "extra", "containerPort": 1}
        ),
    ),
    "NetworkPolicy/redis lets in to port 6380, which nobody has": (
        "ports",
        lambda x: find(x, "NetworkPolicy", "redis")["spec"]["ingress"][0]["ports"][0].update(
            port=6380
        ),
    ),
    "NetworkPolicy/learner lets out to everybody, or everywhere": (
        "ports",
        lambda x: find(x, "NetworkPolicy", "learner")["spec"]["egress"].append({}),
    ),
    "Job/learner-0 may run as root": (
        "hardening",
        lambda x: pod_of(x, "learner")["securityContext"].pop("runAsUser"),
    ),
    "Job/learner-0/prepare is not hardened": (
        "hardening",
        lambda x: pod_of(x, "learner")["initContainers"][-1].pop("securityContext"),
    ),
    "StatefulSet/redis/redis: image redis has no tag": (
        "hardening",
        lambda x: pod_of(x, "redis")["containers"][0].update(image="redis"),
    ),
    "Job/learner-0/learner asks for more cpu than it may have": (
        "bounds",
        lambda x: pod_of(x, "learner")["containers"][0]["resources"]["requests"].update(cpu="99"),
    ),
    "Job/evaluator/evaluator has no bound for memory": (
        "bounds",
        lambda x: pod_of(x, "evaluator")["containers"][0]["resources"]["limits"].pop("memory"),
    ),
    "PodDisruptionBudget/redis gives both numbers, or none": (
        "budgets",
        lambda x: budget(x).update(minAvailable=0),
    ),
    "PodDisruptionBudget/redis holds up every drain of a node of StatefulSet/redis": (
        "budgets",
        lambda x: (budget(x).pop("maxUnavailable"), budget(x).update(minAvailable=1)),
    ),
    "PodDisruptionBudget/redis holds up every drain of a node of Job/learner-0": (
        "budgets",
        lambda x: budget(x).update(
            selector={"matchLabels": {"app.kubernetes.io/component": "learner"}}
        ),
    ),
    "Job/learner-0: there is no ConfigMap run": (
        "references",
        lambda x: x.remove(find(x, "ConfigMap", "run")),
    ),
    "StatefulSet/redis: Secret synchronizer has no redis-password": (
        "references",
        lambda x: find(x, "Secret", "synchronizer")["data"].pop("redis-password"),
    ),
    "StatefulSet/redis: there is no Secret redis-tls": (
        "references",
        lambda x: x.remove(find(x, "Certificate", "redis")),
    ),
    "Job/learner-0: there is no account learner": (
        "references",
        lambda x: x.remove(find(x, "ServiceAccount", "learner")),
    ),
    "Job/learner-0: there is no volume tls": (
        "references",
        lambda x: pod_of(x, "learner")["volumes"].pop(2),
    ),
    "Job/learner-0/learner: DILOCO_LEARNER_ID needs LEARNER_INDEX before it": (
        "references",
        lambda x: pod_of(x, "learner")["containers"][0]["env"].reverse(),
    ),
    "Certificate/redis has no usages": (
        "custom_resources",
        lambda x: find(x, "Certificate", "redis")["spec"].pop("usages"),
    ),
    "Certificate/redis: there is no issuer nobody": (
        "custom_resources",
        lambda x: find(x, "Certificate", "redis")["spec"]["issuerRef"].update(name="nobody"),
    ),
    "PodMonitor/learner: no pod has port http": (
        "custom_resources",
        lambda x: find(x, "PodMonitor", "learner")["spec"]["podMetricsEndpoints"][0].update(
            port="http"
        ),
    ),
    "ServiceAccount/learner is in no namespace": (
        "rights",
        lambda x: find(x, "ServiceAccount", "learner")["metadata"].pop("namespace"),
    ),
    "Role/any gives more than anybody needs": (
        "rights",
        lambda x: x.append(role("Role", resources=["*"], verbs=["get"])),
    ),
    "ClusterRole/any reaches beyond the namespace": (
        "rights",
        lambda x: x.append(role("ClusterRole", resources=["pods"], verbs=["get"])),
    ),
    "Job/learner-0: a disruption counts as a failure": (
        "failure_policies",
        lambda x: learner_job(x)["podFailurePolicy"]["rules"].reverse(),
    ),
    "Job/learner-0: exit codes [80, 65, 64] are not in order": (
        "failure_policies",
        lambda x: learner_job(x)["podFailurePolicy"]["rules"][1]["onExitCodes"]["values"].reverse(),
    ),
    "Job/learner-0: FailIndex needs backoffLimitPerIndex": (
        "failure_policies",
        lambda x: learner_job(x).pop("backoffLimitPerIndex"),
    ),
}


@pytest.mark.parametrize("what", BREAKS)
def test_inconsistent_manifests_are_caught(what: str) -> None:
    check, broken = BREAKS[what]
    resources = with_plain_names(render(**CERT_MANAGER, **MONITORING, caretaker={"enabled": False}))
    assert what not in list(getattr(k8s_checks, check)(resources))
    broken(resources)
    assert what in list(getattr(k8s_checks, check)(resources))
