"""An installation of a released chart can be upgraded with the values that it has."""

import json
import shutil

import pytest

from tests.compatibility.charts import lasting_fields, schema_entries
from tests.compatibility.versions import NEWEST, recorded, releases_from
from tests.support.deploy.chart import CHART, IMAGE, fake_cluster, helm_template, render_text
from tests.support.deploy.chart_values import WITHOUT_CARETAKER
from tests.support.deploy.manifests import of_kind, walk

READINGS = {
    release: json.loads((recorded(release) / "chart/readings.json").read_text())
    for release in releases_from("0.2.0")
}


@pytest.fixture(scope="module")
def reusing(tmp_path_factory):
    """Today's chart with the last release's defaults, as under `helm upgrade --reuse-values`."""
    return with_defaults(NEWEST, tmp_path_factory.mktemp("today"))


def with_defaults(release, folder):
    chart = shutil.copytree(CHART, folder / "chart")
    shutil.copy(recorded(release) / "chart/values.yaml", chart)
    return chart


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
def test_values_render_the_same_names_and_immutable_fields(release, case, reuses_values, tmp_path):
    chart = (
        with_defaults(NEWEST, tmp_path)
        if reuses_values
        else shutil.copytree(CHART, tmp_path / "chart")
    )
    # Every release has put these defaults into its ConfigMap, and the upgrade must keep them.
    mode = "shards" if "command" in case["values"] else "leases"
    installed = {"DILOCO_DATA_MODE": mode, "DILOCO_TOTAL_GLOBAL_STEPS": "800"}
    metadata = {"name": "run", "labels": {"app.kubernetes.io/managed-by": "Helm"}}
    fake_cluster(chart, [{"kind": "ConfigMap", "metadata": metadata, "data": installed}])
    today = lasting_fields(chart, case["values"])
    assert {name: today.get(name) for name in case["lasting"]} == case["lasting"]


@pytest.mark.integration
def test_the_defaults_of_an_older_chart_are_refused_by_name(tmp_path):
    """Helm carries them through every upgrade with `--reuse-values`."""
    chart = with_defaults("0.2.0", tmp_path)
    done = helm_template(json.dumps({"image": IMAGE}), chart)
    assert "missing properties 'checkpoints'" in done.stderr


@pytest.mark.integration
def test_the_defaults_of_the_previous_release_render_like_todays(reusing):
    """A release that reuses its values keeps its length and its plaintext, and has no caretaker."""
    former = {"run": {"total_global_steps": 800}, **WITHOUT_CARETAKER}
    values = json.dumps({"image": IMAGE, "command": "train", **former})
    # Each rendering draws new secrets.
    reused, fresh = (
        [x for x in render_text(values, each) if x["kind"] != "Secret"] for each in (reusing, CHART)
    )
    assert reused == fresh


@pytest.mark.integration
def test_a_sharded_hub_exposes_only_its_synchronizers(reusing):
    values = {"image": IMAGE, "role": "hub", "datacenters": {"dc-a": 2}, "tls": {"mode": "secrets"}}
    for chart in (CHART, reusing):
        resources = render_text(json.dumps(values | {"synchronizer": {"shards": 2}}), chart)
        exposed = {
            x["metadata"]["name"]
            for x in of_kind(resources, "Service", "NetworkPolicy")
            if "type" in x["spec"] or any(walk(x["spec"].get("ingress"), "ipBlock"))
        }
        assert exposed == {"synchronizer-0", "synchronizer-1", "synchronizer-from-outside"}
