"""A fleet of a release's manifests or chart, and its images, is upgraded as the manual says."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
import yaml

from diloco_fleet.report.lineage import leaderships
from tests.compatibility.versions import NEWEST, RELEASES
from tests.deploy.k8s.cluster import COMPONENT, PATIENCE_S, wait_for
from tests.support.clusters import images
from tests.support.clusters.fleet import Fleet
from tests.support.clusters.host import ROOT, require_sandbox, run

require_sandbox()

WHOLE = {"redis": 1, "synchronizer": 2, "learner": 3, "evaluator": 1}


def apply(fleet: Fleet, tree: Path, tag: str, *flags: str) -> None:
    """Applies a tree's local overlay with images of that tag, for a run without an end."""
    text = run("kubectl", "kustomize", tree / "k8s/overlays/local").replace(":dev\n", f":{tag}\n")
    resources = list(yaml.safe_load_all(text))
    [settings] = [x for x in resources if x["metadata"]["name"] == "run"]
    settings["data"]["DILOCO_TOTAL_GLOBAL_STEPS"] = "0"
    fleet.kubectl.run("apply", "--filename=-", *flags, given=yaml.safe_dump_all(resources))


def tags(fleet: Fleet, component: str) -> set[str]:
    pods = fleet.pods(component).values()
    return {pod["spec"]["containers"][0]["image"].rpartition(":")[2] for pod in pods}


def wait_for_the_synchronizers(fleet: Fleet) -> None:
    rollout = ("rollout", "status", "statefulset/synchronizer", f"--timeout={PATIENCE_S}s")
    fleet.kubectl.run(*rollout, timeout_s=PATIENCE_S)


def replaced_learners(fleet: Fleet) -> list[str]:
    """Returns the learners' pods whose Job has been deleted."""
    jobs = fleet.kubectl.run("get", "jobs", "--output=jsonpath={.items[*].metadata.name}").split()
    pods = fleet.pods("learner").items()
    return [name for name, pod in pods if pod["metadata"]["labels"]["job-name"] not in jobs]


def resources_of(fleet: Fleet) -> dict[str, object]:
    """Returns each resource's spec and data by its uid. The Secrets include Helm's history."""
    kinds = "jobs,statefulsets,pods,services,configmaps,secrets,persistentvolumeclaims"
    found = json.loads(fleet.kubectl.run("get", kinds, "--output=json"))["items"]
    return {x["metadata"]["uid"]: (x.get("spec"), x.get("data")) for x in found}


def assert_no_round_was_lost(fleet: Fleet, report) -> None:
    lost, metrics = fleet.lost_rounds(), fleet.metrics()
    terms = leaderships(metrics)
    report(f"{len(lost)} of {len(metrics.rounds)} rounds in {len(terms)} terms were lost")
    assert len(terms) > 1
    assert lost == set()


@pytest.mark.parametrize("commit", RELEASES.values())
def test_a_rolling_upgrade_from_a_release_loses_no_round(commit, start_cluster, tmp_path, report):
    fleet = Fleet(start_cluster("two", nodes=2))
    apply(fleet, images.extract_release(commit, tmp_path), commit)
    fleet.wait_ready(**WHOLE)
    fleet.wait_merging(3, since=0)
    assert tags(fleet, "synchronizer") == {commit}

    began = time.time()
    fleet.kubectl.run("delete", "job", "evaluator")
    apply(fleet, ROOT, images.TAG, f"--selector={COMPONENT}!=learner")
    wait_for_the_synchronizers(fleet)
    fleet.wait_merging(3, since=time.time())
    assert (tags(fleet, "synchronizer"), tags(fleet, "learner")) == ({images.TAG}, {commit})
    report(f"upgrading the hub paused merging for {fleet.longest_pause_s(began):.1f} s")

    fleet.kubectl.run("delete", "job", "learner", "--cascade=foreground")
    apply(fleet, ROOT, images.TAG)
    fleet.wait_merging(3, since=time.time())
    fleet.wait_ready(**WHOLE)
    assert tags(fleet, "learner") == tags(fleet, "evaluator") == {images.TAG}
    assert_no_round_was_lost(fleet, report)


@pytest.mark.parametrize("release", ["0.2.0", NEWEST])
def test_helm_upgrades_a_release_after_refusing_without_a_change(
    release, start_cluster, tmp_path, report
):
    fleet = Fleet(start_cluster("one", nodes=1))
    commit = RELEASES[release]
    learner, synchronizer = images.RELEASED[commit]
    fleet.install(
        images.extract_release(commit, tmp_path),
        image=learner,
        command=[],
        trainer={"batch_size": 2, "sequence_length": 64},
        synchronizer={"image": synchronizer},
    )
    fleet.wait_ready(redis=1, synchronizer=2, learner=2)
    fleet.wait_merging(2, since=0)

    def upgrade(change: str) -> None:
        fleet.helm("upgrade", "run", "k8s/chart", "--reuse-values", f"--set={change}")
        # A Job whose pods would not change is kept, and its learners go on training.
        wait_for(lambda: not replaced_learners(fleet), "the replaced learners are gone")
        wait_for_the_synchronizers(fleet)
        fleet.wait_merging(2, since=time.time())

    before = resources_of(fleet)
    with pytest.raises(AssertionError, match="storage cannot change"):
        upgrade(f"image={images.LEARNER},synchronizer.storage=20Gi")
    fleet.wait_merging(2, since=time.time())
    assert resources_of(fleet) == before

    upgrade(f"synchronizer.image={images.SYNCHRONIZER}")
    assert (tags(fleet, "synchronizer"), tags(fleet, "learner")) == ({images.TAG}, {commit})
    upgrade(f"image={images.LEARNER}")
    assert tags(fleet, "learner") == {images.TAG}
    assert_no_round_was_lost(fleet, report)
