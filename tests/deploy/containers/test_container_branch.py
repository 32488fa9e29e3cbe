"""A branch in a compose project of its own trains to its end beside its running parent."""

import json
from collections.abc import Iterator

import pytest

from tests.deploy.containers.compose_fleet import (
    ComposeFleet,
    inspect,
    require_containers,
    wait_for,
)
from tests.deploy.containers.conftest import SETTINGS

require_containers()

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

RUN = "/var/lib/diloco/run"
SMALL = SETTINGS | {
    "DILOCO_RECIPE": "fast",
    "DILOCO_NUM_LEARNERS": 1,
    "DILOCO_NUM_FRAGMENTS": 4,
    "DILOCO_SYNC_INTERVAL": 8,
}
UP = ("up", "--detach", "--no-build", "--quiet-pull", "learner-b")
DOWN = ("down", "--volumes", "--remove-orphans", "--timeout", "5")


@pytest.fixture
def parent() -> Iterator[ComposeFleet]:
    """Replaces the fleet before by one with a single learner."""
    fleet = ComposeFleet(**SMALL)
    fleet.compose(*DOWN)
    fleet.compose(*UP)
    yield fleet
    fleet.compose(*DOWN)


def shell(fleet: ComposeFleet, command: str) -> str:
    """Runs a command in the fleet's volume `run`, also after the fleet has ended."""
    flags = ("--rm", "--no-deps", "-T", "--entrypoint", "sh", "--workdir", RUN)
    return fleet.compose("run", *flags, "prepare", "-c", command)


def test_a_branch_ends_beside_its_parent_and_leaves_its_snapshot_alone(
    parent: ComposeFleet, request: pytest.FixtureRequest
) -> None:
    """Follows compose/README.md."""
    parent.rises()
    parent.diloco("snapshot")
    name, checksums = shell(parent, "ls snapshots").strip(), "sha256sum snapshots/*/*"
    before, step = shell(parent, checksums), int(name.partition(".")[2])
    own = {"COMPOSE_PROJECT_NAME": f"{parent.project}-b", "DILOCO_TOTAL_GLOBAL_STEPS": step + 12}
    branch = ComposeFleet(**SMALL | own)
    request.addfinalizer(lambda: branch.compose(*DOWN))
    for service in ("synchronizer", "standby"):
        branch.compose(
            *("run", "--rm", "--no-deps", "-T", "--volume", f"{parent.project}_run:/parent:ro"),
            *(service, "restore", "--run-id", "run", "--store", "/var/lib/diloco/store"),
            *("--snapshots", f"{RUN}/snapshots"),
            *("--branch-from", "/parent/snapshots", "--snapshot", name),
        )
    branch.compose(*UP)
    learner = branch.container("learner-b")
    wait_for(lambda: inspect(learner)["State"]["Status"] == "exited", "the branch's learner ends")
    assert inspect(learner)["State"]["ExitCode"] == 0
    events = [json.loads(x) for x in shell(branch, "cat metrics/*.jsonl").splitlines()]
    rounds = sorted(x["global_step"] for x in events if x["kind"] == "round")
    assert rounds == list(range(step + 1, step + 13))
    assert not [x for x in events if x["kind"] == "warning"], "such as fresh optimizer state"
    parent.rises()
    assert shell(parent, checksums) == before
