"""An installation of a released chart can be upgraded with the values that it has."""

from __future__ import annotations

import json
import shutil

import pytest

from tests.compatibility.charts import lasting_fields, schema_entries
from tests.compatibility.versions import recorded
from tests.support.deploy.chart import CHART, IMAGE, render_text

RELEASED = recorded("0.2.0") / "chart"
READINGS = json.loads((RELEASED / "readings.json").read_text())


def test_values_and_their_choices_exist():
    assert ".tls.mode = secrets" in READINGS["schema"]
    assert not set(READINGS["schema"]) - set(schema_entries(CHART))


@pytest.mark.integration
@pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not on PATH")
@pytest.mark.parametrize("reuses_values", [False, True], ids=["new defaults", "old defaults"])
@pytest.mark.parametrize("case", READINGS["cases"])
def test_values_render_the_same_names_and_immutable_fields(case, reuses_values, tmp_path):
    """`helm upgrade --reuse-values` replaces the new chart's defaults with the old chart's."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    if reuses_values:
        shutil.copy(RELEASED / "values.yaml", chart)
    today = lasting_fields(chart, case["values"])
    assert {name: today.get(name) for name in case["lasting"]} == case["lasting"]


@pytest.mark.integration
@pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not on PATH")
def test_values_that_the_release_lacks_get_todays_defaults(tmp_path):
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(RELEASED / "values.yaml", chart)
    values = json.dumps({"image": IMAGE, "command": "python train.py"})
    # Each rendering draws new secrets.
    reused, fresh = (
        [x for x in render_text(values, each) if x["kind"] != "Secret"] for each in (chart, CHART)
    )
    assert reused == fresh
