"""A fleet of the previous release's manifests or chart is upgraded as the manual says."""

import json
import time
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

from diloco_fleet.report.lineage import leaderships
from tests.deploy.k8s.cluster import PATIENCE_S, wait_for
from tests.support.clusters import images
from tests.support.clusters.fleet import VALUES, Fleet
from tests.support.clusters.host import ROOT, require_sandbox, run
from tests.support.deploy import adoption
from tests.support.deploy.adoption import COMMIT
from tests.support.deploy.manifests import build, find

require_sandbox()

WHOLE = {"redis": 1, "synchronizer": 2, "learner": 3, "evaluator": 1}


def apply_overlay(fleet: Fleet, folder: Path) -> None:
    """Applies the release's local overlay with its images, for a run without an end."""
    resources = build(adoption.extract_manifests(folder) / "overlays/local")
    find(resources, "ConfigMap", "run")["data"]["DILOCO_TOTAL_GLOBAL_STEPS"] = "0"
    text = yaml.safe_dump_all(resources).replace(":dev\n", f":{COMMIT}\n")
    fleet.kubectl.run("apply", "--filename=-", given=text)


def uids(fleet: Fleet, kinds: str) -> set[str]:
    return {found["metadata"]["uid"] for found in fleet.kubectl.get(kinds)["items"]}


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


def test_the_chart_takes_over_a_fleet_of_the_manifests(start_cluster, tmp_path, report):
    fleet = Fleet(start_cluster("two", nodes=2))
    apply_overlay(fleet, tmp_path)
    fleet.wait_ready(**WHOLE)
    fleet.wait_merging(3, since=0)
    assert tags(fleet, "synchronizer") == {COMMIT}
    volumes = uids(fleet, "namespaces,persistentvolumeclaims")
    services = uids(fleet, "services")
    public = fleet.kubectl.get("secret", "synchronizer")["data"]

    (folder := tmp_path / "checkout").mkdir()
    (folder / "k8s").symlink_to(ROOT / "k8s")
    small = {"resources": VALUES["learner"]["resources"]}
    values = adoption.LOCAL_VALUES | {"image": images.LEARNER}
    values["learner"] = small | {"env": [{"name": "DILOCO_PACE", "value": "0.5"}]}
    values["synchronizer"] = small

    def follow_the_manual() -> None:
        (folder / "run.yaml").write_text(yaml.safe_dump(values))
        run("bash", "-ec", adoption.COMMANDS, cwd=folder)

    trainer = values.pop("trainer")
    with pytest.raises(AssertionError, match='has DILOCO_BATCH_SIZE="2"'):
        follow_the_manual()
    values["trainer"] = trainer
    follow_the_manual()
    # The values name no length, so the chart keeps the run's instead of its own default.
    assert fleet.kubectl.get("configmap", "run")["data"]["DILOCO_TOTAL_GLOBAL_STEPS"] == "0"
    moved = time.time()
    fleet.wait_merging(3, since=moved)
    fleet.wait_ready(**WHOLE)

    assert {tag for name in WHOLE if name != "redis" for tag in tags(fleet, name)} == {images.TAG}
    assert uids(fleet, "services") == services
    drawn = fleet.kubectl.get("secret", "synchronizer")["data"]
    assert all(drawn[key] != value for key, value in public.items())
    # A round that was stored during the stop may continue the run without being in a journal.
    rounds = sorted(fleet.metrics().rounds, key=lambda done: done.time)
    assert rounds[0].time < moved < rounds[-1].time
    assert all(one.global_step < other.global_step for one, other in pairwise(rounds))
    assert_no_round_was_lost(fleet, report)

    fleet.upgrade(synchronizer={"image": images.SYNCHRONIZER})
    fleet.helm("uninstall", "run")
    assert volumes <= uids(fleet, "namespaces,persistentvolumeclaims")
    claims = fleet.kubectl.get("persistentvolumeclaims")["items"]
    assert not any("deletionTimestamp" in claim["metadata"] for claim in claims)


def test_helm_upgrades_a_release_after_refusing_without_a_change(start_cluster, tmp_path, report):
    fleet = Fleet(start_cluster("one", nodes=1))
    learner, synchronizer = images.RELEASED
    fleet.install(
        images.extract_release(tmp_path),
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
    assert (tags(fleet, "synchronizer"), tags(fleet, "learner")) == ({images.TAG}, {COMMIT})
    upgrade(f"image={images.LEARNER}")
    assert tags(fleet, "learner") == {images.TAG}
    assert_no_round_was_lost(fleet, report)


@pytest.mark.parametrize("sentinel", [False, True], ids=["one Redis", "Sentinel"])
def test_a_plaintext_release_moves_to_the_new_defaults_in_place(
    start_cluster, tmp_path, report, sentinel
):
    """Without `--reuse-values`, as under Argo CD. The images are the old ones at first."""
    fleet = Fleet(start_cluster("some", nodes=3 if sentinel else 1))
    learner, synchronizer = images.RELEASED
    values = VALUES | {"command": [], "trainer": {"batch_size": 2, "sequence_length": 64}}
    values["redis"] = {"sentinel": sentinel}

    def with_images(of_learners: str, of_servers: str) -> dict[str, object]:
        return values | {
            "image": of_learners,
            "synchronizer": VALUES["synchronizer"] | {"image": of_servers},
        }

    fleet.install(images.extract_release(tmp_path), **with_images(learner, synchronizer))
    fleet.wait_ready(synchronizer=2, learner=2)
    claims = uids(fleet, "persistentvolumeclaims")
    passwords = fleet.kubectl.get("secret", "synchronizer")["data"]

    steps = (
        (learner, synchronizer),
        (learner, images.SYNCHRONIZER),
        (images.LEARNER, images.SYNCHRONIZER),
    )
    for step in steps:
        began = time.time()
        fleet.helm(
            "upgrade", "run", "k8s/chart", "--values=-", given=json.dumps(with_images(*step))
        )
        wait_for(lambda: not replaced_learners(fleet), "the replaced learners are gone")
        wait_for_the_synchronizers(fleet)
        fleet.wait_merging(2, since=time.time())
        report(f"the upgrade to {step} paused merging for {fleet.longest_pause_s(began):.0f} s")
        running = [
            x for name in ("redis", "synchronizer", "learner") for x in fleet.pods(name).values()
        ]
        assert all("tls" in [x["name"] for x in pod["spec"]["volumes"]] for pod in running)

    assert json.loads(fleet.diloco("status", "--json"))["status"]["role"] == "leading"
    assert uids(fleet, "persistentvolumeclaims") == claims
    assert fleet.kubectl.get("secret", "synchronizer")["data"] == passwords
    assert_no_round_was_lost(fleet, report)
