"""`.ci/run` runs the stages that it is given, and the GitHub workflow gives it all of them."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
STAGES = WORKFLOW["jobs"]["stage"]["strategy"]["matrix"]["stage"]


@pytest.fixture
def run_ci(tmp_path):
    """Runs a copy of the script with fake programs; returns its exit code and the targets made."""
    programs = {
        "make": 'echo "$1" >>made; command -v helm >"$1.helm"; [ "$1" != "$FAILING" ]',
        "container-tests.sh": '[ images != "$FAILING" ]',
        "setup.sh": "echo true",
        "apt-get": "",
        "micromamba": "",
        "dpkg": "",
        "helm": "",
    }
    folder = tmp_path / "scripts"
    folder.mkdir()
    for name, script in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / "made").touch()

    def run(*stages: str, failing: str = "") -> tuple[int, list[str]]:
        variables = {"PATH": f"{folder}:{os.environ['PATH']}", "FAILING": failing}
        code = subprocess.call(["bash", tmp_path / ".ci/run", *stages], env=os.environ | variables)
        return code, sorted((tmp_path / "made").read_text().split())

    return run


def test_a_whole_run_has_the_stages_of_the_workflow(run_ci):
    assert run_ci() == (0, sorted(["kernels", *STAGES]))


@pytest.mark.parametrize("stage", STAGES)
def test_a_stage_runs_alone(run_ci, stage):
    assert run_ci(stage) == (0, ["kernels", stage])


@pytest.mark.parametrize("stage", ["kernels", *STAGES])
def test_a_failed_stage_fails_the_run(run_ci, stage):
    assert run_ci(failing=stage)[0] == 1


def test_only_the_fast_tests_run_without_an_installed_optional_program(run_ci, tmp_path):
    assert run_ci()[0] == 0
    assert [x for x in STAGES if not (tmp_path / f"{x}.helm").read_text()] == ["test"]


def test_a_failed_early_image_build_is_left_to_the_container_stage(run_ci):
    assert run_ci("test-containers", failing="images") == (0, ["kernels", "test-containers"])


def test_an_unknown_stage_is_refused_before_anything_runs(run_ci):
    assert run_ci("lint", "tests") == (64, [])
