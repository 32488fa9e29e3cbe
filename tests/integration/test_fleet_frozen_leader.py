"""A leader without a standby freezes, and wakes to a backlog of step reports."""

import math
from pathlib import Path
from statistics import median

import pytest

from tests.support.fleet.harness import Fleet, between, micro

pytestmark = pytest.mark.release

PACE_S = 0.1
FROZEN_STEPS = 40


def test_a_woken_leader_keeps_its_pace_and_counts_every_step(tmp_path: Path) -> None:
    fleet = Fleet(
        tmp_path,
        *("--learners", "2", "--global-steps", "0", "--pace", str(PACE_S)),
        *("--data-mode", "leases"),
        settings=micro(interval=12),
    )
    try:
        fleet.wait_for_rounds(20)
        frozen = fleet.freeze("synchronizer")
        fleet.wait_until(
            lambda: len(between(fleet.steps(0), frozen, math.inf)) >= FROZEN_STEPS, "steps"
        )
        woken = fleet.thaw("synchronizer")
        fleet.wait_for_rounds(20)
        learners = fleet.status()["learners"]
        fleet.interrupt()
        fleet.wait()
    finally:
        fleet.close()

    assert not [x for x in learners if x["last_reason"] == "BAD_COUNTERS"]
    first = between(fleet.rounds(), woken, math.inf)[:4]
    assert median(x["step_s"] for x in first) > PACE_S / 2
    (pause,) = [x for x in fleet.report()["waits"] if x["reason"] == "paused"]
    assert pause["longest_s"] == pytest.approx(woken - frozen, abs=1.0)
