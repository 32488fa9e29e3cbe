"""The chart and its examples fit the strict schemas of the newest Kubernetes versions at hand."""

import functools
import json
import warnings

import kubernetes_validate
import pytest

from tests.support.deploy.chart import patched, render
from tests.support.deploy.chart_values import CASES
from tests.support.deploy.manifests import Resource, example, jobs_of, name_of, of_kind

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


def violations(resources: list[Resource]) -> list[str]:
    return [
        f"{version} {name_of(resource)}: {what}"
        for resource in resources
        for version in newest()
        if (what := problem(version, json.dumps(resource, sort_keys=True)))
        and not (what == "no schema" and resource["kind"] in CUSTOM)
    ]


@pytest.mark.parametrize("case", CASES)
def test_a_release_fits_the_two_newest_schemas(case: str) -> None:
    assert violations(render(**CASES[case])) == []


def test_the_examples_fit_the_two_newest_schemas() -> None:
    resources = patched(render(checkpoints={"enabled": False}), "jobset", "ephemeral")
    for jobset in of_kind(resources, "JobSet"):
        [spec] = jobs_of(jobset)
        resources.append(jobset | {"apiVersion": "batch/v1", "kind": "Job", "spec": spec})
    resources += example("chaos/access.yaml") + example("chaos/nodes.yaml")
    assert violations(resources) == []


def test_schema_violations_are_caught() -> None:
    resource = of_kind(render(), "Job")[0]
    resource["spec"]["completionMod"] = "Indexed"
    assert len(newest()) == 2
    assert all("completionMod" in problem(version, json.dumps(resource)) for version in newest())
