"""Checks beyond the Kubernetes schemas. Each check yields descriptions of problems."""

import re
from collections.abc import Iterator
from typing import Any

from tests.support.deploy.manifests import (
    Pod,
    Resource,
    find,
    jobs_of,
    name_of,
    of_kind,
    pods,
    quantity,
    walk,
)

OUTSIDE = {
    "synchronizer",
    "authority",
    "synchronizer-2-tls",
    "synchronizer-2-shard-tls",
    "learner-tls-0",
    "learner-tls-1",
}
"""Secrets that are created manually or by a script, unless the build has them."""

REQUIRED = {
    "Certificate": ("secretName", "issuerRef.name", "issuerRef.kind", "usages", "privateKey"),
    "Issuer": (),
    "Gateway": ("gatewayClassName", "listeners"),
    "TLSRoute": ("parentRefs", "hostnames", "rules"),
    "ServiceMonitor": ("selector.matchLabels", "endpoints", "jobLabel"),
    "PodMonitor": ("selector.matchLabels", "podMetricsEndpoints", "jobLabel"),
    "PrometheusRule": ("groups",),
    "JobSet": ("replicatedJobs", "network.enableDNSHostnames"),
}
"""Fields of custom resources, of which no schema is at hand."""
CLUSTER_WIDE = {"PriorityClass", "ClusterRole", "ClusterRoleBinding"}
"""Kinds that may be in no namespace."""


def selectors(resources: list[Resource]) -> Iterator[str]:
    """Whatever selects pods or Services finds some, and a workload its own."""
    workloads = list(pods(resources))

    def finds(selector: dict[str, Any]) -> bool:
        return any(pod.matches(selector) for pod in workloads)

    for resource in resources:
        kind, spec = resource["kind"], resource.get("spec", {})
        wanted: list[dict[str, Any]] = []
        if kind == "Service" and spec.get("type") != "ExternalName":
            wanted = [{"matchLabels": spec["selector"]}]
        elif kind in ("StatefulSet", "PodDisruptionBudget", "PodMonitor"):
            wanted = [spec["selector"]]
        elif kind == "NetworkPolicy":
            wanted = [spec["podSelector"]]
        elif kind == "ServiceMonitor":
            labels = [x["metadata"].get("labels", {}) for x in of_kind(resources, "Service")]
            found = [x for x in labels if spec["selector"]["matchLabels"].items() <= x.items()]
            if len(found) != 1:
                yield f"{name_of(resource)} selects {len(found)} Services"
        yield from (f"{name_of(resource)} selects no pod" for x in wanted if not finds(x))
    for pod in workloads:
        for rule in pod.spec.get("topologySpreadConstraints", []):
            if not pod.matches(rule["labelSelector"]):
                yield f"{pod.name} is spread by labels that it does not have"


def ports(resources: list[Resource]) -> Iterator[str]:
    """Ports are named, every reference resolves, and every port is used."""
    workloads = list(pods(resources))
    numbers = {p["containerPort"] for x in workloads for _, c in x.containers() for p in _ports(c)}
    for service in of_kind(resources, "Service"):
        selector = {"matchLabels": service["spec"].get("selector", {})}
        for port in service["spec"].get("ports", []):
            named = {p["name"] for x in workloads if x.matches(selector) for p in _pod_ports(x)}
            if port.get("targetPort") not in named:
                yield f"{name_of(service)}: no container has port {port.get('targetPort')}"
    for pod in workloads:
        yield from _ports_of(pod, resources)
    for policy in of_kind(resources, "NetworkPolicy"):
        for rule in [*policy["spec"].get("ingress", [])]:
            for port in rule.get("ports", []):
                if port["port"] not in numbers and "endPort" not in port:
                    yield f"{name_of(policy)} lets in to port {port['port']}, which nobody has"
            if not rule.get("ports") or not rule.get("from"):
                yield f"{name_of(policy)} lets everybody in, or everywhere"
        for rule in policy["spec"].get("egress", []):
            if not rule.get("ports") or not rule.get("to"):
                yield f"{name_of(policy)} lets out to everybody, or everywhere"


def _ports_of(pod: Pod, resources: list[Resource]) -> Iterator[str]:
    named = {port["name"] for port in _pod_ports(pod)}
    used = {
        x.get("targetPort")
        for service in of_kind(resources, "Service")
        for x in service["spec"].get("ports", [])
        if pod.matches({"matchLabels": service["spec"].get("selector", {"": ""})})
    }
    for name, container in pod.containers():
        for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
            probe = container.get(kind, {})
            for way in ("httpGet", "tcpSocket"):
                if way in probe:
                    used.add(probe[way]["port"])
                    if probe[way]["port"] not in {p["name"] for p in _ports(container)}:
                        yield f"{name}: {kind} asks at a port that is not there"
    # Learners are scraped only where monitoring is installed, and not through a Service.
    yield from (f"{pod.name}: nobody uses port {x}" for x in named - used - {"metrics"})


def _ports(container: Resource) -> list[Resource]:
    return list(container.get("ports", []))


def _pod_ports(pod: Pod) -> list[Resource]:
    return [port for _, container in pod.containers() for port in _ports(container)]


def hardening(resources: list[Resource]) -> Iterator[str]:
    """Every pod fits the restricted standard, with a read-only root and bounds."""
    for pod in pods(resources):
        security = pod.spec["securityContext"]
        if not (security.get("runAsNonRoot") and security.get("runAsUser", 0) > 0):
            yield f"{pod.name} may run as root"
        if security.get("seccompProfile") != {"type": "RuntimeDefault"}:
            yield f"{pod.name} has no seccomp profile"
        if pod.spec.get("automountServiceAccountToken") is not False:
            yield f"{pod.name} gets a token that it does not need"
        for key in ("hostNetwork", "hostPID", "hostIPC"):
            if pod.spec.get(key):
                yield f"{pod.name} has {key}"
        if any("hostPath" in volume for volume in pod.spec.get("volumes", [])):
            yield f"{pod.name} mounts a path of its node"
        for name, container in pod.containers():
            if container.get("securityContext") != {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }:
                yield f"{name} is not hardened"
            if not any(x["mountPath"] == "/tmp" for x in container["volumeMounts"]):
                yield f"{name} has no /tmp to write into"
            image, _, tag = container["image"].rpartition(":")
            if not image or tag == "latest" or "/" in tag:
                yield f"{name}: image {container['image']} has no tag"


def bounds(resources: list[Resource]) -> Iterator[str]:
    """Every container has requests and limits, and its memory request equals its limit."""
    for pod in pods(resources):
        for name, container in pod.containers():
            asked, most = (container["resources"].get(x, {}) for x in ("requests", "limits"))
            for what in ("cpu", "memory", "ephemeral-storage"):
                if what not in asked or what not in most:
                    yield f"{name} has no bound for {what}"
                elif quantity(asked[what]) > quantity(most[what]):
                    yield f"{name} asks for more {what} than it may have"
            if "redis" not in name and asked.get("memory") != most.get("memory"):
                yield f"{name} is promised less memory than it may take"


def budgets(resources: list[Resource]) -> Iterator[str]:
    """No budget holds up a drain."""
    for budget in of_kind(resources, "PodDisruptionBudget"):
        spec, name = budget["spec"], name_of(budget)
        if ("minAvailable" in spec) == ("maxUnavailable" in spec):
            yield f"{name} gives both numbers, or none"
        if spec.get("unhealthyPodEvictionPolicy") != "AlwaysAllow":
            yield f"{name} keeps pods on a node that are not well"
        for pod in pods(resources):
            if not pod.matches(spec["selector"]):
                continue
            # A Job has no expected replica count, so maxUnavailable would allow no eviction.
            allowed = spec.get("maxUnavailable", pod.replicas - spec.get("minAvailable", 0))
            if not isinstance(allowed, int) or allowed < 1 or pod.replicas == 0:
                yield f"{name} holds up every drain of a node of {pod.name}"


def references(resources: list[Resource]) -> Iterator[str]:
    """Every Secret, ConfigMap, key, account and volume that a pod refers to exists."""
    content: dict[str, dict[str, set[str] | None]] = {"Secret": {}, "ConfigMap": {}}
    for kind, known in content.items():
        for resource in of_kind(resources, kind):
            known[resource["metadata"]["name"]] = {*resource.get("data", {})}
    for certificate in of_kind(resources, "Certificate"):
        content["Secret"][certificate["spec"]["secretName"]] = {"tls.crt", "tls.key", "ca.crt"}
    content["Secret"] = {**dict.fromkeys(OUTSIDE), **content["Secret"]}
    for pod in pods(resources):
        for kind, name, key in _referred(pod.spec):
            keys = content[kind].get(name, set())
            if name not in content[kind]:
                yield f"{pod.name}: there is no {kind} {name}"
            elif key and keys is not None and key not in keys:
                yield f"{pod.name}: {kind} {name} has no {key}"
        yield from _local_references(pod, resources)


def _referred(spec: Resource) -> Iterator[tuple[str, str, str]]:
    """Kind, name and key of every Secret and ConfigMap that must be there."""
    for kind, field in (("Secret", "secretKeyRef"), ("ConfigMap", "configMapKeyRef")):
        for ref in walk(spec, field):
            yield kind, ref["name"], ref["key"]
    for ref in walk(spec, "configMapRef"):
        yield "ConfigMap", ref["name"], ""
    for source in [x for x in walk(spec, "secret") if not x.get("optional")]:
        for item in source.get("items", [{"key": ""}]):
            yield "Secret", source.get("secretName") or source["name"], item["key"]


def _local_references(pod: Pod, resources: list[Resource]) -> Iterator[str]:
    def has(kind: str, name: str) -> bool:
        return any(x["metadata"]["name"] == name for x in of_kind(resources, kind))

    if not has("ServiceAccount", pod.spec["serviceAccountName"]):
        yield f"{pod.name}: there is no account {pod.spec['serviceAccountName']}"
    priority = pod.spec.get("priorityClassName")
    if priority and not has("PriorityClass", priority):
        yield f"{pod.name}: there is no priority class {priority}"
    volumes = {x["name"] for x in pod.spec.get("volumes", [])} | {*pod.claims}
    mounted = {x["name"] for _, c in pod.containers() for x in c["volumeMounts"]}
    yield from (f"{pod.name}: there is no volume {x}" for x in sorted(mounted - volumes))
    yield from (f"{pod.name}: nobody mounts {x}" for x in sorted(volumes - mounted))
    for claim in walk(pod.spec, "persistentVolumeClaim"):
        if not has("PersistentVolumeClaim", claim["claimName"]):
            yield f"{pod.name}: there is no claim {claim['claimName']}"
    for name, container in pod.containers():
        known: set[str] = set()
        for variable in container.get("env", []):
            for other in re.findall(r"\$\((\w+)\)", variable.get("value", "")):
                if other not in known:
                    yield f"{name}: {variable['name']} needs {other} before it"
            known.add(variable["name"])
        for word in [*container.get("command", []), *container.get("args", [])]:
            for other in re.findall(r"\$\((\w+)\)", word):
                if other not in known:
                    yield f"{name}: nothing sets {other}"


def custom_resources(resources: list[Resource]) -> Iterator[str]:
    """Custom resources have what they need, and refer to what is there."""
    for resource in resources:
        kind, spec, name = resource["kind"], resource.get("spec"), name_of(resource)
        group = resource["apiVersion"].partition("/")[0]
        is_ours = ("." in group and not group.endswith(".k8s.io")) or kind in REQUIRED
        if not is_ours:
            continue
        if kind not in REQUIRED:
            yield f"{name}: nothing is known of its kind"
            continue
        for path in REQUIRED[kind]:
            value: Any = spec
            for key in path.split("."):
                value = value.get(key) if isinstance(value, dict) else None
            if value in (None, [], {}, ""):
                yield f"{name} has no {path}"
    for certificate in of_kind(resources, "Certificate"):
        issuer = certificate["spec"].get("issuerRef", {}).get("name")
        if issuer not in {x["metadata"]["name"] for x in of_kind(resources, "Issuer")}:
            yield f"{name_of(certificate)}: there is no issuer {issuer}"
        if not {"uris", "dnsNames", "isCA"} & {*certificate["spec"]}:
            yield f"{name_of(certificate)} says nobody's name"
    yield from _routes(resources)
    yield from _scraped(resources)


def _routes(resources: list[Resource]) -> Iterator[str]:
    for route in of_kind(resources, "TLSRoute"):
        for parent in route["spec"]["parentRefs"]:
            gateway = find(resources, "Gateway", parent["name"])
            if parent["sectionName"] not in [x["name"] for x in gateway["spec"]["listeners"]]:
                yield f"{name_of(route)}: there is no listener {parent['sectionName']}"
        for backend in [x for rule in route["spec"]["rules"] for x in rule["backendRefs"]]:
            service = find(resources, "Service", backend["name"])
            if backend["port"] not in [x["port"] for x in service["spec"]["ports"]]:
                yield f"{name_of(route)}: {backend['name']} has no port {backend['port']}"


def _scraped(resources: list[Resource]) -> Iterator[str]:
    for monitor in of_kind(resources, "PodMonitor"):
        known = {
            p["name"]
            for pod in pods(resources)
            if pod.matches(monitor["spec"]["selector"])
            for p in _pod_ports(pod)
        }
        for endpoint in monitor["spec"]["podMetricsEndpoints"]:
            if endpoint["port"] not in known:
                yield f"{name_of(monitor)}: no pod has port {endpoint['port']}"
    for monitor in of_kind(resources, "ServiceMonitor"):
        wanted = monitor["spec"]["selector"]["matchLabels"].items()
        for service in of_kind(resources, "Service"):
            if wanted <= service["metadata"]["labels"].items():
                known = {x["name"] for x in service["spec"]["ports"]}
                for endpoint in monitor["spec"]["endpoints"]:
                    if endpoint["port"] not in known:
                        yield f"{name_of(monitor)}: no Service has port {endpoint['port']}"


def rights(resources: list[Resource]) -> Iterator[str]:
    """Few resources are cluster-scoped, and the only cluster-wide permissions concern nodes."""
    for resource in resources:
        kind, name = resource["kind"], name_of(resource)
        if "namespace" not in resource["metadata"] and kind not in CLUSTER_WIDE:
            yield f"{name} is in no namespace"
        for rule in resource.get("rules", []) if kind in ("Role", "ClusterRole") else []:
            words = {x for key in ("apiGroups", "resources", "verbs") for x in rule.get(key, [])}
            if "*" in words or ("secrets" in words and not rule.get("resourceNames")):
                yield f"{name} gives more than anybody needs"
            if kind == "ClusterRole" and not {*rule.get("resources", [])} <= {"nodes"}:
                yield f"{name} reaches beyond the namespace"


def failure_policies(resources: list[Resource]) -> Iterator[str]:
    """A Job's rules are such as the API takes, and disruptions come first."""
    for resource in resources:
        for job in jobs_of(resource):
            name, rules = name_of(resource), job.get("podFailurePolicy", {}).get("rules", [])
            if not rules or rules[0].get("onPodConditions") != [
                {"type": "DisruptionTarget", "status": "True"}
            ]:
                yield f"{name}: a disruption counts as a failure"
            if job["template"]["spec"]["restartPolicy"] != "Never":
                yield f"{name}: rules need restartPolicy Never"
            for values in walk(rules, "values"):
                if values != sorted(set(values)) or 0 in values:
                    yield f"{name}: exit codes {values} are not in order"
            actions = {rule["action"] for rule in rules}
            if "FailIndex" in actions and "backoffLimitPerIndex" not in job:
                yield f"{name}: FailIndex needs backoffLimitPerIndex"


CHECKS = (
    selectors,
    ports,
    hardening,
    bounds,
    budgets,
    references,
    custom_resources,
    rights,
    failure_policies,
)
