"""The loop of the nanoGPT tutorial draws new batches and keeps its schedule through a kill."""

import pytest

from tests.trainers.launched import EXAMPLES, Launched

pytestmark = pytest.mark.release

RECORDING = """
import runpy, sys, torch

draw = torch.randint
torch.randint = lambda *args: print("drew", (x := draw(*args)).tolist()) or x
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def test_no_batch_is_drawn_twice_and_the_fleet_has_no_warning(tmp_path):
    fleet = Launched(tmp_path)
    command = ["python", "-c", RECORDING, EXAMPLES / "nanogpt.py", EXAMPLES.parent / "LICENSE"]
    with fleet.running("--learners=2", "--quorum=2", "--global-steps=300", "--", *command) as run:
        fleet.wait_for_global_step(100)
        fleet.kill("learner-1")
        assert run.wait(250) == 0
    assert (fleet.restarts(), fleet.warnings()) == ({"learner-1": 1}, set())
    logs = "".join(x.read_text() for x in fleet.files.logs.glob("learner-*.log"))
    draws = [line for line in logs.splitlines() if line.startswith("drew")]
    assert len(set(draws)) == len(draws) > 1200
    assert all(fleet.steps(i)[-1]["loss"] < 3 for i in (0, 1))
