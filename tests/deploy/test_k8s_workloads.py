"""Each check of the workloads catches its fault in a release of the chart."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.support.deploy import k8s_workload_checks as checks
from tests.support.deploy.chart import render, with_plain_names
from tests.support.deploy.chart_values import CERT_MANAGER
from tests.support.deploy.manifests import Resource, example, find, jobs_of, of_kind, pods

pytestmark = pytest.mark.integration


def pod(resources: list[Resource], role: str) -> Any:
    return next(x.spec for x in pods(resources) if checks.role(x) == role)


def container(resources: list[Resource], role: str) -> Any:
    return pod(resources, role)["containers"][0]


def spec(resources: list[Resource], kind: str, name: str) -> Any:
    return find(resources, kind, name)["spec"]


def job(resources: list[Resource]) -> Any:
    return jobs_of(find(resources, "Job", "learner-0"))[0]


SYNCHRONIZER = "StatefulSet/synchronizer/synchronizer"
Break = Callable[[list[Resource]], object]
BREAKS: dict[str, tuple[Callable[[list[Resource]], Any], Break]] = {
    "Job/learner-0/prepare looks for its image elsewhere though its node has it": (
        checks.starting,
        lambda x: pod(x, "learner")["initContainers"][-1].update(imagePullPolicy="Always"),
    ),
    "StatefulSet/redis gets a variable for every Service": (
        checks.starting,
        lambda x: pod(x, "redis").pop("enableServiceLinks"),
    ),
    "Job/evaluator: a first process hears no SIGTERM before it has a handler": (
        checks.starting,
        lambda x: pod(x, "evaluator").pop("shareProcessNamespace"),
    ),
    "Job/learner-0 has no priority, or one that nobody makes": (
        checks.starting,
        lambda x: [x.remove(y) for y in of_kind(x, "PriorityClass")],
    ),
    "StatefulSet/synchronizer may not read its volumes": (
        checks.starting,
        lambda x: pod(x, "synchronizer")["securityContext"].pop("fsGroup"),
    ),
    "Job/evaluator/evaluator: nobody asks whether it is ready": (
        checks.probes,
        lambda x: container(x, "evaluator").pop("readinessProbe"),
    ),
    "Job/learner-0/learner would lose its work for being slow": (
        checks.probes,
        lambda x: container(x, "learner").update(livenessProbe={"exec": {"command": ["true"]}}),
    ),
    "StatefulSet/redis/redis has no startupProbe": (
        checks.probes,
        lambda x: container(x, "redis").pop("startupProbe"),
    ),
    "StatefulSet/synchronizer/synchronizer: startupProbe is less patient than 300 s": (
        checks.probes,
        lambda x: container(x, "synchronizer")["startupProbe"].pop("failureThreshold"),
    ),
    "StatefulSet/synchronizer/synchronizer: livenessProbe asks for more than whether it answers": (
        checks.probes,
        lambda x: container(x, "synchronizer")["livenessProbe"]["httpGet"].update(path="/readyz"),
    ),
    "StatefulSet/synchronizer/synchronizer is ready though its store is behind": (
        checks.probes,
        lambda x: container(x, "synchronizer")["readinessProbe"]["httpGet"].update(path="/healthz"),
    ),
    "StatefulSet/redis selects the pods of ['StatefulSet/synchronizer'], or not its own": (
        checks.stateful,
        lambda x: spec(x, "StatefulSet", "redis")["selector"]["matchLabels"].update(
            {checks.ROLE: "synchronizer"}
        ),
    ),
    "StatefulSet/synchronizer: there is no Service sync": (
        checks.stateful,
        lambda x: spec(x, "StatefulSet", "synchronizer").update(serviceName="sync"),
    ),
    "StatefulSet/synchronizer may lose its volumes with its pods": (
        checks.stateful,
        lambda x: spec(x, "StatefulSet", "synchronizer").pop(
            "persistentVolumeClaimRetentionPolicy"
        ),
    ),
    "Service/redis selects pods of several workloads": (
        checks.stateful,
        lambda x: spec(x, "Service", "redis")["selector"].pop(checks.ROLE),
    ),
    "Service/synchronizer-1 does not lead to one pod alone": (
        checks.stateful,
        lambda x: spec(x, "Service", "synchronizer-1")["selector"].pop(
            "statefulset.kubernetes.io/pod-name"
        ),
    ),
    "Service/synchronizer-0 hides those that are not ready, of whom it is asked who leads": (
        checks.stateful,
        lambda x: spec(x, "Service", "synchronizer-0").pop("publishNotReadyAddresses"),
    ),
    "Job/learner-0: volume tmp may fill its node": (
        checks.volumes,
        lambda x: pod(x, "learner")["volumes"][1].update(emptyDir={}),
    ),
    "StatefulSet/synchronizer: volume key is readable for others": (
        checks.volumes,
        lambda x: [y["secret"].pop("defaultMode") for y in pod(x, "synchronizer")["volumes"]
                   if "secret" in y],
    ),
    "StatefulSet/synchronizer would be evicted before its volumes are full": (
        checks.volumes,
        lambda x: container(x, "synchronizer")["resources"]["limits"].update(
            {"ephemeral-storage": "1Gi"}
        ),
    ),
    "StatefulSet/synchronizer/synchronizer may write to key": (
        checks.volumes,
        lambda x: [y.pop("readOnly", None) for y in container(x, "synchronizer")["volumeMounts"]],
    ),
    "Job/learner-0 is not spread over nodes and zones": (
        checks.spreading,
        lambda x: pod(x, "learner")["topologySpreadConstraints"].pop(),
    ),
    "Job/learner-0 is not spread where nodes have no zone": (
        checks.spreading,
        lambda x: pod(x, "learner").pop("affinity"),
    ),
    "StatefulSet/redis may be on the node of synchronizer": (
        checks.spreading,
        lambda x: pod(x, "redis").pop("affinity"),
    ),
    "Job/learner-0 starts a learner whose pod has not ended": (
        checks.jobs,
        lambda x: job(x).pop("podReplacementPolicy"),
    ),
    "Job/learner-0: its pods do not know which learner they are": (
        checks.jobs,
        lambda x: job(x).pop("completionMode"),
    ),
    "Job/learner-0: a rule is about other codes than it names": (
        checks.jobs,
        lambda x: job(x)["podFailurePolicy"]["rules"][1]["onExitCodes"].update(operator="NotIn"),
    ),
    "RoleBinding/diloco-chaos: there is no Role nobody": (
        checks.accounts,
        lambda x: find(x, "RoleBinding", "diloco-chaos")["roleRef"].update(name="nobody"),
    ),
    "ClusterRoleBinding/diloco-chaos-nodes: there is no ServiceAccount diloco-chaos": (
        checks.accounts,
        lambda x: x.remove(find(x, "ServiceAccount", "diloco-chaos")),
    ),
    "port 50051 from Job/learner-0 to StatefulSet/synchronizer is open at one end alone": (
        checks.both_ends,
        lambda x: x.remove(find(x, "NetworkPolicy", "learner")),
    ),
    "port 6379 from StatefulSet/synchronizer to StatefulSet/redis is open at one end alone": (
        checks.both_ends,
        lambda x: x.remove(find(x, "NetworkPolicy", "redis")),
    ),
    "StatefulSet/redis/redis: readinessProbe asks nobody": (
        checks.probes,
        lambda x: container(x, "redis")["readinessProbe"].pop("exec"),
    ),
    "StatefulSet/synchronizer/synchronizer: /etc/diloco/key/key is in no volume": (
        checks.files,
        lambda x: [z.update(path="secret") for y in pod(x, "synchronizer")["volumes"]
                   for z in y.get("secret", {}).get("items", [])],
    ),
    f"{SYNCHRONIZER}: /etc/diloco/tls/synchronizer-1/ca.crt is in no volume": (
        checks.files,
        lambda x: [y["projected"]["sources"].pop() for y in pod(x, "synchronizer")["volumes"]
                   if "projected" in y],
    ),
    "StatefulSet/synchronizer/synchronizer: /var/lib/diloco/store is in no volume": (
        checks.files,
        lambda x: [y.update(value="/var/lib/diloco/store") for y in
                   container(x, "synchronizer")["env"] if y["name"] == "DILOCO_STORE"],
    ),
    "Job/learner-0/learner: /etc/diloco/tls/tls.key is in no volume": (
        checks.files,
        lambda x: [y["secret"]["items"].pop(1)
                   for y in pod(x, "learner")["volumes"] if "secret" in y],
    ),
    "StatefulSet/redis/redis: /etc/redis-tls/tls.crt is in no volume": (
        checks.files,
        lambda x: [y.update(mountPath="/etc/redis") for y in container(x, "redis")["volumeMounts"]
                   if y["name"] == "tls"],
    ),
    "Job/evaluator: nobody prepares the folder of the run": (
        checks.files,
        lambda x: pod(x, "evaluator").pop("initContainers"),
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", BREAKS)
def test_workloads_that_would_not_run_are_caught(what: str) -> None:
    check, broken = BREAKS[what]
    values = CERT_MANAGER | {"priorityClasses": True, "caretaker": {"enabled": False}}
    resources = with_plain_names(render(**values))
    resources += example("chaos/access.yaml") + example("chaos/nodes.yaml")
    assert list(check(resources)) == []
    broken(resources)
    assert what in list(check(resources))
