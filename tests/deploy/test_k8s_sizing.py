"""Sizes that docs/deploy-kubernetes.md names follow from its formulas; k8s/ asks for them."""

from __future__ import annotations

import re

import pytest
import yaml

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.settings import RunSettings
from diloco_fleet.doctor.machine import synchronizer_footprint
from tests.support.deploy.manifests import (
    FOLDERS,
    ROOT,
    build,
    environment,
    pods,
    quantity,
    require_builder,
)

pytestmark = pytest.mark.integration

require_builder()

DEPLOY = (ROOT / "docs/deploy-kubernetes.md").read_text(encoding="utf-8")
GIB = 2.0**30
PROCESS = 300e6
"""Python and gRPC."""
DEFAULTS = {x.name: x.default for x in settings_of(RunSettings)}
UNITS = {"M": 1e6, "B": 1e9, "MiB": 2.0**20, "GiB": GIB, "Mbit/s": 1e6, "Gbit/s": 1e9, "": 1.0}


def number(cell: str) -> float:
    """A cell of the table in parameters, learners, bytes or bits per second."""
    found = re.fullmatch(r"([\d.]+) ?([A-Za-z/]*)", cell.strip())
    assert found is not None, cell
    return float(found[1]) * UNITS[found[2]]


def rows() -> list[list[str]]:
    section = DEPLOY.partition("## Sizing")[2].partition("\n## ")[0]
    lines = [x for x in section.splitlines() if x.startswith("| ") and x[2].isdigit()]
    return [[cell.strip() for cell in line.strip("| ").split("|")] for line in lines]


def memory(parameters: float, num_learners: float) -> float:
    """Bytes that a synchronizer takes."""
    fragments = DEFAULTS["num_fragments"]
    staged = max(2 * parameters * num_learners / fragments * 2, 512 * 2**20)
    return PROCESS + 17 * parameters + staged


def test_the_table_has_small_and_large_models_and_fleets() -> None:
    found = rows()
    assert len(found) >= 4
    assert len({row[0] for row in found}) >= 3
    assert len({row[1] for row in found}) >= 2


@pytest.mark.parametrize("row", rows(), ids=lambda x: " x ".join(x[:2]))
def test_the_table_follows_from_its_formulas(row: list[str]) -> None:
    parameters, num_learners, said_memory, store, link, hub = map(number, row)
    assert said_memory == pytest.approx(memory(parameters, num_learners), rel=0.05)
    least = parameters * (41 + 27 * DEFAULTS["keep_snapshots"])
    assert max(least, GIB / 2) <= store <= max(1.3 * least, GIB)
    bits = 8 * 2 * parameters / DEFAULTS["sync_interval"]
    assert link == pytest.approx(bits, rel=0.06)
    assert hub == pytest.approx(bits * num_learners, rel=0.07)


@pytest.mark.parametrize("folder", FOLDERS)
def test_a_synchronizer_has_room_for_the_pushes_that_it_takes(folder: str) -> None:
    for pod in pods(build(folder)):
        for _, container in pod.containers():
            staged = environment(container).get("DILOCO_MAX_STAGED_MB")
            if staged is not None:
                limit = quantity(container["resources"]["limits"]["memory"])
                assert PROCESS + int(staged) * 2**20 <= limit, "and for the model what is left"


def test_the_doctor_uses_the_figures_of_the_document() -> None:
    found = synchronizer_footprint(RunSettings())
    assert (found.process, found.memory) == (PROCESS, 17)
    assert (found.disk, found.disk_with_snapshots) == (41, 41 + 2 * 27)


def test_the_hub_has_room_for_the_models_that_its_comments_name() -> None:
    path = ROOT / "k8s/base/synchronizer/synchronizer.yaml"
    (spec,) = (
        x["spec"] for x in yaml.safe_load_all(path.read_text()) if x["kind"] == "StatefulSet"
    )
    (container,) = spec["template"]["spec"]["containers"]
    (claim,) = spec["volumeClaimTemplates"]
    assert quantity(container["resources"]["limits"]["memory"]) >= memory(45e6, 8)
    needed = 100e6 * synchronizer_footprint(RunSettings()).disk_with_snapshots
    assert quantity(claim["spec"]["resources"]["requests"]["storage"]) >= needed
