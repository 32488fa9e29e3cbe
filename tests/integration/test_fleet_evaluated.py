"""A user's evaluator lives through a failover, and its last figure is that of the export."""

import json
import shlex
import sys
from contextlib import closing
from pathlib import Path

import pytest

from diloco_fleet.report.evidence import curve_files, read_curves
from examples.common import SAMPLES, ByteModel
from learner_client import load_published
from tests.support.fleet.harness import Fleet, run_command

pytestmark = [pytest.mark.integration, pytest.mark.release]

SCRIPT = (sys.executable, str(Path(__file__).parents[2] / "examples/evaluate.py"))
LAST = 150
SCENARIO = f"""
about = "The hub is killed under an evaluator."
duration_s = 15
settle_s = 120
[fleet]
learners = 1
standby = false
[fleet.run]
recipe = "fast"
[fleet.fleet]
pace = 0.1
evaluate_every = 5
evaluate_command = {json.dumps(shlex.join(SCRIPT))}
[steady]
crashes = 0
[[faults]]
fault = "kill"
who = "the leader"
at_s = [1]
recovery_s = 120
"""


def test_the_curves_are_unbroken_and_end_with_the_exported_model(tmp_path):
    flags = ("--learners", "1", "--global-steps", str(LAST), "--pace", "0.1")
    flags += ("--evaluate-every", "5", "--evaluate-command", shlex.join(SCRIPT))

    def evaluated(store):
        curve = read_curves(curve_files(store)).evaluations.get("loss", ())
        return [point for point in curve if point.global_step]

    with closing(
        Fleet(tmp_path, *flags, "--", *SCRIPT, "train", settings="", standby=True)
    ) as fleet:
        stores = [fleet.files.store_of(index) for index in range(2)]
        fleet.wait_until(lambda: all(map(evaluated, stores)) and fleet.in_sync(), "evaluations")
        before = min(map(evaluated, stores), key=len)
        fleet.kill(fleet.leader())
        assert fleet.wait() == 0, fleet.text()
    curves = read_curves(curve_files(fleet.files.root))
    assert evaluated(fleet.files.root)[: len(before)] == before
    assert curves.term > 1
    assert (curves.losses[0].global_step, curves.losses[-1].global_step) == (1, LAST)
    assert load_published(model := ByteModel(), fleet.files.root) == LAST
    step, _, value, _ = fleet.report()["evaluations"]["evaluation loss"][-1]
    assert (step, value) == (LAST, pytest.approx(model(SAMPLES[-256:]).item(), rel=1e-6))
    assert "evaluation perplexity" in fleet.text()
    assert (fleet.files.root / "curves.png").is_file()


def test_a_scenario_runs_its_evaluator(tmp_path):
    file, out = tmp_path / "evaluated.toml", tmp_path / "out"
    file.write_text(SCENARIO)
    arguments = ("chaos", "run", str(file), "--out", str(out), "--", *SCRIPT, "train")
    done = run_command("diloco_fleet.cli", *arguments, timeout_s=280)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads((out / "chaos.json").read_text())["restarts"] == 1
    assert read_curves(curve_files(out)).evaluations["loss"][-1].global_step > 0
