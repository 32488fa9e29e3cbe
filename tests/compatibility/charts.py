"""Describes the parts of a Helm chart that an upgrade depends on, for any version of the chart."""

import json
from collections.abc import Iterator
from pathlib import Path

from tests.support.deploy.chart import IMAGE, render_text

_IMMUTABLE = {
    "Deployment": ("selector",),
    "PersistentVolumeClaim": ("accessModes", "storageClassName"),
    "Secret": (),
    "Service": ("clusterIP",),
    "StatefulSet": ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"),
}
"""The kinds that outlast an upgrade, with the fields that Kubernetes refuses to change."""
_SETTINGS_DIGEST = "decoupled-diloco/settings"
"""The chart refuses to upgrade a running fleet if this annotation changes."""


def lasting_fields(chart: Path, values: dict) -> dict[str, str]:
    """Renders a chart, and returns the immutable fields as JSON by ``KIND/NAME``."""
    found = {}
    for resource in render_text(json.dumps({"image": IMAGE, **values}), chart):
        if (kind := resource["kind"]) in _IMMUTABLE:
            fields = {key: resource["spec"].get(key) for key in _IMMUTABLE[kind]}
            if digest := resource["metadata"].get("annotations", {}).get(_SETTINGS_DIGEST):
                fields["settings"] = digest
            found[f"{kind}/{resource['metadata']['name']}"] = json.dumps(fields, sort_keys=True)
    return found


def schema_entries(chart: Path) -> Iterator[str]:
    """Yields the path of every value in a chart's schema, and each of its choices."""
    schema = json.loads((chart / "values.schema.json").read_text())

    def entries(node: dict, path: str) -> Iterator[str]:
        if "$ref" in node:
            _, section, name = node["$ref"].split("/")
            yield from entries(schema[section][name], path)
        yield from (f"{path} = {choice}" for choice in node.get("enum", ()))
        for name, child in node.get("properties", {}).items():
            yield f"{path}.{name}"
            if isinstance(child, dict):
                yield from entries(child, f"{path}.{name}")

    return entries(schema, "")
