"""No everyday operation on a release strands its run, or passes an old run off as a new one."""

import json
import re
import shlex
import time

import pytest
import safetensors.numpy

from tests.deploy.k8s.cluster import SYNCHRONIZERS, Object, wait_for
from tests.support.clusters import images
from tests.support.clusters.fleet import DILOCO, NAMESPACE, VALUES, Fleet
from tests.support.clusters.host import require_sandbox, run
from tests.support.deploy.readme_image import SHAPES

require_sandbox()

RECORD = "decoupled-diloco/run"
DIVIDED = {"data_mode": "shards"}
"""With leased data, the number of learners could change."""


def recorded_run(fleet: Fleet) -> Object:
    annotations = fleet.kubectl.get("pvc", "state-synchronizer-1")["metadata"]["annotations"]
    return json.loads(annotations.get(RECORD, "{}"))


def uninstall(fleet: Fleet) -> None:
    fleet.helm("uninstall", "run", "--cascade=foreground", "--wait")


def wait_training(fleet: Fleet, image: str = images.TRAIN) -> None:
    def used() -> list[str]:
        return [x["spec"]["containers"][0]["image"] for x in fleet.pods("learner").values()]

    wait_for(lambda: used() == [image], f"one learner of {image}")
    fleet.wait_merging(1, since=time.time())


def test_a_run_outlives_a_rollback_and_an_uninstall_under_an_arbitrary_user(
    start_cluster, tmp_path
):
    fleet = Fleet(start_cluster("one", nodes=1))
    # OpenShift would fill in the user, and the group is root's.
    user = {"runAsUser": 1000650000, "fsGroup": 1000650000, "runAsGroup": None}
    values = {"learners": 1, "run": DIVIDED, "podSpec": {"securityContext": user}}
    assert "WARNING" not in fleet.install(**values)
    wait_training(fleet)
    fleet.upgrade(image=images.NEXT_TRAIN)
    wait_training(fleet, images.NEXT_TRAIN)
    [learner] = fleet.pods("learner").values()
    assert "runAsGroup" not in learner["spec"]["securityContext"]
    fleet.helm("rollback", "run")
    wait_training(fleet)

    uninstall(fleet)
    with pytest.raises(AssertionError, match="can never have 2"):
        fleet.install(**values | {"learners": 2})
    notes = fleet.install(**values)
    assert "Its run continues" in notes
    wait_training(fleet)
    steps = [x.global_step for x in sorted(fleet.metrics().rounds, key=lambda x: x.time)]
    assert steps.count(steps[0]) == 1, "the run has not begun again"

    fleet.wait_ready(synchronizer=2)
    fleet.kill(wait_for(fleet.kubectl.leader, "a leader")[0])
    wait_training(fleet)
    run(*DILOCO, *shlex.split(re.search(r"diloco (export .*)", notes)[1]), cwd=tmp_path)
    exported = safetensors.numpy.load_file(tmp_path / "model/model.safetensors")
    assert {name: x.shape for name, x in exported.items()} == SHAPES
    assert fleet.lost_rounds() == set()


def test_a_fixed_setting_is_refused_and_a_finished_run_is_named(start_cluster):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install(learners=1, run=DIVIDED)
    wait_training(fleet)
    wait_for(lambda: recorded_run(fleet), "the run is recorded")
    with pytest.raises(AssertionError, match="can never have 2"):
        fleet.upgrade(learners=2)

    # Without the record, as under an earlier chart, the change reaches the synchronizers.
    fleet.stop()
    fleet.kubectl.run("annotate", "pvc", *(f"state-{x}" for x in SYNCHRONIZERS), f"{RECORD}-")
    fleet.upgrade(learners=2)

    def num_refusing() -> int:
        pods = fleet.pods("synchronizer").values()
        statuses = [x for pod in pods for x in pod["status"].get("containerStatuses", [])]
        return sum("terminated" in x["lastState"] for x in statuses)

    wait_for(lambda: num_refusing() == 2, "both synchronizers refuse the settings")
    assert fleet.ready("learner") == set()
    length = {"total_global_steps": max(x.global_step for x in fleet.metrics().rounds) + 20}
    notes = fleet.upgrade(learners=1, run=length)
    fleet.kubectl.run(*re.search(r"(delete pod .*)", notes)[1].split())
    wait_for(lambda: recorded_run(fleet).get("finished"), "the run is recorded as finished")

    uninstall(fleet)
    notes = fleet.install(learners=1, run=length, image=images.NEXT_TRAIN)
    assert "FINISHED run" in notes
    assert f"another script: python /app/train.py in {images.TRAIN}" in notes


def test_a_rendered_chart_keeps_its_secrets(start_cluster):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.kubectl.run("create", "namespace", NAMESPACE)

    def sync() -> Object:
        values = json.dumps(VALUES | {"learners": 1})
        manifests = fleet.helm("template", "run", "k8s/chart", "--values=-", given=values)
        fleet.kubectl.run("apply", "--filename=-", given=manifests)
        wait_training(fleet)
        return {x["metadata"]["name"]: x["data"] for x in fleet.kubectl.get("secrets")["items"]}

    assert sync() == sync()
    fleet.wait_ready(synchronizer=2)
    fleet.kill(wait_for(fleet.kubectl.leader, "a leader")[0])
    wait_training(fleet)
    fleet.wait_ready(synchronizer=2)


def test_a_default_release_is_closed_and_a_drained_learner_returns_at_an_upgrade(start_cluster):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install(networkPolicy={"enabled": False})
    fleet.wait_merging(2, since=0)
    [first, _] = sorted(fleet.pods("learner"))
    stranger = ("env", "-u", "DILOCO_TLS_CERT", "-u", "DILOCO_TLS_KEY", "-u", "DILOCO_TLS_CA")
    status = ("diloco", "status", "--insecure", "--address=synchronizer-0:50051")
    assert fleet.kubectl.attempt("exec", first, "--", *stranger, *status).returncode
    assert json.loads(fleet.diloco("status", "--json"))["status"]["role"] == "leading"

    fleet.diloco("drain", "local-1")
    second = "--selector=decoupled-diloco/learner-index=1"
    fleet.kubectl.run("wait", "--for=condition=Complete", "job", second, "--timeout=120s")
    fleet.upgrade()
    fleet.wait_merging(2, since=time.time())
    fleet.wait_ready(learner=2)
    assert first in fleet.ready("learner")

    for stop, components in (("learners", ["learner"]), ("all", ["synchronizer", "redis"])):
        fleet.upgrade(stop=stop)
        wait_for(lambda x=components: not any(map(fleet.pods, x)), f"stop={stop} takes effect")
    fleet.upgrade(stop="")
    fleet.wait_merging(2, since=time.time())
    assert fleet.lost_rounds() == set()
