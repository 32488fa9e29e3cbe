"""Docker Compose resolves the documented variables as the manual says."""

import os
import shlex
import subprocess

import pytest
import yaml

from tests.deploy.containers.compose_fleet import ROOT, require_containers
from tests.support.documents import run_shell

require_containers()


@pytest.mark.integration
@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"LEARNER_COMMAND": "python train.py 'a b'"},
        {"LEARNER_COMMAND": "python a.py", "LEARNER_INTEGRATION": "trl"},
        {"LEARNER_COMMAND": "python a.py", "DILOCO_DATA_MODE": "shards"},
    ],
)
def test_two_variables_select_the_users_image_and_command(variables) -> None:
    image = {"LEARNER_IMAGE": "example.org/mine:1"} if variables else {}
    done = subprocess.run(
        ("docker", "compose", "--env-file=/dev/null", "--file=compose/compose.yaml", "config"),
        cwd=ROOT, env=os.environ | variables | image, capture_output=True, check=True,
    )  # fmt: skip
    found = yaml.safe_load(done.stdout)["services"]
    data_mode = found["prepare"]["environment"].get("DILOCO_DATA_MODE")
    assert data_mode == variables.get("DILOCO_DATA_MODE")
    for name in ("prepare", "learner", "learner-b"):
        assert found[name]["environment"]["DILOCO_COMMAND"] == variables.get("LEARNER_COMMAND", "")
    for name in ("learner", "learner-b"):
        assert found[name]["image"] == image.get("LEARNER_IMAGE", found["prepare"]["image"])
        integration = found[name]["environment"]["DILOCO_INTEGRATION"]
        assert integration == variables.get("LEARNER_INTEGRATION", "")
        assert "build" not in found[name], "`up --build` would overwrite the user's image"


@pytest.mark.integration
def test_the_settings_of_diloco_init_reach_the_containers(tmp_path, monkeypatch) -> None:
    for name in ("COMPOSE_FILE", "COMPOSE_PROJECT_NAME"):
        monkeypatch.delenv(name, raising=False)
    (project := tmp_path / "My Project").mkdir()
    (project / "train.py").touch()
    arguments = ["--note", 'it\'s "$HOME" #1 \\n']
    run_shell(f"diloco init train.py --total-tokens 2e10 -- {shlex.join(arguments)}", project)
    run_shell("docker compose --env-file compose.env config --output config.yaml", project)
    # Compose writes a file that it could read again.
    config = yaml.safe_load((project / "config.yaml").read_text().replace("$$", "$"))
    prepare, learner = (config["services"][name] for name in ("prepare", "learner"))
    assert (config["name"], learner["image"]) == ("my-project", "my-project:dev")
    assert shlex.split(learner["environment"]["DILOCO_COMMAND"])[1:] == ["train.py", *arguments]
    assert prepare["environment"]["DILOCO_TOTAL_TOKENS"] == "20B"
    assert not prepare["environment"].get("DILOCO_RECIPE"), "the run decides whether to flatten"


@pytest.mark.integration
def test_a_projects_paths_and_added_settings_are_its_own(tmp_path, monkeypatch) -> None:
    for name in ("COMPOSE_FILE", "COMPOSE_PROJECT_NAME"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "train.py").touch()
    run_shell("diloco init train.py", tmp_path)
    (tmp_path / "mine.yaml").write_text("services: {learner: {volumes: [./data:/data]}}")
    added = {"DILOCO_KEEP_SNAPSHOTS": "5", "DILOCO_CONNECTIONS": "2", "HF_HOME": "/tmp/hf"}
    settings = tmp_path / "compose.env"
    overlays = f"/compose.yaml:{ROOT}/compose/observability.yaml:mine.yaml"
    lines = [f"{name}={value}\n" for name, value in added.items()]
    settings.write_text(settings.read_text().replace("/compose.yaml", overlays) + "".join(lines))
    run_shell("docker compose --env-file compose.env config --output config.yaml", tmp_path)
    found = yaml.safe_load((tmp_path / "config.yaml").read_text())["services"]
    for name in ("prepare", "synchronizer", "standby", "learner", "learner-b", "evaluator"):
        assert added.items() <= found[name]["environment"].items(), name
    mounts = [x for name in ("learner", "prometheus") for x in found[name]["volumes"]]
    assert {x["source"] for x in mounts if x["type"] == "bind"} == {
        f"{tmp_path}/data",
        f"{ROOT}/compose/observability/prometheus.yml",
        f"{ROOT}/k8s/chart/files/alerts.yml",
    }
    assert found["prepare"]["build"]["context"] == str(ROOT)
