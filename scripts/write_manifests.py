"""Copies the alerts, the dashboard and the project's version into the deployment files.

Their sources are compose/observability and pyproject.toml, which kustomize and Helm cannot read.
A test checks that the copies are current.
"""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
SOURCE = ROOT / "compose" / "observability"
TARGET = ROOT / "k8s" / "components" / "monitoring"
DASHBOARD = "decoupled-diloco.json"

_HEAD = """\
# Made from compose/observability/alerts.yml by `make manifests`; a test compares.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: decoupled-diloco-{part}
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  groups:
"""
_GROUP = "  - name: decoupled-diloco-"
# The files that name the project's version, and a pattern for the text before it.
_VERSION_PREFIXES = {
    "Dockerfile": r"^ARG VERSION=",
    "k8s/chart/Chart.yaml": r"^version: |^appVersion: ",
    "k8s/**/kustomization.yaml": r"decoupled-diloco/\w+, newTag: ",
    "k8s/components/gpu/README.md": r"build-images\.sh |newTag: ",
}


def alerts(part: str) -> str:
    """A group of Prometheus's rules as a resource of its operator.

    Args:
        part: synchronizer or learner.
    """
    text = (SOURCE / "alerts.yml").read_text(encoding="utf-8")
    _, *groups = text.split(_GROUP)
    [group] = [group for group in groups if group.startswith(f"{part}\n")]
    lines = f"{_GROUP}{group.rstrip()}".splitlines()
    head = _HEAD.format(part=part)
    return head + "".join(f"  {line}\n" if line else "\n" for line in lines)


def versioned_files() -> dict[Path, str]:
    """Content of every file that names the project's version, with that of pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    files = {}
    for glob, prefix in _VERSION_PREFIXES.items():
        pattern = re.compile(rf"({prefix})\d+\.\d+\.[\w.]+", re.MULTILINE)
        for path in sorted(ROOT.glob(glob)):
            text = path.read_text(encoding="utf-8")
            if pattern.search(text):
                files[path] = pattern.sub(rf"\g<1>{project['version']}", text)
    return files


def manifests() -> dict[Path, str]:
    """Content of every copy from compose/observability."""
    dashboard = SOURCE / "grafana" / "dashboards" / DASHBOARD
    return {
        TARGET / "hub" / "alerts.yaml": alerts("synchronizer"),
        TARGET / "learners" / "alerts.yaml": alerts("learner"),
        TARGET / "hub" / DASHBOARD: dashboard.read_text(encoding="utf-8"),
    }


def main() -> int:
    """Writes the manifests."""
    for path, content in (manifests() | versioned_files()).items():
        path.write_text(content, encoding="utf-8")
        print(f"wrote {path.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
