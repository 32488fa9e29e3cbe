"""Renders the Helm chart in k8s/chart."""

from __future__ import annotations

import functools
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.support.deploy.manifests import K8S, Resource

CHART = K8S / "chart"
IMAGE = "decoupled-diloco/learner:dev"


def require_helm() -> None:
    """Skips a module where the chart cannot be rendered."""
    if shutil.which("helm") is None:
        pytest.skip("helm is not on PATH (conda-forge: kubernetes-helm)", allow_module_level=True)


@functools.cache
def helm_template(values: str, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    """Runs ``helm template`` with the text of a values file."""
    flags = ("--namespace=diloco", "--kube-version=1.29.0", "--values=-")
    command = ("helm", "template", "run", str(chart), *flags)
    return subprocess.run(command, input=values, capture_output=True, text=True, check=False)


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
    """The notes that Helm prints after an install. No cluster is contacted."""
    command = ("helm", "install", "run", str(CHART), "--dry-run=client", "--values=-")
    done = subprocess.run(
        command,
        input=json.dumps({"image": IMAGE, **values}),
        env={**os.environ, "KUBECONFIG": os.devnull},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.partition("\nNOTES:\n")[2]
