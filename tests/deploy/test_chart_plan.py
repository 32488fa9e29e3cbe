"""`diloco plan --values` writes values that the chart accepts and that hold the planned run."""

import json
from pathlib import Path

import pytest
import yaml

from diloco_fleet.cli import main
from diloco_fleet.local.settings import resolve
from tests.support.deploy.chart import CHART, IMAGE, helm, problems
from tests.support.deploy.manifests import environment, find, of_kind, parse, pods, quantity

pytestmark = pytest.mark.integration

TEAM = "--params 8e9 --chips 32 --gpus-per-node 8 --sites 2 --step 4s --link 10Gbit"
CLASSIC = "--recipe classic --codec int4"
SMALL = f"--params 1e8 --chips 16 -M 2 -K 1 -H 24 {CLASSIC}"
OWN = {
    "image": IMAGE,
    "command": ["torchrun", "/app/train.py"],
    "checkpoints": {"location": "s3://bucket/checkpoints"},
    "snapshots": {"location": "s3://bucket/snapshots"},
    "networkPolicy": {"allowHttps": True},
    "hub": {"addresses": ["synchronizer-0.hub.example.com", "synchronizer-1.hub.example.com"]},
    "router": {"address": "router.hub.example.com"},
}
VALUES = Path("plan.yaml")


@pytest.fixture
def plan(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def call(line: str, code: int = 0):
        with pytest.raises(SystemExit) as ended:
            main(["plan", f"--values={VALUES}", *line.split()])
        printed = capsys.readouterr()
        assert ended.value.code == code, printed.err
        return printed

    return call


def rendered(*flags: str) -> list[dict]:
    """Renders the plan's file with the team's own."""
    files = (f"--values={VALUES}", "--values=-", "--namespace=diloco", "--kube-version=1.29.0")
    done = helm("template", "run", CHART, *files, *flags, given=json.dumps(OWN))
    assert done.returncode == 0, done.stderr
    return parse(done.stdout)


def release(*flags: str) -> list[dict]:
    """Also applies the checks of the manifests, which know only cert-manager's Secrets."""
    resources = rendered("--set=tls.mode=cert-manager", *flags)
    assert problems(resources) == []
    resolve({}, find(resources, "ConfigMap", "run")["data"], None, default_run_id="x")
    return rendered(*flags)


def memory_of(resources: list[dict], name: str) -> float:
    containers = [c for pod in pods(resources) for _, c in pod.containers() if c["name"] == name]
    [limit] = {x["resources"]["limits"]["memory"] for x in containers}
    return quantity(limit)


@pytest.mark.parametrize("optimizer", ["nesterov", "isoloco", "isoloco-wide"])
def test_the_values_carry_8b_on_two_sites_of_two_nodes(plan, optimizer):
    printed = plan(f"{TEAM} {CLASSIC} --outer-optimizer {optimizer} --json")
    assert "warning" not in printed.err
    sizing = json.loads(printed.out)["sizing"]

    hub = release()
    shards = find(hub, "StatefulSet", "synchronizer-0-shard")["spec"]
    assert shards["replicas"] == sizing["num_shards"] == 3
    assert 1.2 * sizing["shard"]["memory_bytes"] < memory_of(hub, "shard") <= 64 * 2**30
    [shard] = shards["template"]["spec"]["containers"]
    threads = int(environment(shard).get("DILOCO_THREADS", 1))
    assert (
        sizing["matrices"]["busy_cores"] / 3 < threads <= int(shard["resources"]["requests"]["cpu"])
    )
    [claim] = shards["volumeClaimTemplates"]
    assert quantity(claim["spec"]["resources"]["requests"]["storage"]) > 8e9 * 28 / 3
    assert memory_of(hub, "synchronizer") < 10e9
    assert memory_of(hub, "evaluator") > 4 * 8e9
    settings = find(hub, "ConfigMap", "run")["data"]
    assert settings["DILOCO_CODEC_UP"] == "int4"
    assert settings.get("DILOCO_OUTER_OPTIMIZER", "nesterov") == optimizer

    site = release("--set=role=datacenter,datacenter=dc-2")
    [job] = of_kind(site, "Job")
    assert of_kind(site, "StatefulSet") == [], "a relay would save nothing for one learner"
    pod = job["spec"]["template"]["spec"]
    [learner] = pod["containers"]
    limits = learner["resources"]["limits"]
    assert (job["spec"]["completions"], limits["nvidia.com/gpu"]) == (2, "8")
    # A rank was measured at 19.4 bytes per own parameter while it wrote a checkpoint.
    assert quantity(limits["memory"]) > 19.4 * 4e9 + 64 * 2**30
    on_disk = [x["emptyDir"] for x in pod["volumes"] if x["name"] in {"run", "tmp"}]
    room = sum(quantity(x["sizeLimit"]) for x in on_disk)
    assert 16 * 4e9 < room < quantity(limits["ephemeral-storage"])
    stop_s = int(environment(learner)["DILOCO_STOP_TIMEOUT_S"])
    assert 2 * 16 * 5e8 / 85e6 < stop_s < pod["terminationGracePeriodSeconds"]


def test_70b_on_two_sites_of_512_gpus_keeps_its_pace_and_passes_the_checks(plan):
    printed = plan(f"--params 70e9 --chips 1024 --sites 2 -M 2 -K 1 --step 4s {CLASSIC} --json")
    assert "warning" not in printed.err
    planned = json.loads(printed.out)
    assert planned["recommended"]["measured_h"] == pytest.approx(24, abs=0.5)
    assert planned["unused_chips"] == 0
    num_shards = planned["sizing"]["num_shards"]

    hub = release()
    assert sum(x["spec"].get("type") == "LoadBalancer" for x in of_kind(hub, "Service")) == 3
    specs = {x.spec["containers"][0]["name"]: x.spec for x in pods(hub)}
    variables = environment(specs["synchronizer"]["containers"][0])
    assert int(variables["DILOCO_MAX_PEER_STREAMS"]) >= 16 + 4 * 512
    assert specs["shard"]["terminationGracePeriodSeconds"] > 52e9 / 125e6
    assert specs["evaluator"]["terminationGracePeriodSeconds"] > 280e9 / 125e6

    site = release("--set=role=datacenter,datacenter=dc-1")
    targets = [x["spec"].get("externalName") for x in of_kind(site, "Service")]
    assert targets.count(OWN["router"]["address"]) == 2 * num_shards
    issued = json.loads(environment(specs["caretaker"]["containers"][0])["CERTIFICATES"])
    hosts = issued["synchronizer-1-shard-tls"]["tls"]["hosts"]
    assert f"synchronizer-1-shard-{num_shards - 1}" in hosts


def test_sites_with_several_learners_get_relays_that_can_stand_in_for_each_other(plan):
    printed = plan(
        "--params 8e9 --chips 80 -M 5 -K 2 -H 24 --step 4s --recipe classic --sites 2 --json"
        " --codec bf16"
    )
    assert "warning" not in printed.err
    site = json.loads(printed.out)["sizing"]["site"]
    assert yaml.safe_load(VALUES.read_text())["datacenters"] == {"dc-1": 3, "dc-2": 2}
    resources = rendered("--set=role=datacenter,datacenter=dc-1")
    relays = find(resources, "StatefulSet", "relay-dc-1")["spec"]["replicas"]
    assert relays == site["num_relays"] > 1
    assert (relays - 1) * memory_of(resources, "relay") > relays * site["relay"]["memory_bytes"]


def test_without_sites_one_release_runs_the_fleet_with_the_planned_settings(plan):
    Path("f.toml").write_text('[run]\ntotal_global_steps = 77\nreplication = "off"')
    plan(f"{SMALL} --config f.toml --num-fragments 12 --outer-optimizer isoloco")
    resources = release()
    assert len(of_kind(resources, "Job")) == 3
    settings = find(resources, "ConfigMap", "run")["data"]
    names = ("TOTAL_GLOBAL_STEPS", "REPLICATION", "NUM_FRAGMENTS", "OUTER_OPTIMIZER")
    assert [settings[f"DILOCO_{x}"] for x in names] == ["77", "off", "12", "isoloco"]


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ("--gpus-per-node 3", "do not fill whole nodes of 3 GPUs"),
        ("--gpus-per-node 0", "--gpus-per-node"),
        ("--no-standby", "always runs a standby"),
        ("--link 1kbit", "no option is recommended"),
        ("--shards 1 --shard-memory 1GB", "the hub needs 4 shards"),
        ("--sites 3", "fewer sites"),
        ("--values missing/plan.yaml", "there is no folder missing"),
    ],
)
def test_a_plan_that_cannot_run_writes_nothing(plan, more, words):
    assert words in plan(f"{SMALL} {more}", 64).err
    assert list(Path().iterdir()) == []


def test_a_short_h_comes_with_its_fragments_and_with_recovery_from_checkpoints(plan):
    plan("--params 100M --chips 8 -M 8 -K 1 --duration 5min --total-tokens 9B")
    resources = release()
    settings = find(resources, "ConfigMap", "run")["data"]
    run = resolve({}, settings, None, default_run_id="run").run.value
    assert (run.recipe, run.sync_interval, run.num_fragments) == ("auto", 4, 4)
    [learner] = of_kind(resources, "Job")[-1]["spec"]["template"]["spec"]["containers"]
    assert {"name": "DILOCO_RECOVER", "value": "checkpoint"} in learner["env"]


def test_values_are_not_written_for_the_default_fleet_of_the_paper(plan):
    assert "give --chips" in plan("--params 8e9 --sites 2", 64).err


def test_an_existing_file_is_kept(plan):
    VALUES.write_text("mine")
    assert "plan.yaml exists" in plan(SMALL, 64).err
    assert VALUES.read_text() == "mine"
