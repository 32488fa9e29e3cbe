"""No everyday Compose command strands the run of a user's script that has fixed data shards."""

import os

import pytest

from tests.deploy.containers.compose_fleet import (
    ComposeFleet,
    health,
    require_containers,
    run,
    wait_for,
)
from tests.support.deploy.readme_image import COMMAND, build_readme_image
from tests.support.fleet.view import read_lines
from tests.support.messages import mentions

require_containers()


def training(fleet: ComposeFleet, number: int) -> dict[str, tuple[int, str]]:
    """Waits until so many learners step. Returns the shard and site of each id."""

    def look() -> dict[str, tuple[int, str]] | None:
        live = {k: x for k, x in fleet.learners("live").items() if not x["starting"]}
        return (
            {k: (x["shard"], x["site"]) for k, x in live.items()} if len(live) == number else None
        )

    found = wait_for(look, f"{number} learners step")
    fleet.rises(2)
    return found


def verdict(fleet: ComposeFleet) -> str:
    seen = fleet.status()
    return seen["status"]["health"]["message"] if seen else ""


@pytest.mark.timeout(600)
def test_a_run_goes_on_after_down_until_it_says_that_it_is_complete(tmp_path):
    image, base = (f"decoupled-diloco/{x}:{os.environ['IMAGE_TAG']}" for x in ("train", "learner"))
    build_readme_image(image, base)
    fleet = ComposeFleet(
        LEARNER_IMAGE=image,
        LEARNER_COMMAND=COMMAND,
        PACE=0.1,
        DILOCO_TOTAL_GLOBAL_STEPS=0,
        DILOCO_DATA_MODE="shards",
    )
    up = ("up", "--detach", "--no-build", "--scale=evaluator=0")
    fleet.compose("--profile", "tools", "down", "--volumes", "--remove-orphans")
    fleet.compose(*up)
    before, step = training(fleet, 3), fleet.global_step()

    fleet.compose("down")
    fleet.compose(*up)
    assert training(fleet, 3) == before
    assert set(fleet.learners()) == set(before)
    assert fleet.global_step() > step
    wait_for(lambda: set(map(health, fleet.containers("learner"))) == {"healthy"}, "healthy")
    fleet.compose("cp", "synchronizer:/var/lib/diloco/run/metrics", str(tmp_path))
    for name in before:
        lines = read_lines(tmp_path / f"metrics/{name}.jsonl")
        _, resumed = (x for x in lines if x["kind"] == "recovered")
        assert resumed["source"] in {"checkpoint", "peer"}

    # A site is lost for good, and so is the leader that has retired its learner.
    [lost] = (name for name, (_, site) in before.items() if site == "b")
    run("docker", "kill", fleet.container("learner-b"))
    wait_for(lambda: lost not in fleet.learners("live"), "the leader misses it")
    wait_for(fleet.in_sync, "a standby is in sync")
    assert "retired" in fleet.diloco("drain", lost)
    leader, term = wait_for(fleet.leader, "a leader")
    fleet.compose("restart", "--no-deps", "--timeout=0", leader)
    wait_for(lambda: fleet.leads_after(term), "a new leader")
    wait_for(lambda: verdict(fleet).startswith("2 of 3 learners live"), "the others train on")
    assert set(fleet.learners("drained")) == {lost}

    fleet.compose("down")
    fleet.environ |= {
        "DILOCO_TOTAL_GLOBAL_STEPS": str(step),
        "LEARNER_COMMAND": f"{COMMAND} /app/train.py",
    }
    fleet.compose(*up, "--scale=learner=0")
    assert mentions(fleet.compose("logs", "prepare"), "nothing is trained", "no longer")

    wait_for(lambda: "too late" in verdict(fleet), "the status says that nothing was trained")
