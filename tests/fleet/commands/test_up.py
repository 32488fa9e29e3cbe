"""`diloco up` and `down` drive the real helm, kubectl and chart against clusters that are fakes."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from decoupled_diloco.security.codes import parse_code
from diloco_fleet.admin.kubernetes import waiting
from diloco_fleet.commands import chaos
from tests.support.deploy.fake_api import FakeApi, as_contexts
from tests.support.documents import ROOT, blocks, page
from tests.support.fleet.command_line import diloco, refused
from tests.support.messages import mentions

pytestmark = pytest.mark.integration

GOOD = "python train.py"
WORKLOADS = ("jobs", "statefulsets")


class Project:
    """A project of `diloco init` in the working directory, and its clusters."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.hub, self.east, self.west = (FakeApi(x, self.events) for x in ("hub", "east", "west"))

    def init(self, *contexts: str) -> None:
        Path("train.py").touch()
        flags = (f"--context={name}" for name in contexts)
        assert diloco("init", "train.py", "--image=example.org/train:1", *flags).exit_code == 0

    def edit(self, file: str = "values.yaml", **values: object) -> None:
        Path(file).write_text(json.dumps(yaml.safe_load(Path(file).read_text()) | values))

    def run(self, *arguments: str) -> str:
        self.events.clear()
        done = diloco(*arguments)
        assert done.exit_code == 0, done.output
        return done.output

    def fail(self, *arguments: str) -> str:
        self.events.clear()
        done = diloco(*arguments)
        assert done.exit_code != 0, done.output
        return done.output

    def started(self) -> list[str]:
        """The learners that the last command has started, in order, such as ``east 0``."""
        found = re.findall(r"(\w+) \+learner-(\d+)", " ".join(self.events))
        return [" ".join(x) for x in found]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    made = Project()
    with as_contexts(tmp_path, made.hub, made.east, made.west):
        monkeypatch.setattr(waiting, "_POLL_S", 0.01)
        monkeypatch.setattr(waiting, "_RECORDING_S", 0.0)
        monkeypatch.chdir(tmp_path)
        yield made


@pytest.mark.release
def test_datacenters_join_the_hub_and_a_mistyped_argument_stops_one_learner(project: Project):
    project.init("hub", "east")
    printed = project.run("up")
    assert not project.hub.commands()
    assert list(project.east.commands().values()) == [GOOD] * 2
    text = project.east.secret("join")["code"]
    services = (project.hub.objects["services"][f"synchronizer-{x}"] for x in (0, 1))
    addresses = [x["status"]["loadBalancer"]["ingress"][0]["ip"] for x in services]
    assert parse_code(text).addresses == tuple(f"{x}:50051" for x in addresses)
    assert text not in printed
    assert "authority" not in project.east.objects["secrets"]
    advice = shlex.split(printed.splitlines()[-1])
    assert chaos.run_command.make_context("run", advice[3:]).params["context"] == ("hub", "east")

    before = project.east.commands()
    project.edit(command=f"{GOOD} --refused")
    printed = project.fail("up")
    assert mentions(printed, "the last words of learner-0", "old values", "COMMAND_FAILED")
    assert project.east.commands() == before
    assert project.started() == ["east 0"] * 2
    assert project.east.secret("join")["code"] == text


@pytest.mark.release
def test_an_upgrade_tries_each_datacenter_before_it_changes_any_other_learner(project: Project):
    project.init("hub", "east", "west")
    project.run("up")
    assert "new tag" in project.run("up")
    assert project.events == []

    project.edit(command=f"{GOOD} --fine")
    project.run("up")
    assert project.started() == ["east 0", "west 0", "east 1", "west 1"]
    codes = {parse_code(x.secret("join")["code"]).id for x in (project.east, project.west)}
    assert len(codes) == 2, "each can be revoked alone"

    before = project.east.commands(), project.west.commands()
    project.edit(command=f"{GOOD} --better")
    Path("west.yaml").write_text(f"command: {GOOD} --crashes")
    sites = {"dc-1": {"context": "east"}, "dc-2": {"context": "west", "values": ["west.yaml"]}}
    project.edit("clusters.yaml", datacenters=sites)
    project.fail("up")
    assert project.started() == ["east 0", "west 0", "west 0", "east 0"]
    assert (project.east.commands(), project.west.commands()) == before


@pytest.mark.release
@pytest.mark.parametrize(
    ("fate", "words"),
    [("--unpulled", "no such image"), ("--ends", "has ended"), ("--hangs", "--timeout")],
)
def test_one_cluster_goes_back_if_its_learner_takes_no_step(project: Project, fate, words):
    project.init("hub")
    project.run("up")
    before = project.hub.commands()
    project.edit(command=f"{GOOD} {fate}")
    assert words in project.fail("up", "--timeout=1")
    assert project.hub.commands() == before
    assert project.started() == ["hub 0"] * 2


@pytest.mark.release
def test_a_fleet_that_has_never_trained_is_mended_without_a_trial(project: Project):
    project.init("hub", "east")
    project.edit(image="example.org/train:unpulled")
    assert mentions(project.fail("up"), "caretaker", "no such image")
    project.edit(image="example.org/train:1", command=f"{GOOD} --crashes")
    assert "it has failed" in project.fail("up")
    project.edit(command=GOOD)
    assert "trying" not in project.run("up")
    assert list(project.east.commands().values()) == [GOOD] * 2


@pytest.mark.release
def test_a_datacenters_own_values_are_not_dropped(project: Project):
    project.init("hub", "east")
    project.edit(learners=4)
    Path("east.yaml").write_text("{learners: 3, hub: {code: my.own}}")
    project.edit("clusters.yaml", datacenters={"a": {"context": "east", "values": ["east.yaml"]}})
    assert "warning" not in project.run("up")
    assert len(project.east.commands()) == 3
    assert project.east.secret("join") == {"code": "my.own"}

    project.edit(learners=2, datacenters={"a": 3, "b": 1})
    assert "no cluster for datacenter b" in project.run("up")


@pytest.mark.release
def test_a_killed_trial_is_not_taken_for_the_old_values(project: Project, monkeypatch):
    project.init("hub")
    project.run("up")
    before = project.hub.commands()
    project.edit(command=f"{GOOD} --hangs")
    with monkeypatch.context() as patch:
        patch.setattr("diloco_fleet.admin.kubernetes.project.Release.restore", lambda *_: None)
        project.fail("up", "--timeout=1")
    assert project.hub.commands() != before
    project.fail("up", "--timeout=1")
    assert project.hub.commands() == before
    assert "hub 1" not in project.started()


@pytest.mark.release
def test_down_stops_learners_first_and_up_resumes_with_other_settings(project: Project):
    project.init("hub", "east")
    assert "nothing runs" in project.run("down")
    project.run("up")
    kept = project.hub.secret("authority"), project.east.secret("join")
    services = set(project.hub.objects["services"])
    project.edit(run={"num_learners": 2, "quorum": 2})
    assert "differ from those of the running fleet" in project.fail("up")
    assert project.events == []

    project.run("down")
    assert not any(x.objects[kind] for x in (project.hub, project.east) for kind in WORKLOADS)
    assert [x.split()[1][:6] for x in project.events[:3]] == ["-learn", "-learn", "-evalu"]
    assert set(project.hub.objects["services"]) == services
    assert "nothing runs" in project.run("down")

    project.run("up")
    assert project.hub.objects["configmaps"]["run"]["data"]["DILOCO_QUORUM"] == "2"
    assert list(project.east.commands().values()) == [GOOD] * 2
    assert (project.hub.secret("authority"), project.east.secret("join")) == kept


@pytest.mark.release
def test_a_relay_a_router_and_a_remote_standby_get_what_they_need(project: Project):
    project.init("hub", "east")
    standby = {"datacenter": "dc-1", "address": "standby.example.org"}
    project.edit(
        relay={"enabled": True}, router={"enabled": True}, synchronizer={"shards": 2},
        standby=standby,
    )  # fmt: skip
    project.run("up")
    first = project.east.secret("join")
    assert parse_code(first["relay-code"]).relay == "dc-1"
    certificates = ("operator-tls", "synchronizer-2-tls", "synchronizer-2-shard-tls")
    for name in ("synchronizer", "authority", *certificates):
        assert project.east.secret(name) == project.hub.secret(name)
    [router] = project.hub.objects["services"]["router"]["status"]["loadBalancer"]["ingress"]
    assert router["ip"] in json.dumps(list(project.east.objects["jobs"].values()))

    project.edit(relay={"enabled": True, "replicas": 2})
    project.run("up")
    second = project.east.secret("join")
    assert second["code"] == first["code"]
    assert second["relay-code"] != first["relay-code"], "it must name the second relay too"


@pytest.mark.release
def test_the_files_of_the_guide_start_its_plan(project: Project):
    guide = page("guide")
    [plan] = re.findall(r"(?m)^diloco (plan .*--values.*)", guide.replace("\\\n", ""))
    project.run(*shlex.split(plan))
    for name, text in zip(("run.yaml", "clusters.yaml"), blocks(guide, "yaml"), strict=True):
        Path(name).write_text(text)
    Path("k8s").symlink_to(ROOT / "k8s")
    assert mentions(project.run("up"), "dc-1: training", "dc-2: training")
    islands = [x for site in (project.east, project.west) for x in site.objects["jobs"].values()]
    assert [x["spec"]["parallelism"] for x in islands] == [2, 2]
    settings = project.hub.objects["configmaps"]["run"]["data"]
    assert (settings["DILOCO_SYNC_INTERVAL"], settings["DILOCO_CODEC_UP"]) == ("12", "int4")


@pytest.mark.parametrize(
    ("change", "reason", "words"),
    [
        ({"hub": {"context": ""}}, "CONFIG_INVALID", "get-contexts"),
        ({"datacentres": {}}, "CONFIG_INVALID", "datacentres"),
        ({"values": ["none.yaml"]}, "CONFIG_INVALID", "none.yaml"),
        ({"datacenters": {"a": {"context": "hub"}}}, "CONFIG_CONFLICT", "namespace"),
        ({"datacenters": {"a": {"context": "typo"}}}, "ENGINE_UNAVAILABLE", "typo"),
    ],
)
def test_a_mistake_changes_no_cluster(project: Project, change, reason, words):
    project.init("hub", "east")
    project.edit("clusters.yaml", **change)
    refused(diloco("up"), reason, words)
    assert not any(project.hub.objects.values())
