"""Checks that the chart's workloads can run on slow, small or strict clusters."""

from collections.abc import Iterator
from pathlib import PurePath

from tests.support.deploy.manifests import (
    Pod,
    Resource,
    find,
    jobs_of,
    matches,
    name_of,
    of_kind,
    pods,
    quantity,
)

ROLE = "app.kubernetes.io/component"
OURS = ("synchronizer", "learner", "evaluator")
"""Roles whose processes are ours, and end with exit codes of ours."""
_READ_ONLY_MODE = 0o440


def role(pod: Pod) -> str:
    """Which one a pod is."""
    return pod.labels[0].get(ROLE, "")


def starting(resources: list[Resource]) -> Iterator[str]:
    """Images may be put onto nodes by hand; signals reach processes; no Service is a setting."""
    for pod in pods(resources):
        for name, container in pod.containers():
            if container.get("imagePullPolicy") != "IfNotPresent":
                yield f"{name} looks for its image elsewhere though its node has it"
        if pod.spec.get("enableServiceLinks") is not False:
            yield f"{pod.name} gets a variable for every Service"
        if role(pod) in (*OURS, "shard") and pod.spec.get("shareProcessNamespace") is not True:
            yield f"{pod.name}: a first process hears no SIGTERM before it has a handler"
        ranked = bool(of_kind(resources, "PriorityClass"))
        if ranked != ("priorityClassName" in pod.spec):
            yield f"{pod.name} has no priority, or one that nobody makes"
        security = pod.spec["securityContext"]
        if not (security.get("fsGroup") == security.get("runAsGroup") != 0):
            yield f"{pod.name} may not read its volumes"


def probes(resources: list[Resource]) -> Iterator[str]:
    """Servers have tolerant probes, and a slow learner is never restarted."""
    for pod in pods(resources):
        serves = pod.name.startswith(("StatefulSet/", "Deployment/"))
        for container in pod.spec["containers"]:
            name = f"{pod.name}/{container['name']}"
            if "readinessProbe" not in container:
                yield f"{name}: nobody asks whether it is ready"
            if "livenessProbe" in container and not serves:
                yield f"{name} would lose its work for being slow"
            for kind in ("livenessProbe", "readinessProbe", "startupProbe"):
                ways = {"exec", "httpGet", "tcpSocket", "grpc"} & {*container.get(kind, {})}
                if kind in container and len(ways) != 1:
                    yield f"{name}: {kind} asks nobody"
            for kind, least_s in (("livenessProbe", 60), ("startupProbe", 300)):
                probe = container.get(kind)
                if probe is None:
                    if serves:
                        yield f"{name} has no {kind}"
                elif probe.get("periodSeconds", 10) * probe.get("failureThreshold", 3) < least_s:
                    yield f"{name}: {kind} is less patient than {least_s} s"
                elif "exec" in probe or probe.get("httpGet", {}).get("path", "/healthz") != (
                    "/healthz"
                ):
                    yield f"{name}: {kind} asks for more than whether it answers"
            if container["name"] == "synchronizer":
                asked = container.get("readinessProbe", {}).get("httpGet", {}).get("path")
                if asked != "/readyz":
                    yield f"{name} is ready though its store is behind"


def stateful(resources: list[Resource]) -> Iterator[str]:
    """Each StatefulSet has its pods alone, a Service for their names, and keeps its volumes."""
    everybody = list(pods(resources))
    for workload in of_kind(resources, "StatefulSet"):
        spec, name = workload["spec"], name_of(workload)
        selected = {x.name for x in everybody if x.matches(spec["selector"])}
        if selected != {name}:
            yield f"{name} selects the pods of {sorted(selected - {name})}, or not its own"
        named = [
            x["spec"]
            for x in of_kind(resources, "Service")
            if x["metadata"]["name"] == spec.get("serviceName")
        ]
        if not named:
            yield f"{name}: there is no Service {spec.get('serviceName')}"
        kept = spec.get("persistentVolumeClaimRetentionPolicy", {})
        if spec.get("volumeClaimTemplates") and {*kept.values()} != {"Retain"}:
            yield f"{name} may lose its volumes with its pods"
    for service in of_kind(resources, "Service"):
        selector = service["spec"].get("selector")
        if selector is None:
            continue
        name = name_of(service)
        found = [x for x in everybody if x.matches({"matchLabels": selector})]
        if len({x.name for x in found}) > 1 and "ports" in service["spec"]:
            yield f"{name} selects pods of several workloads"
        alone = service["metadata"]["name"].rpartition("-")[2].isdigit()
        if alone and [len([y for y in x.labels if matches({"matchLabels": selector}, y)]) for x in
                      found] != [1]:  # fmt: skip
            yield f"{name} does not lead to one pod alone"
        if "synchronizer" in name and not service["spec"].get("publishNotReadyAddresses"):
            yield f"{name} hides those that are not ready, of whom it is asked who leads"


def volumes(resources: list[Resource]) -> Iterator[str]:
    """Room is bounded, and bounds fit; secrets are read-only, for the process alone."""
    for pod in pods(resources):
        limits = [
            quantity(c["resources"]["limits"].get("ephemeral-storage", 0))
            for c in pod.spec["containers"]
        ]
        room = 0.0
        for volume in pod.spec.get("volumes", []):
            name = f"{pod.name}: volume {volume['name']}"
            if "emptyDir" in volume:
                size = (volume["emptyDir"] or {}).get("sizeLimit")
                is_on_disk = size and volume["emptyDir"].get("medium") != "Memory"
                room += quantity(size) if is_on_disk else 0.0
                if not size:
                    yield f"{name} may fill its node"
            for kind in ("secret", "projected"):
                if kind in volume and volume[kind].get("defaultMode") != _READ_ONLY_MODE:
                    yield f"{name} is readable for others"
        # The contents of emptyDirs count towards the containers' limits.
        if room > sum(limits):
            yield f"{pod.name} would be evicted before its volumes are full"
        secret = {x["name"] for x in pod.spec.get("volumes", []) if {"secret", "projected"} & {*x}}
        for name, container in pod.containers():
            for mount in container["volumeMounts"]:
                if mount["name"] in secret and not mount.get("readOnly"):
                    yield f"{name} may write to {mount['name']}"


def spreading(resources: list[Resource]) -> Iterator[str]:
    """A node that is lost takes one synchronizer, or Redis; learners are everywhere."""
    for pod in pods(resources):
        if "subdomain" in pod.spec:
            continue  # The pods of an island belong close together.
        rules = pod.spec.get("topologySpreadConstraints", [])
        keys = {x["topologyKey"] for x in rules if _selects_role(x["labelSelector"], role(pod))}
        if role(pod) in ("synchronizer", "learner") and keys != {
            "kubernetes.io/hostname", "topology.kubernetes.io/zone"
        }:  # fmt: skip
            yield f"{pod.name} is not spread over nodes and zones"
        other = {"synchronizer": "redis", "redis": "synchronizer"}.get(role(pod))
        terms = [
            x["podAffinityTerm"]
            for x in pod.spec.get("affinity", {})
            .get("podAntiAffinity", {})
            .get("preferredDuringSchedulingIgnoredDuringExecution", [])
        ]
        if other and not any(_selects_role(x["labelSelector"], other) for x in terms):
            yield f"{pod.name} may be on the node of {other}"
        # The scheduler heeds no ScheduleAnyway on a node that lacks the key of one of them.
        if rules and not any(_selects_role(x["labelSelector"], role(pod)) for x in terms):
            yield f"{pod.name} is not spread where nodes have no zone"


def _selects_role(selector: Resource, name: str) -> bool:
    return bool(selector.get("matchLabels", {}).get(ROLE) == name)


def jobs(resources: list[Resource]) -> Iterator[str]:
    """Two pods never share a learner id, and each rule refers to the right thing."""
    for resource in resources:
        for job in jobs_of(resource):
            name = name_of(resource)
            if job.get("podReplacementPolicy") != "Failed":
                yield f"{name} starts a learner whose pod has not ended"
            labels = job["template"]["metadata"]["labels"]
            if labels[ROLE] == "learner" and job.get("completionMode") != "Indexed":
                yield f"{name}: its pods do not know which learner they are"
            for rule in job["podFailurePolicy"]["rules"][1:]:
                if rule.get("onExitCodes", {}).get("operator") != "In":
                    yield f"{name}: a rule is about other codes than it names"


def accounts(resources: list[Resource]) -> Iterator[str]:
    """Rights are given to an account that is there, by a role that is there."""
    there = {
        (x["kind"], x["metadata"]["name"], x["metadata"].get("namespace", "")) for x in resources
    }
    for binding in of_kind(resources, "RoleBinding", "ClusterRoleBinding"):
        ref, name = binding["roleRef"], name_of(binding)
        where = binding["metadata"].get("namespace", "") if ref["kind"] == "Role" else ""
        if (ref["kind"], ref["name"], where) not in there:
            yield f"{name}: there is no {ref['kind']} {ref['name']}"
        for subject in binding["subjects"]:
            if (subject["kind"], subject["name"], subject.get("namespace", "")) not in there:
                yield f"{name}: there is no {subject['kind']} {subject['name']}"


def both_ends(resources: list[Resource]) -> Iterator[str]:
    """Every egress rule within the fleet has a matching ingress rule, and vice versa."""
    everybody = list(pods(resources))
    ways: dict[str, set[tuple[str, str, int]]] = {"ingress": set(), "egress": set()}
    for policy in of_kind(resources, "NetworkPolicy"):
        chosen = [x.name for x in everybody if x.matches(policy["spec"]["podSelector"])]
        for way, key in (("ingress", "from"), ("egress", "to")):
            for rule in policy["spec"].get(way, []):
                peers = [
                    x.name
                    for peer in rule.get(key, [])
                    if "podSelector" in peer and "namespaceSelector" not in peer
                    for x in everybody
                    if x.matches(peer["podSelector"])
                ]
                for port in [x["port"] for x in rule.get("ports", [])]:
                    pairs = ((a, b) for a in chosen for b in peers)
                    ways[way] |= {
                        (b, a, port) if way == "ingress" else (a, b, port) for a, b in pairs
                    }
    for one, other, port in sorted(ways["egress"] ^ ways["ingress"]):
        yield f"port {port} from {one} to {other} is open at one end alone"


def files(resources: list[Resource]) -> Iterator[str]:
    """Every path that a process is given is a file of a volume, or where it may write."""
    for pod in pods(resources):
        for values in _lives(pod):
            for name, container in pod.containers():
                yield from _missing(name, container, pod, values)
        folders = [
            {x["mountPath"] for x in c["volumeMounts"] if x["name"] == "run"}
            for _, c in pod.containers()
            if c["name"] in (*OURS, "prepare")
        ]
        # A user's command and its exporter read no corpus.
        has_command = "DILOCO_COMMAND" in find(resources, "ConfigMap", "run")["data"]
        needing = ("synchronizer",) if has_command else OURS
        if role(pod) in needing and (len(folders) != 2 or folders[0] != folders[1]):
            yield f"{pod.name}: nobody prepares the folder of the run"


def _lives(pod: Pod) -> Iterator[dict[str, str]]:
    """What each pod of a workload knows of itself."""
    for labels in pod.labels:
        yield {"POD_NAME": labels.get("statefulset.kubernetes.io/pod-name", "")}


def _missing(name: str, container: Resource, pod: Pod, known: dict[str, str]) -> Iterator[str]:
    values, words = dict(known), []
    for variable in container.get("env", []):
        said = variable.get("value")
        if said is not None:
            values[variable["name"]] = _filled(said, values)
            words.append(values[variable["name"]])
    words += [_filled(x, values) for x in container.get("args", []) if x.startswith("/")]
    there, writable = _content(container, pod)
    for word in words:
        if word.startswith("/") and word not in there and not word.startswith(tuple(writable)):
            yield f"{name}: {word} is in no volume"


def _filled(text: str, values: dict[str, str]) -> str:
    for key, value in values.items():
        text = text.replace(f"$({key})", value)
    return text


def _content(container: Resource, pod: Pod) -> tuple[set[str], set[str]]:
    """The files of the Secrets that a container sees, and where it may write."""
    volumes_ = {x["name"]: x for x in pod.spec.get("volumes", [])}
    there, writable = set(), set()
    for mount in container["volumeMounts"]:
        volume = volumes_.get(mount["name"], {})
        sources = [
            *([volume["secret"]] if "secret" in volume else []),
            *(x["secret"] for x in volume.get("projected", {}).get("sources", [])),
        ]
        if not sources:
            writable.add(mount["mountPath"])
        for source in sources:
            whole = [{"path": x} for x in ("tls.crt", "tls.key", "ca.crt")]
            paths = [PurePath(mount["mountPath"], x["path"]) for x in source.get("items", whole)]
            there |= {str(x) for path in paths for x in (path, path.parent)}
    return there, writable


CHECKS = (starting, probes, stateful, volumes, spreading, jobs, accounts, both_ends, files)
