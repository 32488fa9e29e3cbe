"""A model with 100,000 tensors does all that a model of few tensors does."""

import sys
from contextlib import closing
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from tests.support.fleet.harness import Fleet
from tests.support.fleet.replaying import said

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

NUM_TENSORS = 100_000
SCRIPT = Path(__file__).parents[1] / "support/fleet/experts_loop.py"
SETTINGS = f"""\
[run]
num_learners = 1
total_global_steps = 0
[fleet]
stop_timeout_s = 120
command = ["{sys.executable}", "{SCRIPT}", "{NUM_TENSORS}"]
"""


@pytest.mark.parametrize("shards", [1, 2])
def test_it_joins_fails_over_checkpoints_and_exports(tmp_path, shards):
    with closing(Fleet(tmp_path, f"--shards={shards}", settings=SETTINGS, standby=True)) as fleet:
        fleet.wait_for_rounds(4)
        fleet.wait_until(fleet.in_sync, "a standby in sync")
        assert {x["term"] for x in fleet.rounds()} == {1}, "the join must not cost the lease"
        standby = fleet.wait_until(fleet.follower, "a standby")
        fleet.kill(fleet.leader())
        fleet.wait_until(lambda: len(fleet.lines(standby, "round")) > 3, "rounds after a failover")
        fleet.interrupt()
        fleet.wait()
        said(fleet, "export", "--out", str(tmp_path / "export"))
        exported = load_file(tmp_path / "export/model.safetensors")
        assert len(exported) == NUM_TENSORS
        assert max(x.min() for x in exported.values()) > 1
        fleet.start("--resume")
        fleet.wait_until(fleet.in_sync, "a resumed standby in sync")
        log = fleet.files.log_of("learner-0")
        restored = f"tensors with state: {NUM_TENSORS}"
        fleet.wait_until(lambda: restored in log.read_text(), "the optimizer's state")
        fleet.wait_for_rounds(2)
