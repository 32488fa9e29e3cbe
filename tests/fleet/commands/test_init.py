"""`diloco init` writes a project that runs, and leaves the user's files alone.

test_container_variables.py gives its settings to Compose, and test_tutorial.py deploys it.
"""

import importlib.metadata
import json
import re
import shlex
import shutil
import tomllib
from pathlib import Path

import pytest
import yaml

from diloco_fleet.commands import init
from diloco_fleet.local.settings import resolve
from tests.support.deploy.chart import render_text
from tests.support.deploy.manifests import pods, walk
from tests.support.documents import ROOT, run_shell
from tests.support.fleet.command_line import diloco, refused

FILES = {"run.toml", "Dockerfile", ".dockerignore", "values.yaml"}
FILES |= {"compose.env", "compose.project.yaml", "clusters.yaml"}
AWKWARD = ("--note", 'it\'s "$HOME" #1 \\n', "größe: no")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "My Project").mkdir()
    shutil.copy(ROOT / "examples/train.py", folder)
    monkeypatch.chdir(folder)
    return folder


def written() -> set[str]:
    return {path.name for path in Path().iterdir()} - {"train.py"}


def compose_settings() -> dict[str, str]:
    return dict(re.findall(r"(?m)^(\w+)=(.*)", Path("compose.env").read_text()))


@pytest.mark.parametrize(
    ("flags", "length"), [((), (0, 1)), (("--total-tokens=100M",), (10**8, 0))]
)
def test_all_files_state_the_same_recommended_run(flags, length):
    assert diloco("init", "train.py", *flags).exit_code == 0
    assert written() == FILES
    resolved = resolve({}, {}, Path("run.toml"), default_run_id="run")
    run, fleet = resolved.run.value, resolved.fleet.value
    assert (run.recipe, run.outer_optimizer, run.data_mode) == ("auto", "isoloco-dense", "leases")
    assert (run.total_tokens, run.epochs) == length
    assert (run.total_global_steps, run.snapshot_every) == (0, -1)
    assert fleet.command == ("python", "train.py")

    stated = tomllib.loads(Path("run.toml").read_text())["run"]
    values = yaml.safe_load(Path("values.yaml").read_text())
    assert values["run"] == stated
    # A run that names its recipe is not warned about pretrained weights.
    assert "recipe" not in stated
    assert "DILOCO_RECIPE" not in compose_settings()
    del stated["num_learners"]  # Compose starts three.
    variables = {f"DILOCO_{name.upper()}": str(value) for name, value in stated.items()}
    assert variables == {k: x for k, x in compose_settings().items() if k.startswith("DILOCO_")}
    assert compose_settings()["LEARNER_IMAGE"] == values["image"] == "my-project:dev"


@pytest.mark.parametrize("name", sorted(FILES))
def test_a_users_file_is_kept(name):
    Path(name).write_text("mine")
    result = diloco("init", "train.py")
    assert (result.exit_code, Path(name).read_text(), written()) == (0, "mine", FILES)
    [template] = re.findall(rf"(?m)^kept {name}, .* with (.*)", result.stdout)
    assert Path(template).is_file()


def test_a_second_call_does_not_claim_a_budget_that_it_has_not_written():
    assert "ends after 100M tokens" in diloco("init", "train.py", "--total-tokens=100M").stdout
    text = diloco("init", "train.py", "--total-tokens", "5M").stdout
    assert "ends after" not in text
    assert "delete it and repeat this command" in text
    assert compose_settings()["DILOCO_TOTAL_TOKENS"] == "100M"


def test_a_broken_link_is_kept():
    Path("values.yaml").symlink_to("elsewhere.yaml")
    assert diloco("init", "train.py").exit_code == 0
    assert (Path("values.yaml").is_symlink(), written()) == (True, FILES)


@pytest.mark.parametrize(
    ("given", "spelled"), [("2e10", "20B"), ("1.5 M", "1500k"), ("1_001", "1001")]
)
def test_a_budget_gets_one_spelling(given, spelled):
    diloco("init", "train.py", "--total-tokens", given)
    assert compose_settings()["DILOCO_TOTAL_TOKENS"] == spelled


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        (("train.py", "--total-tokens=0"), "such as 20B"),
        (("train.py", "--total-tokens=many"), "whole number"),
        (("train.py", "--clone=."), "--clone"),
        ((str(ROOT / "examples/train.py"),), "copy it here"),
        (("train.py", "--context=hub"), "--image"),
        (("train.py", "--image=a: b"), "--image"),
        (("trian.py",), "does not exist"),
    ],
)
def test_bad_input_writes_nothing(arguments, remedy):
    refused(diloco("init", *arguments), "CONFIG_INVALID", remedy)
    assert written() == set()


def test_an_installed_package_finds_the_clone_that_pip_recorded(tmp_path, monkeypatch):
    (clone := tmp_path / "the clone").mkdir()
    (clone / "compose").symlink_to(ROOT / "compose")
    package = tmp_path / "site-packages/diloco_fleet"
    shutil.copytree(ROOT / "diloco_fleet/templates", package / "templates")
    monkeypatch.setattr(init, "_PACKAGE", package)
    monkeypatch.setattr(
        importlib.metadata, "distribution", lambda _: importlib.metadata.Distribution.at(tmp_path)
    )
    record = tmp_path / "direct_url.json"
    refused(diloco("init", "train.py"), "CONFIG_INVALID", "--clone")
    record.write_text(json.dumps({"url": "https://example.org/project.git"}))
    refused(diloco("init", "train.py"), "CONFIG_INVALID", "--clone")
    record.write_text(json.dumps({"url": clone.as_uri()}))
    assert "'../the clone/k8s/playground.sh'" in diloco("init", "train.py").stdout
    assert compose_settings()["COMPOSE_FILE"] == (
        '"compose.project.yaml:../the clone/compose/compose.yaml"'
    )


@pytest.mark.integration
@pytest.mark.parametrize(
    ("flags", "program", "ranks"), [((), "python", "1"), (("--nproc-per-node=4",), "torchrun", "4")]
)
def test_the_chart_gives_the_learners_the_command(flags, program, ranks):
    diloco("init", "./train.py", *flags, "--", *AWKWARD)
    local = tomllib.loads(Path("run.toml").read_text())["fleet"]["command"]
    assert local == [program, *flags, "train.py", *AWKWARD]
    resources = render_text(Path("values.yaml").read_text())
    learners = [x for x in pods(resources) if x.name.startswith("Job/learner")]
    assert len(learners) == 2
    variables = {x["name"]: x.get("value") for env in walk(learners[0].spec, "env") for x in env}
    assert shlex.split(variables["DILOCO_COMMAND"]) == [program, "train.py", *AWKWARD]
    assert variables["PET_NPROC_PER_NODE"] == ranks


@pytest.mark.integration
def test_the_commented_values_render_for_several_clusters():
    diloco("init", "train.py")
    text, count = re.subn(r"(?m)^# (\w+: \{)", r"\1", Path("values.yaml").read_text())
    assert count == 4
    for role, num_learners in (("role: hub", 0), ("role: datacenter\ndatacenter: dc-b", 1)):
        found = pods(render_text(text + role))
        assert sum(x.name.startswith("Job/learner") for x in found) == num_learners


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "flags"), [("train.py", ""), ("pretrain.py", "--nproc-per-node 2")]
)
def test_the_run_file_trains_to_its_budget(project, script, flags):
    shutil.copy(ROOT / "examples" / script, project)
    printed = run_shell(f"diloco init {script} --total-tokens 100k {flags}", project)
    run_shell(re.search(r"diloco run .*", printed)[0], project)
    [path] = project.glob("runs/*/report.json")
    report = json.loads(path.read_text())
    assert (report["outcome"], report["restarts"], report["rounds_lost"]) == ("complete", 0, 0)
    assert report["training_loss_last"] < report["training_loss_first"]


def test_the_first_round_waits_for_the_learners_of_all_datacenters():
    contexts = (f"--context={x}" for x in ("hub", "east", "west"))
    assert diloco("init", "train.py", "--image=example.com/a:1", *contexts).exit_code == 0
    values = yaml.safe_load(Path("values.yaml").read_text())
    assert values["run"]["num_learners"] == 2 * values["learners"]
