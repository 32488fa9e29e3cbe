"""Released learners follow today's hub through each kind of handover, and keep their leases."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from benchmarks.harness.released import import_variables
from diloco_fleet.chaos.process.disks import no_disk_because
from tests.compatibility.versions import TODAY, releases_from
from tests.support.fleet.view import read_lines
from tests.support.programs import require_system_redis

pytestmark = pytest.mark.release

FAULTS = {
    "cut off from the sites": 'fault = "partition"\nbetween = ["the leader", "every site"]',
    "deaf": 'fault = "partition"\nbetween = ["the leader", "rest"]\ndirection = "inbound"',
    "full disk": 'fault = "disk-full"\nwho = "the leader"',
    "hung disk": 'fault = "disk-hang"\nwho = "the leader"',
    "frozen": 'fault = "freeze"\nwho = "the leader"',
}
SCENARIO = """
about = "A sick leader hands over."
duration_s = 28
[fleet]
learners = 2
run = {{ data_mode = "leases", total_tokens = "1B" }}
fleet = {{ pace = 0.2 }}
[steady]
rounds_lost = 0
crashes = 0
[[faults]]
{fault}
at_s = [3]
duration_s = 24
resumes_s = 20
"""


@pytest.mark.parametrize("kind", FAULTS)
@pytest.mark.parametrize("sources", releases_from("0.7.0"), indirect=True)
def test_released_learners_follow_the_handover_and_keep_their_leases(sources, kind, tmp_path):
    require_system_redis()
    if kind == "full disk" and (why := no_disk_because()):
        pytest.skip(why)
    released = sources["released"].root
    (tmp_path / "sick.toml").write_text(SCENARIO.format(fault=FAULTS[kind]))
    variables = [f"{name}={value}" for name, value in import_variables(released).items()]
    script = ("env", *variables, sys.executable, "-m", "tests.compatibility.leased_loop", tmp_path)
    command = ("chaos", "run", "sick.toml", "--out", tmp_path / "out", "--", *script)
    TODAY.run("diloco_fleet.cli", *command, folder=tmp_path)
    result = json.loads((tmp_path / "out/chaos.json").read_text())
    assert (result["verdict"], result["leader_changes"], result["restarts"]) == ("passed", 1, 0)
    for name in ("learner-0", "learner-1"):
        last = read_lines(tmp_path / f"{name}.jsonl")[-1]
        assert Path(last["source"]).parents[1] == released
        assert last["num_lost"] == 0
        assert last["global_step"] >= result["rounds"] > 0
