"""Everything that was public in a release still exists. Additions are free."""

from __future__ import annotations

import dataclasses
import functools
import importlib
import inspect

import pytest
import torch
from click.testing import CliRunner

from diloco_fleet.cli import diloco
from learner_client.monitoring.metrics import TABLE as LEARNER_METRICS
from scripts.write_docs import SECTIONS
from synchronizer_server.stats.metric_table import TABLE as SYNCHRONIZER_METRICS
from tests.compatibility import surface
from tests.compatibility.versions import RELEASES, surface_of

SURFACES = {release: surface_of(release) for release in RELEASES}
LIBRARIES = {
    "learner_client.integrations.huggingface": "transformers",
    "learner_client.integrations.jax": "jax",
    "learner_client.integrations.lightning": "lightning",
    "learner_client.integrations.pytorch_lightning": "lightning",
}
each_release = pytest.mark.parametrize("release", RELEASES)


def check_call(value: object, recorded: str) -> None:
    """Checks that the calls which the recorded parameters allowed still mean the same."""
    before = [name for name in recorded.split() if name.rstrip("=") != "_"]
    now = [name.rstrip("=") for name in surface.parameters_of(value)]
    positional = [name.rstrip("=") for name in recorded.partition("*")[0].split()]
    assert now[: len(positional)] == positional, "positional arguments have moved"
    signature = inspect.signature(value)
    num_unnamed = ("self" in signature.parameters) + recorded.split().count("_")
    bind = functools.partial(signature.bind, *[None] * num_unnamed)
    bind(**{name.rstrip("="): None for name in before if name != "*"})
    bind(**{name: None for name in before if name != "*" and not name.endswith("=")})


@pytest.mark.parametrize(
    ("release", "path"),
    [(x, path) for x in RELEASES for path in SURFACES[x]["python"] if "simulation" not in path],
)
def test_public_names_exist_and_take_the_same_arguments(release, path):
    if path in LIBRARIES:
        pytest.importorskip(LIBRARIES[path], reason="make test-integrations or test-jax checks it")
    if path == "learner_client.integrations.dcp" and torch.__version__ < "2.9":
        pytest.skip("the extra dcp needs torch 2.9")
    module = importlib.import_module(path)
    broken = {}
    for name, parameters in SURFACES[release]["python"][path].items():
        try:
            value = functools.reduce(getattr, name.split("."), module)
            if parameters is not None:
                check_call(value, parameters)
        except (AttributeError, AssertionError, TypeError) as error:
            broken[name] = str(error)
    assert not broken


@pytest.mark.parametrize(
    "changed",
    [
        lambda b, a=0, *, c=0: None,
        lambda a, *, b=0, c=0: None,
        lambda a, b, *, c=0: None,
        lambda a, b=0, *, renamed=0: None,
        lambda a, b=0, *, c=0, added: None,
    ],
    ids=["reordered", "keyword-only", "now required", "renamed", "new and required"],
)
def test_a_changed_signature_is_caught(changed):
    check_call(lambda a=0, b=0, added=0, *, c=0: None, "a b= * c=")
    with pytest.raises((AssertionError, TypeError)):
        check_call(changed, "a b= * c=")


@each_release
@pytest.mark.parametrize("kind", surface.LISTS)
def test_commands_codes_and_protocol_exist(release, kind):
    assert SURFACES[release][kind]
    assert not set(SURFACES[release][kind]) - set(surface.LISTS[kind]())


@each_release
def test_settings_exist_in_their_sections(release):
    today = {
        f"[{name}] {x.name}" for name, cls in SECTIONS.items() for x in dataclasses.fields(cls)
    }
    assert not set(SURFACES[release]["settings"]) - today


@each_release
def test_metrics_keep_their_types_and_labels(release):
    today = {x.name: [str(x.kind), *x.labels] for x in (*SYNCHRONIZER_METRICS, *LEARNER_METRICS)}
    assert {name: today.get(name) for name in SURFACES[release]["metrics"]} == SURFACES[release][
        "metrics"
    ]


@each_release
def test_chaos_scenarios_exist(release):
    listed = CliRunner().invoke(diloco, ["chaos", "list"]).output
    assert not set(SURFACES[release]["scenarios"]) - set(listed.split())
