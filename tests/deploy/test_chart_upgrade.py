"""The chart refuses an upgrade that Kubernetes would fail halfway, while it is still rendering."""

import json
import shutil

import pytest

from tests.support.deploy.chart import CHART, helm, render
from tests.support.deploy.manifests import of_kind

pytestmark = pytest.mark.integration


INSTALLED = {
    "image": "train:1",
    "storageClass": "fixed",
    "synchronizer": {"shards": 2, "storage": "1536Mi"},
    "snapshots": {"location": "s3://bucket/run"},
    "networkPolicy": {"allowHttps": True},
}
FAKE_CLUSTER = """
{{- define "diloco.live" }}{{ (index . 0).Files.Get (index . 2) }}{{ end }}
{{- define "diloco.canExpand" }}{{ if eq . "elastic" }}true{{ end }}{{ end }}
"""


@pytest.fixture
def upgrade(tmp_path):
    """Renders a change while the cluster holds some resources; returns Helm's error, if any."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "templates/_live.tpl").write_text(FAKE_CLUSTER)

    def upgrade(live, change):
        for kind in ("Job", "PersistentVolumeClaim", "StatefulSet"):
            bound = (x | {"status": {"phase": "Bound"}} for x in of_kind(live, kind))
            (chart / kind).write_text(json.dumps({x["metadata"]["name"]: x for x in bound}))
        flags = ("--values=-", f"--set=image=train:2,{change}")
        done = helm("template", chart, *flags, given=json.dumps(INSTALLED))
        return done.stderr if done.returncode else ""

    return upgrade


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("synchronizer.storage=20Gi", "synchronizer.storage cannot change"),
        ("synchronizer.shardStorage=20Gi", "synchronizer.shardStorage cannot change"),
        ("storageClass=other", "storageClass cannot change"),
        ("storageClass=", "storageClass cannot change"),
        ("evaluator.storage=1Gi", "claim evaluator cannot shrink"),
        ("checkpoints.storage=20Gi", "its storage class allows expansion"),
        ("run.quorum=2", "differ from those of the running fleet"),
        ("snapshots.restore=1.200", "cannot be applied to a running fleet"),
    ],
)
def test_an_immutable_change_is_refused(upgrade, change, message):
    assert message in upgrade(render(**INSTALLED), change)


def test_a_size_may_be_respelled_and_an_expandable_claim_may_grow(upgrade):
    change = "storageClass=elastic,synchronizer.storage=1.5Gi,evaluator.storage=1Ti"
    assert upgrade(render(**INSTALLED | {"storageClass": "elastic"}), change) == ""


def test_a_stopped_fleet_may_change_and_be_restored(upgrade):
    claims = of_kind(render(**INSTALLED), "PersistentVolumeClaim")
    assert upgrade(claims, "synchronizer.storage=20Gi,run.quorum=2,snapshots.restore=1.200") == ""


@pytest.mark.parametrize("name", ["", "other"])
def test_the_claims_of_a_stopped_fleet_keep_their_class(upgrade, name):
    claims = of_kind(render(**INSTALLED), "PersistentVolumeClaim")
    assert 'keep "fixed"' in upgrade(claims, f"storageClass={name}")


def test_learners_that_a_failed_upgrade_left_behind_are_reported(upgrade):
    orphans = of_kind(render(**INSTALLED | {"image": "train:0"}), "Job")
    assert "several sets of learners" in upgrade([*render(**INSTALLED), *orphans], "learners=2")
