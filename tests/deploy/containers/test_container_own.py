"""`docker compose up` runs the README's train.py from a user's image, given two variables."""

from __future__ import annotations

import os
from pathlib import Path

import safetensors.numpy

from tests.deploy.containers.compose_fleet import (
    ComposeFleet,
    health,
    inspect,
    require_containers,
    run,
    wait_for,
)
from tests.support.deploy.readme_image import COMMAND, SHAPES, build_readme_image

require_containers()

STEPS = 30
"""About 50 s, because the three fragments are merged once in 24 paced inner steps."""
SCRAPE = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:8080/metrics').read())"


def test_the_readme_script_is_healthy_serves_metrics_and_is_exported(tmp_path: Path) -> None:
    image, base = (f"decoupled-diloco/{x}:{os.environ['IMAGE_TAG']}" for x in ("train", "learner"))
    build_readme_image(image, base)
    fleet = ComposeFleet(
        LEARNER_IMAGE=image, LEARNER_COMMAND=COMMAND, PACE=0.2, DILOCO_TOTAL_GLOBAL_STEPS=STEPS
    )
    fleet.compose("--profile", "tools", "down", "--volumes", "--remove-orphans")
    fleet.compose("up", "--detach", "--no-build")
    fleet.wait_whole()
    learners = fleet.containers("learner")
    for learner in learners:
        assert inspect(learner)["Config"]["Image"] == image
        assert "diloco_" in run("docker", "exec", learner, "python", "-c", SCRAPE)

    ending = [*learners, fleet.container("evaluator")]
    wait_for("the run has ended", lambda: all(health(x) == "exited" for x in ending))
    assert {(x["State"]["ExitCode"], x["RestartCount"]) for x in map(inspect, ending)} == {(0, 0)}
    assert fleet.global_step() == STEPS
    fleet.compose("cp", "evaluator:/var/lib/diloco/run/model", str(tmp_path))
    model = safetensors.numpy.load_file(tmp_path / "model/model.safetensors")
    assert {name: tensor.shape for name, tensor in model.items()} == SHAPES
