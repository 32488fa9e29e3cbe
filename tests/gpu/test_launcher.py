"""`diloco run` divides the stand-in's devices among programs that know nothing of it."""

import json
import sys
from contextlib import ExitStack

import pytest

from benchmarks.harness import standin
from benchmarks.harness.process import start_run
from benchmarks.harness.released import ROOT
from tests.support.fleet.view import read_lines

pytestmark = pytest.mark.release

TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"
PROGRAMS = {
    "shipped": ("--learners=2", "--device=cuda"),
    "pretrain": ("--learners=1", "--", *TORCHRUN, str(ROOT / "examples/pretrain.py")),
}


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_a_run_completes_without_a_restart(on_standin, program, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    for name, value in standin.variables(on_standin.hazard_log).items():
        monkeypatch.setenv(name, value)
    short = "--recipe=fast", "--global-steps=12", "--num-fragments=4", "--sync-interval=4"
    with ExitStack() as stack:
        start_run(stack, tmp_path / "run", *short, *program).finish()
    report = json.loads((tmp_path / "run/report.json").read_text())
    assert (report["outcome"], report["restarts"]) == ("complete", 0)
    journal = read_lines(tmp_path / "run/metrics/learner-0.jsonl")
    losses = [x["loss"] for x in journal if x["kind"] == "step"]
    assert losses[0] is None, "a loss on a device is read one step late"
    assert losses[-1] < losses[1]
