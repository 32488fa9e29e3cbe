"""Built manifests of k8s/ fit the strict schemas of the newest versions of Kubernetes at hand."""

from __future__ import annotations

import functools
import json
import warnings

import kubernetes_validate
import pytest

from tests.support.deploy.manifests import FOLDERS, build, name_of

pytestmark = pytest.mark.integration


@functools.cache
def newest() -> tuple[str, ...]:
    """The two newest versions whose schemas it has."""
    return tuple(kubernetes_validate.utils.all_versions()[-2:])


@functools.cache
def problem(version: str, text: str) -> str:
    """A resource's schema errors, as JSON; nothing if its kind has no schema."""
    try:
        kubernetes_validate.validate(json.loads(text), version, strict=True)
    except kubernetes_validate.ValidationError as error:
        return f"{'.'.join(map(str, error.absolute_path))}: {error.message}"
    except kubernetes_validate.SchemaNotFoundError:
        return "no schema"
    return ""


@pytest.fixture(scope="module", autouse=True)
def _read_once():
    """Every schema is read once, not once per resource."""
    with pytest.MonkeyPatch.context() as patched, warnings.catch_warnings():
        module = kubernetes_validate.utils
        patched.setattr(module, "schema_contents", functools.cache(module.schema_contents))
        yield


CUSTOM = {
    "Certificate", "Issuer", "Gateway", "TLSRoute", "ServiceMonitor", "PodMonitor",
    "PrometheusRule", "JobSet",
}  # fmt: skip
"""Kinds of which there is no schema; k8s_checks looks at them."""


@pytest.mark.parametrize("folder", FOLDERS)
def test_a_build_fits_the_two_newest_schemas(folder: str) -> None:
    found = [
        f"{version} {name_of(resource)}: {what}"
        for resource in build(folder)
        for version in newest()
        if (what := problem(version, json.dumps(resource, sort_keys=True)))
        and not (what == "no schema" and resource["kind"] in CUSTOM)
        and "chaos-mesh.org/" not in resource["apiVersion"]
    ]
    assert not found, "\n".join(found)


def test_schema_violations_are_caught() -> None:
    [resource] = [x for x in build("overlays/local") if name_of(x) == "Job/learner"]
    resource["spec"]["completionMod"] = "Indexed"
    assert len(newest()) == 2
    assert all("completionMod" in problem(version, json.dumps(resource)) for version in newest())
