"""A fleet of the released manifests and images is upgraded as docs/deploy-kubernetes.md says."""

from __future__ import annotations

import time
from pathlib import Path

import yaml

from benchmarks.harness.released import COMMIT
from diloco_fleet.report.lineage import leaderships
from tests.deploy.k8s.cluster import COMPONENT, PATIENCE_S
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


def test_a_rolling_upgrade_from_the_release_loses_no_round(start_cluster, tmp_path, report):
    fleet = Fleet(start_cluster("two", nodes=2))
    (tmp_path / "release").mkdir()
    images.extract_release(tmp_path / "release")
    apply(fleet, tmp_path / "release", COMMIT)
    fleet.wait_ready(**WHOLE)
    fleet.wait_merging(3, since=0)
    assert tags(fleet, "synchronizer") == {COMMIT}

    began = time.time()
    fleet.kubectl.run("delete", "job", "evaluator")
    apply(fleet, ROOT, images.TAG, f"--selector={COMPONENT}!=learner")
    rollout = ("rollout", "status", "statefulset/synchronizer", f"--timeout={PATIENCE_S}s")
    fleet.kubectl.run(*rollout, timeout_s=PATIENCE_S)
    fleet.wait_merging(3, since=time.time())
    assert (tags(fleet, "synchronizer"), tags(fleet, "learner")) == ({images.TAG}, {COMMIT})
    report(f"upgrading the hub paused merging for {fleet.longest_pause_s(began):.1f} s")

    fleet.kubectl.run("delete", "job", "learner", "--cascade=foreground")
    apply(fleet, ROOT, images.TAG)
    fleet.wait_merging(3, since=time.time())
    fleet.wait_ready(**WHOLE)
    assert tags(fleet, "learner") == tags(fleet, "evaluator") == {images.TAG}
    lost, metrics = fleet.lost_rounds(), fleet.metrics()
    terms = leaderships(metrics)
    report(f"{len(lost)} of {len(metrics.rounds)} rounds in {len(terms)} terms were lost")
    assert len(terms) > 1
    assert lost == set()
