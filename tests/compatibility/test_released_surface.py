"""Everything that the newest release's manual shows still exists, unless it is retired here.

Each retired name has its upgrade step in the changelog. Additions are free.
"""

import dataclasses
import functools
import importlib
import inspect

import pytest
from click.testing import CliRunner

from diloco_fleet.cli import diloco
from learner_client.monitoring.metrics import TABLE as LEARNER_METRICS
from scripts.write_docs import SECTIONS
from synchronizer_server.stats.metric_table import TABLE as SYNCHRONIZER_METRICS
from tests.compatibility import surface
from tests.compatibility.versions import released_surface

SURFACE = released_surface()
RETIRED = {
    "diloco prepare --owners",
    "diloco run --owners",
    "[fleet] owners",
    "diloco_owners",
    "FLATTENING_SLOWS = FLATTENING_SLOWS",  # A warning, which no program can catch.
    "LEASES_UNUSED = LEASES_UNUSED",
    "RunSettings.unknown",
    "LeasedData.claims",  # The manual shows only a wait reason of that name.
    "transport=",  # Likewise, a check of the doctor.
    *(line for line in SURFACE["commands"] if line.startswith("diloco-synchronizer own")),
}
LIBRARIES = {
    "learner_client.integrations.huggingface": "transformers",
    "learner_client.integrations.jax": "jax",
    "learner_client.integrations.lightning": "lightning",
    "learner_client.integrations.pytorch_lightning": "lightning",
}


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


@pytest.mark.parametrize("path", SURFACE["python"])
def test_public_names_exist_and_take_the_same_arguments(path):
    if path in LIBRARIES:
        pytest.importorskip(LIBRARIES[path], reason="make test-integrations or test-jax checks it")
    module = importlib.import_module(path)
    broken = {}
    for name, parameters in SURFACE["python"][path].items():
        if name in RETIRED:
            continue
        try:
            value = functools.reduce(getattr, name.split("."), module)
            if parameters is not None:
                kept = (part for part in parameters.split() if part not in RETIRED)
                check_call(value, " ".join(kept))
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


@pytest.mark.parametrize("kind", surface.LISTS)
def test_commands_programs_and_codes_exist(kind):
    assert SURFACE[kind]
    assert set(SURFACE[kind]) - RETIRED <= set(surface.LISTS[kind]())


def test_settings_exist_in_their_sections():
    today = {
        f"[{name}] {x.name}" for name, cls in SECTIONS.items() for x in dataclasses.fields(cls)
    }
    assert set(SURFACE["settings"]) - RETIRED <= today


def test_metrics_keep_their_types_and_labels():
    today = {x.name: [str(x.kind), *x.labels] for x in (*SYNCHRONIZER_METRICS, *LEARNER_METRICS)}
    kept = {name: shape for name, shape in SURFACE["metrics"].items() if name not in RETIRED}
    assert {name: today.get(name) for name in kept} == kept


def test_chaos_scenarios_exist():
    listed = CliRunner().invoke(diloco, ["chaos", "list"]).output
    assert not set(SURFACE["scenarios"]) - set(listed.split())
