"""A fleet of torchrun jobs: faults reach every rank, and no rank is left behind."""

import json
import subprocess
import sys

import pytest

from tests.support.fleet.view import pids_naming

pytestmark = pytest.mark.release

SCRIPT = """
import torch, torch.distributed as dist
from learner_client import Island

dist.init_process_group("gloo")
layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Island(model) as island:
    while not (island.finished or island.draining):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        island.step(num_tokens=8)
dist.destroy_process_group()
"""

SCENARIO = """
about = "One island is frozen, and the other one is killed."
duration_s = 12
settle_s = 120
[fleet]
learners = 2
standby = false
[fleet.run]
recipe = "fast"
sync_interval = 4
[fleet.fleet]
pace = 0.1
device = "cpu"
[steady]
rounds_lost = 0
crashes = 0
[[faults]]
fault = "freeze"
who = "learner-0"
at_s = [1]
duration_s = 4
[[faults]]
fault = "kill"
who = "learner-1"
at_s = [8]
recovery_s = 120
"""


def test_islands_are_frozen_killed_and_restarted_whole(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "islands.toml").write_text(SCENARIO)
    diloco = [sys.executable, "-m", "diloco_fleet.cli"]
    # Both jobs name the same port, as copies of one command do.
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--master-port=29517"]
    command = [*torchrun, "--nproc-per-node=2", "train.py"]
    done = subprocess.run(
        [*diloco, "chaos", "run", "islands.toml", "--out", "out", "--", *command],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=280,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert list(pids_naming(str(tmp_path))) == []
    lines = (tmp_path / "out/metrics/learner-0.jsonl").read_text().splitlines()
    steps = [x["step_s"] for x in map(json.loads, lines) if x["kind"] == "step"]
    assert max(steps) > 3.0, "rank 0 stood still, and not only torchrun"
    assert json.loads((tmp_path / "out/chaos.json").read_text())["restarts"] == 1
