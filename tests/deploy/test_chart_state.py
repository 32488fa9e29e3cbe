"""The chart keeps the learners' state across restarts and upgrades, and restores snapshots."""

import json
import threading

import pytest

from decoupled_diloco.storage.folder_client import FolderFileSystem
from decoupled_diloco.storage.folder_server import PORT, FolderServer
from learner_client.cli import cli as learner_cli
from learner_client.config.environment import read_environment
from synchronizer_server.cli import restore
from tests.support.deploy.chart import helm_template, install_notes, problems, render
from tests.support.deploy.chart_values import CASES, COMMAND, ISLANDS
from tests.support.deploy.manifests import (
    containers,
    environment,
    find,
    name_of,
    of_kind,
    pods,
    walk,
)

pytestmark = pytest.mark.integration

EGRESS = {"networkPolicy": {"allowHttps": True}}


def learner_jobs(resources):
    return [x for x in resources if name_of(x).startswith("Job/learner")]


def settings(resources):
    return read_environment(environment(containers(resources, "learner")[0]))


def test_each_learner_finds_its_own_claim_again_after_an_upgrade():
    for resources in (render(**COMMAND, image="train:1"), render(**COMMAND, image="train:2")):
        claims = [[*walk(job, "claimName")] for job in learner_jobs(resources)]
        assert claims == [["checkpoints-learner-0"], ["checkpoints-learner-1"]]
        claim = find(resources, "PersistentVolumeClaim", "checkpoints-learner-1")
        assert claim["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}
        mount = {"name": "diloco-checkpoints", "mountPath": str(settings(resources).checkpoints)}
        assert mount in containers(resources, "learner")[0]["volumeMounts"]


def test_kueue_admits_and_evicts_each_learner_alone():
    jobs = learner_jobs(render(learners=3, learner={"queue": "gpus"}))
    assert [*walk(jobs, "kueue.x-k8s.io/queue-name")] == ["gpus"] * 3
    assert [*walk(jobs, "parallelism")] == [1] * 3
    assert [environment(x)["LEARNER_INDEX"] for x in containers(jobs, "learner")] == ["0", "1", "2"]


def test_the_step_timeout_can_be_turned_off():
    assert settings(render(**COMMAND, learner={"stepTimeoutSeconds": 0})).step_timeout_s == 0


def test_the_grace_period_outlasts_the_time_to_save():
    resources = render(**COMMAND, learner={"stopTimeoutSeconds": 200})
    assert (settings(resources).stop_timeout_s, settings(resources).step_timeout_s) == (200, 3600)
    assert [*walk(learner_jobs(resources), "terminationGracePeriodSeconds")] == [210, 210]


@pytest.mark.parametrize("mode", ["none", "cert-manager"])
def test_the_pods_of_an_island_share_its_claim_through_a_server(mode):
    resources = render(**ISLANDS, tls={"mode": mode})
    assert problems(resources) == []
    assert str(settings(resources).checkpoints) == "diloco://checkpoints-$(LEARNER_INDEX)"
    assert not [*walk(learner_jobs(resources), "claimName")]
    server = find(resources, "Deployment", "checkpoints-1")
    assert [*walk(server, "claimName")] == ["checkpoints-learner-1"]
    assert [*walk(server, "secretName")] == ["learner-tls-1"] * (mode != "none")
    assert [*walk(find(resources, "Service", "checkpoints-1"), "port")] == [PORT]
    [container] = server["spec"]["template"]["spec"]["containers"]
    command = learner_cli.commands[container["command"][1]]
    given = command.make_context("", [".", *container["args"][1:]]).params
    assert (given["insecure"], given["key"] is None) == (mode == "none",) * 2


def test_a_joined_island_and_its_server_derive_their_token_from_the_code(tmp_path, monkeypatch):
    resources = render(**CASES["joined datacenter"])
    job, server = learner_jobs(resources)[0], find(resources, "Deployment", "checkpoints-0")
    assert [*walk(job, "secret")] == [*walk(server, "secret")] != []
    assert str(settings(resources).checkpoints).startswith("diloco://")
    [container] = server["spec"]["template"]["spec"]["containers"]
    path = container["args"][-1].removeprefix("--key=")
    (code := tmp_path / "code").write_text("a.learners")
    for name, value in environment(containers(resources, "learner")[0]).items():
        if value == path:
            monkeypatch.setenv(name, str(code))
    with FolderServer(("127.0.0.1", 0), tmp_path, code) as served:
        threading.Thread(target=served.handle_request, daemon=True).start()
        assert FolderFileSystem(served.server_port).ls("127.0.0.1")


def test_islands_with_a_location_need_no_claim():
    resources = render(**ISLANDS, **EGRESS, checkpoints={"location": "s3://bucket/own"})
    assert str(settings(resources).checkpoints) == "s3://bucket/own"
    assert len(of_kind(resources, "PersistentVolumeClaim")) == 1, "only the evaluator's"


@pytest.mark.parametrize("kind", ["checkpoints", "snapshots"])
def test_the_download_of_a_checkpoint_does_not_get_the_pod_evicted(kind):
    values = {kind: {"location": "s3://bucket/run"}, "learner": {"compileCacheGi": 0}}
    resources = render(**COMMAND, **EGRESS, **values)
    volumes = learner_jobs(resources)[0]["spec"]["template"]["spec"]["volumes"]
    assert {"name": "tmp", "emptyDir": {"sizeLimit": "10496Mi"}} in volumes
    assert containers(resources, "learner")[0]["resources"]["limits"]["ephemeral-storage"] == "13Gi"


def test_compiled_kernels_do_not_get_the_pod_evicted():
    resources = render(**COMMAND, learner={"gpus": 1})
    volumes = learner_jobs(resources)[0]["spec"]["template"]["spec"]["volumes"]
    assert {"name": "tmp", "emptyDir": {"sizeLimit": "8448Mi"}} in volumes
    learner = containers(resources, "learner")[0]
    assert learner["resources"]["limits"]["ephemeral-storage"] == "12Gi"
    assert environment(learner)["TRITON_CACHE_DIR"].startswith("/tmp/")


def test_a_restore_precedes_each_synchronizer_and_its_removal_restarts_no_learner():
    location = {"location": "s3://bucket/run"}
    resources = render(**EGRESS, snapshots=location | {"restore": "1.200", "skipData": 10**7})
    assert problems(resources) == []
    [container], [synchronizer] = (containers(resources, x) for x in ("restore", "synchronizer"))
    given, served = restore.make_context("", container["args"]).params, environment(synchronizer)
    assert str(given.pop("store")) == served["DILOCO_STORE"]
    assert given.pop("snapshots") == served["DILOCO_SNAPSHOTS"] == "s3://bucket/run"
    assert (given.pop("branch_from"), given.pop("peers")) == (None, None)
    assert given == {"run_id": "run", "snapshot": "1.200", "skip_data": "10000000", "once": True}
    assert str(settings(resources).snapshots) == "s3://bucket/run"
    assert learner_jobs(resources) == learner_jobs(render(**EGRESS, snapshots=location))


@pytest.mark.parametrize("mode", ["none", "cert-manager"])
def test_without_a_location_the_store_that_has_the_snapshot_restores_it(mode):
    resources = render(snapshots={"restore": "1.200"}, tls={"mode": mode})
    assert problems(resources) == []
    [container] = containers(resources, "restore")
    given = restore.make_context("", container["args"]).params
    assert (given["snapshots"], given["snapshot"], given["once"]) == (None, "1.200", True)
    served = environment(containers(resources, "synchronizer")[0])
    assert environment(container).items() <= served.items()
    assert ("DILOCO_TLS_KEY" in environment(container)) == (mode != "none")
    for peer in given["peers"].split(","):
        assert find(resources, "Service", peer.removesuffix(":50051"))


def test_a_branch_reads_its_parents_location_and_needs_one_of_its_own():
    snapshots = {
        "location": "s3://bucket/cool",
        "restore": "1.200",
        "branchFrom": "s3://bucket/run",
    }
    [container] = containers(render(**EGRESS, snapshots=snapshots), "restore")
    given = restore.make_context("", container["args"]).params
    assert (given["snapshots"], given["branch_from"]) == ("s3://bucket/cool", "s3://bucket/run")
    assert 'snapshots.branchFrom=""' in install_notes(**EGRESS, snapshots=snapshots)
    for change, text in (({"location": "s3://bucket/run/"}, "its own"), ({"restore": ""}, "both")):
        values = {"image": "a:1", **EGRESS, "snapshots": snapshots | change}
        assert text in helm_template(json.dumps(values)).stderr


def test_an_early_end_is_a_failure_only_on_request():
    name = "DILOCO_FAIL_IF_ENDED_EARLY"
    assert name not in environment(containers(render(**COMMAND), "learner")[0])
    resources = render(**COMMAND | {"learner": {"failIfEndedEarly": True}})
    assert environment(containers(resources, "learner")[0])[name] == "true"


def test_a_synchronizer_takes_only_the_settings_of_a_prepared_corpus():
    [pod] = [x for x in pods(render(trainer={"data": "/data"})) if "synchronizer" in x.name]
    assert pod.spec["initContainers"][0]["command"][-1] == "--settings-only"


@pytest.mark.parametrize("location", ["", "s3://bucket/run"])
def test_shards_get_access_to_storage_only_for_snapshots(location):
    synchronizer = {
        "shards": 2,
        "envFrom": [{"secretRef": {"name": "aws"}}],
        "env": [{"name": "AWS_REGION", "value": "x"}, {"name": "DILOCO_TAPE", "value": "off"}],
        "volumes": [{"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}}],
        "volumeMounts": [{"name": "shared", "mountPath": "/shared"}],
    }
    resources = render(**EGRESS, synchronizer=synchronizer, snapshots={"location": location})
    shard = containers(resources, "shard")[0]
    policy = find(resources, "NetworkPolicy", "egress")["spec"]["podSelector"]
    access = [
        shard.get("envFrom") == synchronizer["envFrom"],
        "AWS_REGION" in environment(shard),
        "/shared" in walk(shard, "mountPath"),
        "shared" in walk(find(resources, "StatefulSet", "synchronizer-0-shard"), "claimName"),
        "shard" in policy["matchExpressions"][0]["values"],
    ]
    assert access == [bool(location)] * len(access)
    assert "DILOCO_TAPE" not in environment(shard)
