"""Docker Compose resolves the documented variables as the manual says."""

from __future__ import annotations

import os
import subprocess

import pytest
import yaml

from tests.deploy.containers.compose_fleet import ROOT, require_containers

require_containers()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("variables", "data_mode"),
    [
        ({}, []),
        ({"LEARNER_COMMAND": "python train.py 'a b'"}, ["--data-mode=shards"]),
        ({"LEARNER_COMMAND": "python a.py", "LEARNER_INTEGRATION": "trl"}, ["--data-mode=shards"]),
        ({"LEARNER_COMMAND": "python a.py", "DILOCO_DATA_MODE": "leases"}, ["--data-mode=leases"]),
    ],
)
def test_two_variables_select_the_users_image_and_command(variables, data_mode) -> None:
    image = {"LEARNER_IMAGE": "example.org/mine:1"} if variables else {}
    done = subprocess.run(
        ("docker", "compose", "--env-file=/dev/null", "--file=compose/compose.yaml", "config"),
        cwd=ROOT, env=os.environ | variables | image, capture_output=True, check=True,
    )  # fmt: skip
    found = yaml.safe_load(done.stdout)["services"]
    assert (found["prepare"].get("command") or []) == data_mode
    for name in ("prepare", "learner", "learner-b"):
        assert found[name]["environment"]["DILOCO_COMMAND"] == variables.get("LEARNER_COMMAND", "")
    for name in ("learner", "learner-b"):
        assert found[name]["image"] == image.get("LEARNER_IMAGE", found["prepare"]["image"])
        integration = found[name]["environment"]["DILOCO_INTEGRATION"]
        assert integration == variables.get("LEARNER_INTEGRATION", "")
        assert "build" not in found[name], "`up --build` would overwrite the user's image"
