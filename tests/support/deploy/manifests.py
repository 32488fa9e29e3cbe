"""Kubernetes manifests as tests see them: resources, pods, containers, what selects what."""

import functools
import json
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.support.programs import report_missing

ROOT = Path(__file__).resolve().parents[3]
K8S = ROOT / "k8s"
NEEDED = (5, 0)
"""Version of kustomize with all that the examples use: components, and patches with a target."""

Resource = dict[str, Any]
Labels = Mapping[str, str]


@functools.cache
def builder() -> tuple[str, ...]:
    """The command that builds a folder. Ends the test if there is none."""
    found = []
    for program, asked, command in (
        ("kubectl", ("version", "--client", "--output=json"), ("kubectl", "kustomize")),
        ("kustomize", ("version",), ("kustomize", "build")),
    ):
        if shutil.which(program) is None:
            continue
        told = subprocess.run((program, *asked), capture_output=True, text=True, check=False).stdout
        version = json.loads(told)["kustomizeVersion"] if program == "kubectl" else told.strip()
        numbers = re.match(r"v?(\d+)\.(\d+)", version)
        if numbers and tuple(map(int, numbers.groups())) >= NEEDED:
            return command
        found.append(f"{program} has kustomize {version or 'of no known version'}")
    needed = ".".join(map(str, NEEDED))
    why = "; ".join(found) or "no kubectl here"
    return report_missing("kubectl", f"kustomize {needed} or later is missing: {why}")


def parse(text: str) -> list[Resource]:
    """The resources in a stream of YAML documents."""
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return [resource for resource in yaml.load_all(text, Loader=loader) if resource]


def build(folder: Path) -> list[Resource]:
    """The resources that kustomize builds from a folder."""
    done = subprocess.run((*builder(), folder), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{folder}: {done.stderr}"
    # Deprecated fields are reported here.
    assert not done.stderr, f"{folder}: {done.stderr}"
    return parse(done.stdout)


def example(name: str) -> list[Resource]:
    """The resources of a file in k8s/examples, as ``kubectl -n diloco apply`` creates them."""
    resources = parse((K8S / "examples" / name).read_text(encoding="utf-8"))
    for resource in resources:
        if not resource["kind"].startswith("Cluster"):
            for named in (resource["metadata"], *resource.get("subjects", ())):
                named["namespace"] = "diloco"
    return resources


@dataclass(frozen=True, slots=True, kw_only=True)
class Pod:
    """The pods of a workload, which are alike but for their names.

    Attributes:
        name: kind and name of the workload.
        spec: of the pod.
        labels: one mapping per pod where they differ, else one for all.
        replicas: how many there are; of a Job, 0: none of them counts as replaceable.
        claims: names of claim templates.
    """

    name: str
    spec: Resource
    labels: tuple[Labels, ...]
    replicas: int
    claims: tuple[str, ...] = ()

    def containers(self) -> Iterator[tuple[str, Resource]]:
        """Every container with a name for messages, those of initialisation first."""
        for container in [*self.spec.get("initContainers", []), *self.spec["containers"]]:
            yield f"{self.name}/{container['name']}", container

    def matches(self, selector: Mapping[str, Any]) -> bool:
        """Whether a label selector takes one of them."""
        return any(matches(selector, labels) for labels in self.labels)


def pods(resources: list[Resource]) -> Iterator[Pod]:
    """Every workload's pods."""
    for resource in resources:
        name = name_of(resource)
        if resource["kind"] == "StatefulSet":
            template, replicas = resource["spec"]["template"], resource["spec"]["replicas"]
            own, first = resource["metadata"]["name"], resource["spec"].get("ordinals", {})
            start = first.get("start", 0)
            labels = tuple(
                {
                    **template["metadata"]["labels"],
                    "statefulset.kubernetes.io/pod-name": f"{own}-{i}",
                }
                for i in range(start, start + replicas)
            )
            claims = [
                x["metadata"]["name"] for x in resource["spec"].get("volumeClaimTemplates", [])
            ]
            spec = template["spec"]
            yield Pod(name=name, spec=spec, labels=labels, replicas=replicas, claims=tuple(claims))
        if resource["kind"] == "Deployment":
            template = resource["spec"]["template"]
            labels = (template["metadata"]["labels"],)
            replicas = resource["spec"]["replicas"]
            yield Pod(name=name, spec=template["spec"], labels=labels, replicas=replicas)
        for job in jobs_of(resource):
            template = job["template"]
            labels = (template["metadata"]["labels"],)
            yield Pod(name=name, spec=template["spec"], labels=labels, replicas=0)


def jobs_of(resource: Resource) -> list[Resource]:
    """The specs of the Jobs that a resource is, or makes."""
    if resource["kind"] == "Job":
        return [resource["spec"]]
    if resource["kind"] == "JobSet":
        return [x["template"]["spec"] for x in resource["spec"]["replicatedJobs"]]
    return []


def name_of(resource: Resource) -> str:
    """Kind and name."""
    return f"{resource['kind']}/{resource['metadata']['name']}"


def of_kind(resources: list[Resource], *kinds: str) -> list[Resource]:
    """The resources of some kinds."""
    return [x for x in resources if x["kind"] in kinds]


def find(resources: list[Resource], kind: str, name: str) -> Resource:
    """The only resource of a kind and name."""
    [found] = [x for x in of_kind(resources, kind) if x["metadata"]["name"] == name]
    return found


def matches(selector: Mapping[str, Any], labels: Labels) -> bool:
    """Whether a label selector matches a set of labels."""
    for key, value in selector.get("matchLabels", {}).items():
        if labels.get(key) != value:
            return False
    for rule in selector.get("matchExpressions", []):
        if rule["operator"] == "DoesNotExist":
            if rule["key"] in labels:
                return False
            continue
        assert rule["operator"] == "In", rule
        if labels.get(rule["key"]) not in rule["values"]:
            return False
    return True


def environment(resource: Resource) -> dict[str, str]:
    """The value or source of every environment variable of a container."""
    return {
        x["name"]: x.get("value", json.dumps(x.get("valueFrom"))) for x in resource.get("env", [])
    }


def walk(value: object, key: str) -> Iterator[Any]:
    """Every value under a key, however deep."""
    if isinstance(value, dict):
        for name, inner in value.items():
            if name == key:
                yield inner
            yield from walk(inner, key)
    elif isinstance(value, list):
        for inner in value:
            yield from walk(inner, key)


def quantity(text: str | float) -> float:
    """A quantity of Kubernetes as a number."""
    match = re.fullmatch(r"([0-9.]+)(m|Ki|Mi|Gi|Ti|k|M|G|T)?", str(text))
    assert match, text
    units = {
        "m": 1e-3, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40,
        "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12,
    }  # fmt: skip
    return float(match[1]) * units.get(match[2], 1)


def containers(resources, name):
    return [c for pod in pods(resources) for _, c in pod.containers() if c["name"] == name]
