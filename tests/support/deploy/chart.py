"""Renders the Helm chart in k8s/chart."""

import functools
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from k8s.chart.files import caretaker
from tests.support.deploy import k8s_checks, k8s_workload_checks
from tests.support.deploy.manifests import (
    K8S,
    Resource,
    build,
    containers,
    environment,
    of_kind,
    parse,
)
from tests.support.programs import require

CHART = K8S / "chart"
IMAGE = "decoupled-diloco/learner:dev"
_OLDEST = "1.29.0"
NOTES_AS_RESOURCE = """\
kind: Notes
text: {{ include (print .Template.BasePath "/NOTES.txt") . | toJson }}
"""
_FAKE_CLUSTER = """
{{- define "diloco.live" }}{{ (index . 0).Files.Get (index . 2) }}{{ end }}
{{- define "diloco.hasCluster" }}true{{ end }}
{{- define "diloco.canExpand" }}{{ if eq . "elastic" }}true{{ end }}{{ end }}
"""
_KINDS = ("ConfigMap", "Deployment", "Job", "PersistentVolumeClaim", "Pod", "StatefulSet")
_CHECKS = (*k8s_checks.CHECKS, *k8s_workload_checks.CHECKS)
_OF_THE_CARETAKER = {
    "Deployment/caretaker gets a token that it does not need",
    "Deployment/caretaker/caretaker: nobody asks whether it is ready",
    "Deployment/caretaker/caretaker has no livenessProbe",
    "Deployment/caretaker/caretaker has no startupProbe",
    "NetworkPolicy/caretaker lets out to everybody, or everywhere",
    "port 8080 from Deployment/caretaker to StatefulSet/synchronizer is open at one end alone",
}
"""It calls the API, and serves nothing."""


def helm(*arguments: object, given: str) -> subprocess.CompletedProcess[str]:
    """Runs helm without a cluster, or ends the test if it is missing."""
    require("helm", "conda-forge has it as kubernetes-helm")
    return subprocess.run(
        ("helm", *map(str, arguments)),
        input=given,
        # By default, garbage collection takes a quarter of such a short run.
        env={**os.environ, "KUBECONFIG": os.devnull, "GOGC": "400"},
        capture_output=True,
        text=True,
        check=False,
    )


def fake_cluster(chart: Path, live: list[Resource]) -> None:
    """Lets a copy of the chart find some resources in its namespace."""
    (chart / "templates/_live.tpl").write_text(_FAKE_CLUSTER)
    for kind in _KINDS:
        bound = ({"status": {"phase": "Bound"}} | x for x in of_kind(live, kind))
        (chart / kind).write_text(json.dumps({x["metadata"]["name"]: x for x in bound}))


@functools.cache
def helm_template(
    values: str, chart: Path = CHART, version: str = _OLDEST
) -> subprocess.CompletedProcess[str]:
    """Runs ``helm template`` with the text of a values file, for a version of Kubernetes."""
    flags = ("--namespace=diloco", f"--kube-version={version}", "--values=-")
    return helm("template", "run", chart, *flags, given=values)


def render_text(values: str, chart: Path = CHART, version: str = _OLDEST) -> list[Resource]:
    """The resources for the text of a values file, new ones every time."""
    done = helm_template(values, chart, version)
    assert done.returncode == 0, done.stderr
    return parse(done.stdout)


def render(chart: Path = CHART, /, **values: object) -> list[Resource]:
    """The resources for some values, on top of an image."""
    return render_text(json.dumps({"image": IMAGE} | values), chart)


def patched(resources: list[Resource], *components: str) -> list[Resource]:
    """Builds k8s/examples/kustomize from a release, with some of the examples beside it."""
    with tempfile.TemporaryDirectory() as parent:
        folder = shutil.copytree(K8S / "examples", Path(parent, "examples")) / "kustomize"
        (folder / "chart.yaml").write_text("\n---\n".join(map(json.dumps, resources)))
        listed = json.dumps([f"../{name}" for name in components])
        text = (folder / "kustomization.yaml").read_text()
        assert "components: []" in text
        text = text.replace("components: []", f"components: {listed}")
        (folder / "kustomization.yaml").write_text(text)
        return build(folder)


def with_plain_names(resources: list[Resource]) -> list[Resource]:
    """Removes the digests from the Jobs' names, leaving ``learner-INDEX`` and ``evaluator``."""
    for job in of_kind(resources, "Job"):
        job["metadata"]["name"] = job["metadata"]["name"].rpartition("-")[0]
    return resources


def install_notes(**values: object) -> str:
    """The notes that Helm prints after an install.

    ``helm template`` omits them, and Helm 3 needs a cluster even for the dry run of an install. A
    copy of the chart therefore renders them as a resource.
    """
    with tempfile.TemporaryDirectory() as folder:
        chart = shutil.copytree(CHART, Path(folder, "chart"))
        (chart / "templates/notes.yaml").write_text(NOTES_AS_RESOURCE)
        [notes] = of_kind(render(chart, **values), "Notes")
    return notes["text"]


def problems(resources: list[Resource], checks: tuple = _CHECKS) -> list[str]:
    """What the checks of the manifests find in a release, once its Secrets have been filled."""
    keys = {"synchronizer": caretaker._SECRET_KEYS, "authority": ("ca.crt", "ca.key")}
    for container in containers(resources, "caretaker"):
        for name, stems in json.loads(environment(container).get("CERTIFICATES", "{}")).items():
            keys[name] = ("ca.crt", *(f"{x}.{kind}" for x in stems for kind in ("crt", "key")))
    for secret in of_kind(resources, "Secret"):
        secret.setdefault("data", dict.fromkeys(keys.get(secret["metadata"]["name"], ()), ""))
    return [what for check in checks for what in check(resources) if what not in _OF_THE_CARETAKER]
