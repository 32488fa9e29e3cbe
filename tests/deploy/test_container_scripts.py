"""The scripts of the container tests, with scripted fakes in place of Docker."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.support.messages import mentions

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "scripts"

# compose and buildx are only checked for presence.
NO_ENGINE = 'case "$1" in compose | buildx) ;; *) exit 1 ;; esac'
ENGINE = 'case "$*" in *"{{.Client.Version}}"*) echo version ;; esac'


class Machine:
    """A machine on which `docker` and `dockerd` are programs of the test.

    Args:
        folder: where they lie.
        docker: what `docker` does, as a shell script.
    """

    def __init__(self, folder: Path, docker: str) -> None:
        self.folder = folder
        self.asked_file = folder / "asked"
        self.asked_file.touch()
        self.program("docker", f'echo "$*" >> {self.asked_file}\n{docker}')
        self.program("dockerd", "echo 'no cgroups here'; exit 1")

    def program(self, name: str, script: str) -> Path:
        path = self.folder / "bin" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
        return path

    def run(
        self, script: Path, *arguments: str, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        environ = {
            **os.environ,
            "PATH": f"{self.folder / 'bin'}:{os.environ['PATH']}",
            "PYTHON": str(self.folder / "bin/python"),
            "CONTAINER_ENGINE_STATE": str(self.folder / "state"),
            **variables,
        }
        return subprocess.run(
            [script, *arguments],
            check=False,
            capture_output=True,
            text=True,
            env=environ,
            timeout=60,
        )

    @property
    def asked(self) -> list[str]:
        """Every command that `docker` was given."""
        return self.asked_file.read_text().splitlines()


def test_ci_fails_if_no_engine_can_be_started(tmp_path: Path) -> None:
    machine = Machine(tmp_path, NO_ENGINE)
    done = machine.run(script_alone(machine, engine="exit 69"), CI="true", CI_LACKS="helm")
    assert done.returncode == 69
    assert mentions(done.stderr, "docker", "CI_LACKS")


@pytest.mark.parametrize("variables", [{"CI": ""}, {"CI": "true", "CI_LACKS": "helm docker"}])
def test_the_tests_report_a_skip_if_no_engine_can_be_started(
    tmp_path: Path, variables: dict[str, str]
) -> None:
    machine = Machine(tmp_path, NO_ENGINE)
    done = machine.run(SCRIPTS / "container-tests.sh", **variables)
    assert done.returncode == 0, done.stderr
    assert mentions(done.stdout.splitlines()[-1], "SKIPPED")
    why = done.stderr.splitlines()[-1].removeprefix("container-engine: no container engine: ")
    assert mentions(why, "dockerd")
    if "does not start" in why:
        assert "no cgroups here" in done.stderr, "what dockerd said"


def test_an_unavailable_engine_is_distinguished_from_a_failing_one(tmp_path: Path) -> None:
    machine = Machine(tmp_path, NO_ENGINE)
    assert machine.run(SCRIPTS / "container-engine.sh", "up").returncode == 69
    for wrong in ([], ["up", "grafana"], ["away"]):
        done = machine.run(SCRIPTS / "container-engine.sh", *wrong)
        assert (done.returncode, done.stderr[:6]) == (64, "usage:")


@pytest.mark.parametrize(("arguments", "wanted"), [(["up"], False), (["up", "prometheus"], True)])
def test_existing_images_are_reused_and_prometheus_is_optional(
    tmp_path: Path, arguments: list[str], wanted: bool
) -> None:
    machine = Machine(tmp_path, ENGINE)
    done = machine.run(SCRIPTS / "container-engine.sh", *arguments)
    assert done.returncode == 0, done.stderr
    looked_for = {x.split()[2] for x in machine.asked if x.startswith("image inspect")}
    assert any("prometheus" in image for image in looked_for) is wanted
    assert not any(x.startswith(("pull ", "build ", "import ")) for x in machine.asked)


def test_stand_ins_have_the_names_that_dockerfile_and_compose_ask_for() -> None:
    text = (SCRIPTS / "container-engine.sh").read_text()
    names = dict(re.findall(r"(?m)^(\w+)_IMAGE=(.*)$", text))
    composed = {
        name: values["image"]
        for file in ("compose", "observability")
        for name, values in yaml.safe_load((ROOT / f"compose/{file}.yaml").read_text())[
            "services"
        ].items()
    }
    base = re.findall(r"(?m)^ARG BASE=(.*)$", (ROOT / "Dockerfile").read_text())
    assert [names["PYTHON"]] == base
    assert names["REDIS"] == composed["redis"]
    assert names["PROMETHEUS"] == composed["prometheus"]


# -- container-tests.sh, with every other script a stand-in, too ----------------------------------


def script_alone(machine: Machine, *, engine: str = "", build: str = "") -> Path:
    """A copy of the script, with fakes for the scripts that it calls."""
    folder = machine.folder / "scripts"
    folder.mkdir()
    for name, script in (("container-engine", engine), ("build-images", build)):
        shutil.copy(machine.program(name, script), folder / f"{name}.sh")
    return Path(shutil.copy(SCRIPTS / "container-tests.sh", folder))


def test_an_engine_that_fails_fails_the_tests(tmp_path: Path) -> None:
    machine = Machine(tmp_path, ENGINE)
    done = machine.run(script_alone(machine, engine="exit 1"))
    assert done.returncode == 1
    assert "SKIPPED" not in done.stdout


@pytest.mark.parametrize(("failing", "code"), [("build", 7), ("python", 3), ("", 0)])
def test_everything_is_removed_however_the_tests_end(
    tmp_path: Path, failing: str, code: int
) -> None:
    machine = Machine(tmp_path, ENGINE)
    machine.program("python", f'echo "$@"; exit {code if failing == "python" else 0}')
    build = f"exit {code}" if failing == "build" else ""
    done = machine.run(script_alone(machine, build=build), "-k", "nothing")
    assert done.returncode == code, done.stderr
    assert ("tests/deploy/containers -k nothing" in done.stdout) is (failing != "build")
    [down] = [x for x in machine.asked if x.startswith("compose") and " down " in x]
    assert "--volumes --remove-orphans" in down
    assert done.stdout.splitlines()[-1].startswith(f"container tests: exit code {code} ")


def test_the_short_form_selects_marked_tests_and_needs_no_prometheus(tmp_path: Path) -> None:
    machine = Machine(tmp_path, ENGINE)
    machine.program("python", 'echo "$@"')
    done = machine.run(script_alone(machine, engine='echo "engine $*."'), "--short", "-x")
    assert done.returncode == 0, done.stderr
    assert "engine up." in done.stdout
    assert "tests/deploy/containers -m integration -x" in done.stdout


def test_build_only_runs_no_tests_and_removes_everything(tmp_path: Path) -> None:
    machine = Machine(tmp_path, ENGINE)
    machine.program("python", "exit 1")
    done = machine.run(script_alone(machine, engine='echo "engine $*."'), "--build-only")
    assert done.returncode == 0, done.stderr
    assert "engine up." in done.stdout
    assert "building images" in done.stdout
    assert any("down --volumes" in command for command in machine.asked)


def test_leftover_resources_fail_the_run(tmp_path: Path) -> None:
    machine = Machine(tmp_path, 'case "$*" in "network ls"*) echo forgotten ;; esac')
    machine.program("python", "exit 0")
    done = machine.run(script_alone(machine))
    assert done.returncode == 1
    assert mentions(done.stderr, "left", "diloco-test")
    assert "forgotten" in done.stderr
