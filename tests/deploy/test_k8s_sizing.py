"""Sizes that docs/scale-out.md names follow from its formulas; the chart asks for them."""

import math
import re

import pytest

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.settings import RunSettings
from diloco_fleet.doctor.machine import synchronizer_footprint
from synchronizer_server.capacity import costs
from tests.support.deploy.chart import render
from tests.support.deploy.manifests import ROOT, containers, environment, find, quantity
from tests.support.run_settings import paper_settings

pytestmark = pytest.mark.integration


PAGE = (ROOT / "docs/scale-out.md").read_text(encoding="utf-8")
SIZING = " ".join(PAGE.partition("## Synchronizer\n")[2].partition("\n## ")[0].split())
PROCESS = 300e6
"""Python and gRPC."""
DEFAULTS = {x.name: x.default for x in settings_of(RunSettings)}


def figures(pattern: str) -> list[float]:
    """Returns the numbers that the section has in the place of each ``#``."""
    found = re.search(re.escape(pattern).replace(r"\#", r"([\d.]+)"), SIZING)
    assert found is not None, pattern
    return [float(x) for x in found.groups()]


def memory(parameters: float, num_learners: float) -> float:
    """Bytes that a synchronizer takes."""
    fragments = DEFAULTS["num_fragments"]
    staged = max(2 * parameters * num_learners / fragments * 2, 512 * 2**20)
    return PROCESS + 17 * parameters + staged


@pytest.mark.parametrize(("column", "recipe"), [(0, "fast"), (1, "classic")])
def test_the_formulas_follow_from_the_unit_costs(column: int, recipe: str) -> None:
    def stated(row: str) -> float:
        return figures(f"{row} | # N | # N |")[column]

    run = RunSettings.from_recipe(recipe)
    assert figures("Add # GB of memory") == [costs.PROCESS_BYTES / 1e9]
    assert stated("Memory") == pytest.approx(costs.memory_bytes(run), abs=1)
    assert stated("Store") == math.ceil(costs.store_bytes(run))
    assert stated("Each snapshot") == math.ceil(costs.snapshot_bytes(run))
    assert stated("per learner and sync") == round(costs.wire_bytes(run.codec_up), 2)


def test_a_synchronizer_has_room_for_the_pushes_that_it_takes() -> None:
    [container] = containers(render(), "synchronizer")
    staged = int(environment(container)["DILOCO_MAX_STAGED_MB"])
    limit = quantity(container["resources"]["limits"]["memory"])
    assert PROCESS + staged * 2**20 <= limit, "and for the model what is left"


def test_the_doctor_uses_the_figures_of_the_document() -> None:
    found = synchronizer_footprint(paper_settings())
    assert (found.process, round(found.memory)) == (PROCESS, 17)
    assert (found.disk, found.disk_with_snapshots) == (41, 41 + 2 * 27)


def test_the_hub_has_room_for_the_models_that_its_comments_name() -> None:
    spec = find(render(), "StatefulSet", "synchronizer")["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    (claim,) = spec["volumeClaimTemplates"]
    assert quantity(container["resources"]["limits"]["memory"]) >= memory(45e6, 8)
    needed = 100e6 * synchronizer_footprint(paper_settings()).disk_with_snapshots
    assert quantity(claim["spec"]["resources"]["requests"]["storage"]) >= needed
