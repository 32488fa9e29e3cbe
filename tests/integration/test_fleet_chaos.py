"""One scenario on a real fleet: faults are injected, healed and judged, then cleaned up."""

import json
import os
import sys
from pathlib import Path

import pytest

from tests.support.fleet.harness import run_command
from tests.support.fleet.view import pids_naming, read_lines

pytestmark = pytest.mark.integration

SCENARIO = """
about = "A learner dies; the one that gives it its state dies, too; a clock is wrong, a link cut."
duration_s = 12
settle_s = 120
ready_s = 150

[fleet]
learners = 3
standby = true
[fleet.run]
recipe = "fast"
num_fragments = 4
sync_interval = 4
[fleet.trainer]
preset = "micro"
sequence_length = 32
batch_size = 2
[fleet.fleet]
device = "cpu"
pace = 0.2
evaluate_every = 1000

[steady]
rounds_lost = 0
crashes = 0
leader_changes = 0
participation = 0.2

[[faults]]
fault = "kill"
who = "the donor"
on = "mid_recovery"
recovery_s = 120

[[faults]]
fault = "kill"
who = "learner-1"
at_s = [1]
recovery_s = 120

[[faults]]
fault = "clock-skew"
who = "every synchronizer"
at_s = [2]
duration_s = 5
offset_s = 86400
recovery_s = 120

[[faults]]
fault = "partition"
between = ["the follower", "rest"]
at_s = [9]
duration_s = 60
recovery_s = 120
"""


def test_a_scenario_injects_heals_and_judges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By time, at a point of the protocol, and until the end; what it wrote is all that is left."""
    # The tests' redis-server lies beside their Python.
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")])
    monkeypatch.setenv("PATH", path)
    file, out = tmp_path / "mine.toml", tmp_path / "out"
    file.write_text(SCENARIO)
    done = run_command(
        "diloco_fleet.cli", "chaos", "run", str(file), "--out", str(out), timeout_s=280
    )
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((out / "chaos.json").read_text())
    assert (result["verdict"], result["recipe"]) == ("passed", "fast")
    assert "recipe fast: " in done.stdout
    struck = {strike["fault"]: strike for strike in result["strikes"] if strike["on"] == ""}
    [donor] = [strike for strike in result["strikes"] if strike["on"] == "mid_recovery"]
    assert donor["targets"] in ([["learner-0"]], [["learner-2"]])
    assert struck["partition"]["healed_s"] < 20, "at the end of the scenario"
    journals = (out / "metrics").glob("synchronizer-*.jsonl")
    times = [line["time"] for path in journals for line in read_lines(path)]
    assert max(times) - min(times) > 80_000, "the clock was wrong"
    assert result["window_s"] < 300, "and nothing depended on it"
    assert (out / "chaos.png").stat().st_size > 10_000
    assert not set(pids_naming(str(out)))


@pytest.mark.release
def test_shard_kill_passes_and_every_global_step_is_merged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    out = tmp_path / "out"
    arguments = ("chaos", "run", "shard-kill", "--short", "--out", str(out))
    done = run_command("diloco_fleet.cli", *arguments, timeout_s=280)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((out / "chaos.json").read_text())
    assert (result["restarts"], result["leader_changes"]) == (1, 1)
    journals = (out / "metrics").glob("synchronizer-*.jsonl")
    steps = [
        x["global_step"] for path in journals for x in read_lines(path) if x["kind"] == "round"
    ]
    assert len(steps) == len(set(steps)) >= result["rounds"] > 0
    assert not set(pids_naming(str(out)))
