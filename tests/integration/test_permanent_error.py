"""A permanent error in a user's script or island fails the run at once, with that error."""

import json
import shlex
import subprocess
import sys

import pytest

SCRIPT = """
import os, torch, torch.distributed as dist
from learner_client import Island, Learner

os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # Only the journal can tell the launcher.
if is_island := "RANK" in os.environ:
    dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
with (Island if is_island else Learner)(model) as learner:
    while not (learner.finished or learner.draining):
        learner.step(num_tokens=8)
        if learner.local_step == 2:
            model.append(torch.nn.Linear(8, 8))  # The fleet cannot merge it.
"""


@pytest.mark.parametrize(
    "launcher",
    [
        pytest.param("", marks=pytest.mark.integration),
        pytest.param("-m torch.distributed.run --nproc-per-node=2", marks=pytest.mark.release),
    ],
    ids=["script", "island"],
)
def test_the_run_fails_without_a_restart(tmp_path, launcher):
    (tmp_path / "train.py").write_text(SCRIPT)
    diloco = [sys.executable, "-m", "diloco_fleet.cli", "run", "--name=a", "--learners=1"]
    done = subprocess.run(
        [*diloco, "--", sys.executable, *shlex.split(launcher), "train.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert done.returncode == 65, done.stdout + done.stderr
    assert "error: LAYOUT_MISMATCH: learner-0: " in done.stderr
    assert "2.weight" in done.stderr
    lines = (tmp_path / "runs/a/metrics/learner-0.jsonl").read_text().splitlines()
    kinds = [json.loads(line)["kind"] for line in lines]
    assert (kinds.count("start"), kinds.count("error")) == (1, 1)
