"""A slower island behind a relay serves several rounds of a sharded synchronizer with each step."""

import json
import statistics
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.fleet.harness import Fleet

pytestmark = pytest.mark.release

SCRIPT = Path(__file__).parents[1] / "support" / "fleet" / "marking_island.py"
NUM_ROUNDS = 96


@pytest.mark.parametrize("quorum", [1, 2])
def test_the_work_of_a_slower_island_reaches_every_fragment(tmp_path, quorum):
    flags = ["--learners", "2", "--quorum", str(quorum), "--sites", "1", "--shards", "2"]
    flags += ["--global-steps", str(NUM_ROUNDS), "--device", "cpu"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command = [*torchrun, str(SCRIPT), str(tmp_path)]
    with closing(Fleet(tmp_path, *flags, "--", *command, settings="")) as fleet:
        assert fleet.wait() == 0, fleet.text()
        num_sums = fleet.rounds()[-1]["sites"]["site-0"][0]
    slower = json.loads((tmp_path / "1.json").read_text())
    assert slower["num_steps"] < num_sums
    assert statistics.fmean(slower["shares"]) >= 0.75
    assert min(slower["shares"]) > 0
