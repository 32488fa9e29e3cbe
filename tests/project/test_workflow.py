"""`.ci/run` runs the stages that it is given, and the GitHub workflows give it all of them."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.support.programs import MissingProgram, require

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
STAGES = WORKFLOW["jobs"]["stage"]["strategy"]["matrix"]["stage"]
PREPARED = (".venv-integrations/.installed", "standin")
FAKE_CONDA = """
case "$*" in *helm*) [ helm != "$FAILING" ] || exit 1 ;; *) exit ;; esac
until [ "$1" = --prefix ]; do shift; done
mkdir -p "$2/bin" && cp scripts/helm "$2/bin"
"""


@pytest.fixture
def run_ci(tmp_path):
    """Runs a copy of the script with fake programs; returns its exit code and the targets made."""
    programs = {
        "make": 'echo "$1" >>made; command -v helm >"$1.helm"; [ "$1" != "$FAILING" ]',
        "container-tests.sh": '[ images != "$FAILING" ]',
        "setup.sh": "echo true",
        "apt-get": "",
        "micromamba": FAKE_CONDA,
        "dpkg": "",
        "python3": "exit 1",
        "helm": "",
    }
    folder = tmp_path / "scripts"
    folder.mkdir()
    for name, script in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / ".python-version", tmp_path)
    (tmp_path / "made").touch()

    def run(*stages: str, failing: str = "", lacks: str = "") -> tuple[int, list[str]]:
        variables = {
            "PATH": f"{folder}:{os.environ['PATH']}",
            "FAILING": failing,
            "CI_LACKS": lacks,
        }
        code = subprocess.call(["bash", tmp_path / ".ci/run", *stages], env=os.environ | variables)
        return code, sorted(x for x in (tmp_path / "made").read_text().split() if x not in PREPARED)

    return run


def test_a_whole_run_has_the_stages_of_the_workflow(run_ci):
    assert run_ci() == (0, sorted(["environment", *STAGES]))


@pytest.mark.parametrize("stage", STAGES)
def test_a_stage_runs_alone(run_ci, stage):
    assert run_ci(stage) == (0, ["environment", stage])


@pytest.mark.parametrize("stage", STAGES)
def test_a_failed_stage_fails_the_run_after_the_others_have_run(run_ci, stage, capfd):
    assert run_ci(failing=stage) == (1, sorted(["environment", *STAGES]))
    summary = capfd.readouterr().out.partition("summary")[2]
    assert re.findall(r"(\S+) +FAILED", summary) == [stage]


def test_no_stage_runs_without_an_environment(run_ci):
    assert run_ci(failing="environment") == (1, ["environment"])


@pytest.mark.parametrize("stage", ["test-chart", "test-fleets"])
def test_a_program_that_cannot_be_installed_must_be_declared_lacking(run_ci, stage, capfd):
    assert run_ci(stage, failing="helm", lacks="docker")[0] == 69
    assert "add helm to CI_LACKS" in capfd.readouterr().err
    assert run_ci(stage, failing="helm", lacks="docker helm")[0] == 0


@pytest.mark.parametrize(
    ("ci", "lacks", "outcome"),
    [
        ("", "", MissingProgram),
        ("true", "", pytest.fail.Exception),
        ("true", "docker helmfile", pytest.fail.Exception),
        ("true", "docker helm", MissingProgram),
    ],
)
def test_a_missing_program_fails_a_test_only_in_ci(monkeypatch, tmp_path, ci, lacks, outcome):
    monkeypatch.setenv("CI", ci)
    monkeypatch.setenv("CI_LACKS", lacks)
    with pytest.raises((MissingProgram, pytest.fail.Exception), match="install it") as caught:
        require("helm", "install it", path=str(tmp_path))
    assert caught.type is outcome


def test_the_chart_is_tested_with_both_pinned_versions_of_helm(run_ci, tmp_path):
    assert run_ci()[0] == 0
    assert "/helm-3." in (tmp_path / "test-chart.helm").read_text()
    assert "/helm-4." in (tmp_path / "test-fleets.helm").read_text()


def test_the_release_tier_tests_the_chart_with_the_older_helm(run_ci, tmp_path):
    assert run_ci("--release", "test-chart")[0] == 0
    assert "/helm-3." in (tmp_path / "test-chart.helm").read_text()


@pytest.mark.parametrize(("failing", "code"), [("", 0), ("storm", 1)])
def test_a_part_of_the_release_tier_runs_alone(run_ci, failing, code):
    assert run_ci("--release", "storm", failing=failing) == (code, ["environment", "storm"])


def test_the_scheduled_workflow_has_every_part_of_the_release_tier():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release-tier.yml").read_text())["jobs"]
    hosted = jobs.pop("part")["strategy"]["matrix"]["part"]
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", "")
    assert {*hosted, *jobs} == set(re.search("RELEASE_PARTS := (.*)", makefile)[1].split())


def test_only_the_fast_tests_run_without_an_installed_optional_program(run_ci, tmp_path):
    assert run_ci()[0] == 0
    assert [x for x in STAGES if not (tmp_path / f"{x}.helm").read_text()] == ["test"]


def test_a_failed_early_image_build_is_left_to_the_container_stage(run_ci):
    assert run_ci("test-containers", failing="images") == (0, ["environment", "test-containers"])


def test_an_unknown_stage_is_refused_before_anything_runs(run_ci):
    assert run_ci("lint", "tests") == (64, [])


@pytest.mark.parametrize("suffix", ["", "-rc1"])
def test_only_the_tag_of_this_version_is_published_and_only_after_ci(tmp_path, suffix):
    jobs = yaml.safe_load((ROOT / ".github/workflows/publish.yml").read_text())["jobs"]
    assert jobs["ci"]["uses"] == "./.github/workflows/ci.yml"
    assert "ci" in jobs["images"]["needs"]
    assert "images" in jobs["chart"]["needs"]
    version = yaml.safe_load((ROOT / "k8s/chart/Chart.yaml").read_text())["version"]
    (output := tmp_path / "output").touch()
    given = {"REF_NAME": f"v{version}{suffix}", "REPOSITORY": "Lab/DiLoCo", "OUTPUT": str(output)}
    variables = os.environ | {f"GITHUB_{name}": value for name, value in given.items()}
    script = jobs["release"]["steps"][-1]["run"]
    code = subprocess.call(["bash", "-ec", script], cwd=ROOT, env=variables)
    names = [f"version={version}", "registry=ghcr.io/lab/diloco"]
    assert (code, output.read_text().split()) == ((1, []) if suffix else (0, names))
