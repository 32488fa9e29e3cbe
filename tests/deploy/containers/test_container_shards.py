"""A fleet with shards: it trains, survives a shard's loss, and gives its shards up."""

from pathlib import Path

import pytest

from tests.deploy.containers.compose_fleet import ComposeFleet, require_containers, wait_for
from tests.deploy.containers.conftest import SETTINGS

require_containers()

pytestmark = pytest.mark.timeout(600)

UP = ("up", "--detach", "--no-build", "--quiet-pull")
SHARDS = "shards"


class ShardedFleet(ComposeFleet):
    """The fleet with the overlays that a test has chosen last."""

    overlays = SHARDS

    def compose(self, *arguments: str, overlay: str = "", check: bool = True) -> str:
        return super().compose(*arguments, overlay=overlay or self.overlays, check=check)

    def shards(self) -> list[dict]:
        """The leader's shards."""
        return wait_for(self.status, "a status")["status"].get("shards", [])


@pytest.fixture(scope="module")
def sharded() -> ShardedFleet:
    """Replaces the fleet before. Most fragments lie on both shards, which exchange matrices."""
    fleet = ShardedFleet(
        **SETTINGS,
        DILOCO_PRESET="mini",
        DILOCO_RECIPE="fast",
        DILOCO_NUM_FRAGMENTS=4,
        MAX_LEARNERS=2,
    )
    fleet.compose("down", "--volumes", "--remove-orphans", "--timeout", "5")
    fleet.compose(*UP)
    return fleet


def test_learners_of_both_datacenters_push_to_the_shards_directly(sharded: ShardedFleet) -> None:
    sharded.wait_whole()
    before = sharded.shards()
    sharded.rises()
    assert len(before) == 2
    for old, new in zip(before, sharded.shards(), strict=True):
        assert int(new["num_rounds"]) > int(old["num_rounds"])
        assert new["num_relayed"] == old["num_relayed"]


def test_shard_kill_passes(sharded: ShardedFleet, tmp_path: Path) -> None:
    sharded.wait_whole()
    leader, _ = wait_for(sharded.leader, "a leader")
    result = sharded.strike("shard-kill", tmp_path / "result", "--short")
    assert result["verdict"] == "passed"
    assert (result["uptime"], result["rounds_lost"], result["restarts"]) == (1.0, 0, 1)
    assert wait_for(sharded.leader, "a leader")[0] != leader


def test_a_snapshot_changes_the_number_of_shards(sharded: ShardedFleet) -> None:
    """Follows compose/README.md to no shards, and returns to two without a snapshot."""
    sharded.wait_whole()
    before = sharded.global_step()
    sharded.diloco("snapshot")
    sharded.compose("down")
    for service in ("synchronizer", "standby"):
        sharded.compose(
            *("run", "--rm", "--no-deps", "-T", service, "restore", "--run-id", "run"),
            *("--store", "/var/lib/diloco/store", "--snapshots", "/var/lib/diloco/run/snapshots"),
        )
    for sharded.overlays, num_shards in (("", 0), (SHARDS, 2)):
        sharded.compose(*UP, "synchronizer", "standby")
        wait_for(sharded.in_sync, "a standby is in sync")
        assert sharded.global_step() >= before
        assert len(sharded.shards()) == num_shards
        sharded.compose(*UP)
        sharded.wait_whole()
        sharded.rises()
        before = sharded.global_step()
        sharded.compose("down")
