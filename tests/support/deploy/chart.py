"""Renders the Helm chart in k8s/chart."""

from __future__ import annotations

import functools
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import yaml

from tests.support.deploy.manifests import K8S, Resource, of_kind
from tests.support.programs import require

CHART = K8S / "chart"
IMAGE = "decoupled-diloco/learner:dev"
_NOTES_AS_RESOURCE = """\
kind: Notes
text: {{ include (print .Template.BasePath "/NOTES.txt") . | toJson }}
"""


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


@functools.cache
def helm_template(values: str, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    """Runs ``helm template`` with the text of a values file."""
    flags = ("--namespace=diloco", "--kube-version=1.29.0", "--values=-")
    return helm("template", "run", chart, *flags, given=values)


def render_text(values: str, chart: Path = CHART) -> list[Resource]:
    """The resources for the text of a values file, new ones every time."""
    done = helm_template(values, chart)
    assert done.returncode == 0, done.stderr
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return [x for x in yaml.load_all(done.stdout, Loader=loader) if x]


def render(**values: object) -> list[Resource]:
    """The resources for some values. The image has a default."""
    return render_text(json.dumps({"image": IMAGE, **values}))


def install_notes(**values: object) -> str:
    """The notes that Helm prints after an install.

    ``helm template`` omits them, and Helm 3 needs a cluster even for the dry run of an install. A
    copy of the chart therefore renders them as a resource.
    """
    with tempfile.TemporaryDirectory() as folder:
        chart = shutil.copytree(CHART, Path(folder, "chart"))
        (chart / "templates/notes.yaml").write_text(_NOTES_AS_RESOURCE)
        [notes] = of_kind(render_text(json.dumps({"image": IMAGE, **values}), chart), "Notes")
    return notes["text"]
