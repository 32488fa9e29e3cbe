"""The plain Accelerate loop keeps its data, optimizer and schedule through a kill."""

import json

import pytest
import torch
from safetensors.torch import load_file

from examples.common import BATCH, CONTEXT
from tests.trainers.launched import EXAMPLES, Launched

pytestmark = pytest.mark.release

RECORDING = """
import os, runpy, sys
import common

class Recorded:
    def __len__(self):
        return 10**6  # The run stays in its first epoch.

    def __getitems__(self, indices, samples=common.SAMPLES):
        with open(f"{os.getpid()}.batches", "a") as log:
            print(indices, file=log)
        return [samples[x % len(samples)] for x in indices]

common.SAMPLES = Recorded()
runpy.run_module("accelerate_loop")
"""
LAUNCH = """
[ "$DILOCO_LEARNER_ID" = learner-0 ] && exec accelerate launch --num_processes=1 recording.py
exec python -m torch.distributed.run --nproc-per-node=2 recording.py
"""


def test_a_process_and_a_killed_island_share_the_data_and_end_with_one_model(tmp_path):
    (tmp_path / "recording.py").write_text(RECORDING)
    fleet = Launched(tmp_path, PYTHONPATH=str(EXAMPLES), HF_HUB_OFFLINE="1")
    fleet.assert_runs_the_wheel()
    flags = "--learners=2", "--quorum=2", "--global-steps=80", "--pace=0.05"
    with fleet.running(*flags, "--", "sh", "-c", LAUNCH) as run:
        fleet.wait_for_global_step(30)
        fleet.kill("learner-1")
        assert run.wait(250) == 0
        output = run.output()
    assert (fleet.restarts(), fleet.warnings()) == ({"learner-1": 1}, set())
    assert fleet.lines("learner-1", "recovered")[-1]["source"] in {"peer", "checkpoint"}

    # A killed rank has drawn the batches of up to two steps that it has not reported.
    paths = sorted(tmp_path.glob("*.batches"), key=lambda path: path.stat().st_mtime)
    logs = [list(map(json.loads, path.read_text().splitlines()[:-4])) for path in paths]
    # Every rank also reads the same few single samples, by which it names the data.
    logs = [[batch for batch in log if len(batch) == BATCH] for log in logs]
    assert len(logs) == 5
    killed = [index for log in logs[:2] for batch in log for index in batch]
    others = [index for log in logs[2:] for batch in log for index in batch]
    assert len(set(killed)) == len(killed)
    assert len(set(others)) == len(others) > 80 * BATCH
    # Samples that had not reached every fragment are leased again.
    num_steps = 2 * max(x["measured_h"] or 0 for x in fleet.lines("synchronizer", "round"))
    unmerged = {
        index for log in logs[:2] for batch in log[-2 * int(num_steps) :] for index in batch
    }
    assert set(killed) & set(others) <= unmerged
    assert "0 merged twice, 0 skipped" in output

    fleet.call("diloco", "export", fleet.files.root, "--out", "model")
    exported = load_file(tmp_path / "model/model.safetensors")
    for index, num_ranks in enumerate((1, 2)):
        steps = fleet.steps(index)
        assert {x["num_tokens"] for x in steps} == {num_ranks * 2 * BATCH * CONTEXT}
        rates = [x["learning_rate"] for x in steps]
        assert rates == sorted(rates, reverse=True)
        assert (rates[0], rates[-1]) == pytest.approx((3e-3, 3e-4), rel=0.1)
        assert steps[-1]["loss"] < 3.5  # An untrained model has 5.5.
        saved = load_file(tmp_path / f"models/learner-{index}/model.safetensors")
        torch.testing.assert_close(saved, exported, rtol=0, atol=0)
