"""Copies the alerts and dashboard from compose/observability to k8s/components/monitoring.

kustomize cannot read files outside its own folder. A test checks that the copies are current.
"""

from __future__ import annotations

import sys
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


def manifests() -> dict[Path, str]:
    """Content of every file that is written here."""
    dashboard = SOURCE / "grafana" / "dashboards" / DASHBOARD
    return {
        TARGET / "hub" / "alerts.yaml": alerts("synchronizer"),
        TARGET / "learners" / "alerts.yaml": alerts("learner"),
        TARGET / "hub" / DASHBOARD: dashboard.read_text(encoding="utf-8"),
    }


def main() -> int:
    """Writes the manifests."""
    for path, content in manifests().items():
        path.write_text(content, encoding="utf-8")
        print(f"wrote {path.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
