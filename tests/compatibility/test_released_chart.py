"""An installation of a released chart can be upgraded with the values that it has."""

from __future__ import annotations

import json
import shutil

import pytest

from tests.compatibility.charts import lasting_fields, schema_entries
from tests.compatibility.versions import NEWEST, in_ci, recorded, releases_from
from tests.support.deploy.chart import CHART, IMAGE, render_text
from tests.support.deploy.manifests import of_kind, walk

READINGS = {
    release: json.loads((recorded(release) / "chart/readings.json").read_text())
    for release in releases_from("0.2.0")
}


@pytest.fixture(scope="module")
def reusing(tmp_path_factory):
    """Today's chart with the defaults of each release, as under `helm upgrade --reuse-values`."""
    charts = {}
    for release in READINGS:
        charts[release] = shutil.copytree(CHART, tmp_path_factory.mktemp(release) / "chart")
        shutil.copy(recorded(release) / "chart/values.yaml", charts[release])
    return charts


@pytest.mark.parametrize("release", READINGS)
def test_values_and_their_choices_exist(release):
    assert ".tls.mode = secrets" in READINGS[release]["schema"]
    assert not set(READINGS[release]["schema"]) - set(schema_entries(CHART))


@pytest.mark.integration
@pytest.mark.parametrize("reuses_values", [False, True], ids=["new defaults", "old defaults"])
@pytest.mark.parametrize(
    ("release", "case"),
    [
        pytest.param(x, case, marks=() if x in ("0.2.0", NEWEST) else pytest.mark.release)
        for x in READINGS
        for case in READINGS[x]["cases"]
    ],
)
def test_values_render_the_same_names_and_immutable_fields(release, case, reuses_values, reusing):
    chart = reusing[release] if reuses_values else CHART
    today = lasting_fields(chart, case["values"])
    assert {name: today.get(name) for name in case["lasting"]} == case["lasting"]


@pytest.mark.integration
@pytest.mark.parametrize("release", in_ci("0.2.0", "0.3.0", NEWEST, first="0.2.0"))
def test_values_that_the_release_lacks_get_todays_defaults(release, reusing):
    chart = reusing[release]
    values = json.dumps({"image": IMAGE, "command": "python train.py"})
    # Each rendering draws new secrets.
    reused, fresh = (
        [x for x in render_text(values, each) if x["kind"] != "Secret"] for each in (chart, CHART)
    )
    assert reused == fresh


@pytest.mark.integration
@pytest.mark.parametrize("release", in_ci("0.2.0", "0.3.0", NEWEST, first="0.2.0"))
def test_a_sharded_hub_exposes_only_its_synchronizers(release, reusing):
    values = {"image": IMAGE, "role": "hub", "datacenters": {"dc-a": 2}, "tls": {"mode": "secrets"}}
    for chart in (CHART, reusing[release]):
        resources = render_text(json.dumps(values | {"synchronizer": {"shards": 2}}), chart)
        exposed = {
            x["metadata"]["name"]
            for x in of_kind(resources, "Service", "NetworkPolicy")
            if "type" in x["spec"] or any(walk(x["spec"].get("ingress"), "ipBlock"))
        }
        assert exposed == {"synchronizer-0", "synchronizer-1", "synchronizer-from-outside"}
