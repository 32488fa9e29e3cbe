"""The commands that work on a run directory, for runs of ``diloco run --shards``."""

import re
import shutil
from contextlib import closing

import pytest
from safetensors.numpy import load_file

from decoupled_diloco.storage.snapshots import SnapshotName
from diloco_fleet.run_files import shard_name
from tests.support.fleet.harness import Fleet, small
from tests.support.fleet.replaying import assert_replays, said
from tests.support.fleet.sharded import ShardedFleet

pytestmark = pytest.mark.release


def exported(fleet, folder):
    said(fleet, "export", "--out", str(folder))
    return {name: x.tobytes() for name, x in load_file(folder / "model.safetensors").items()}


@pytest.mark.parametrize("standby", [False, True], ids=["alone", "standby"])
def test_a_killed_run_resumes_with_more_shards_fewer_and_none(tmp_path, standby):
    with closing(ShardedFleet(tmp_path, standby=standby)) as fleet:
        fleet.settle()
        for flags, num_processes in (
            (("--shards", "3"), 3),
            (("--shards", "2"), 2),
            (("--shards", "1"), 0),
            (("--shards", "2"), 2),
        ):
            fleet.kill_everything()
            assert len(exported(fleet, tmp_path / "export")) == 3
            fleet.start("--resume", *flags)
            fleet.settle()
            assert len(fleet.status().get("shards", ())) == num_processes
            fleet.wait_for_updates()
            fleet.assert_intact()


@pytest.mark.parametrize("standby", [False, True], ids=["alone", "standby"])
def test_a_snapshot_restores_a_run_that_has_lost_a_shard_in_every_replica(tmp_path, standby):
    flags = ("--shards", "2", "--learners", "1", "--global-steps", "0", "--pace", "0.1")
    with closing(
        Fleet(tmp_path, "--snapshot-every=0", *flags, settings=small(4), standby=standby)
    ) as fleet:
        fleet.wait_for_rounds(4)
        output = said(fleet, "snapshot", "--wait", "--run-dir")
        name = SnapshotName.parse(re.search(r"snapshot (\S+) is complete", output)[1])
        fleet.wait_for_rounds(24)
        fleet.kill_everything()
        for replica in range(1 + standby):
            shutil.rmtree(fleet.files.shard_store_of(replica, 1))
        before = len(fleet.rounds())
        fleet.start("--resume", "--snapshot", "latest")
        fleet.wait_for_rounds(4)
        assert fleet.rounds()[before]["global_step"] == name.global_step + 1
        # The other shard still had the discarded rounds on disk, and must not load them now.
        if standby:
            fleet.wait_until(fleet.in_sync, "a standby in sync")
        fleet.kill(shard_name(fleet.synchronizers.index(fleet.leader()), 0))
        fleet.wait_for_rounds(24)
        assert not any(x.restarts for x in fleet.state().processes if "shard" not in x.name)
        assert "DIGEST_MISMATCH" not in fleet.files.log_of("learner-0").read_text()


@pytest.mark.parametrize("recipe", ["fast", "classic"])
def test_the_shipped_trainer_finishes_exports_and_replays(tmp_path, recipe):
    """Each of this model's fragments has two slabs, so two of the three shards merge a round."""
    flags = ("--shards", "3", "--preset", "mini", "--learners", "2", "--global-steps", "16")
    flags += ("--recipe", recipe, "--pace", "0.1")
    with closing(Fleet(tmp_path, *flags, settings=small(4))) as fleet:
        assert fleet.wait() == 0, fleet.text()
        assert (fleet.report()["problems"], fleet.report()["rounds_lost"]) == ([], 0)
        evaluated = load_file(fleet.files.model / "model.safetensors")
        model = exported(fleet, tmp_path / "export")
        assert all(model[name] == x.tobytes() for name, x in evaluated.items())
        assert_replays(fleet, until=16)
