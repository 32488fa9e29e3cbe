"""A real fleet whose owner dies with the only copy of a sum, and freezes."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from decoupled_diloco.fault_points import FaultPoint
from diloco_fleet.report.lineage import leaderships, lost_rounds
from tests.support.fleet.fault_script import FaultScript
from tests.support.fleet.harness import Fleet
from tests.support.fleet.replaying import assert_replays, said

pytestmark = pytest.mark.integration


def wait_for_merges(fleet: Fleet, life: int) -> None:
    """Waits until an owner process has merged pushes that learners sent straight to it."""

    def has_joined() -> bool:
        return sum(x["what"] == "joined" for x in fleet.synchronizer_lines("owner")) >= life

    def has_merged() -> bool:
        owners = fleet.status().get("owners", ())
        return any(x["num_rounds"] > x["num_relayed"] for x in owners)

    fleet.wait_until(has_joined, f"life {life} of the owner to join")
    fleet.wait_until(has_merged, "the owner to merge")


def has_no_owner(fleet: Fleet) -> bool:
    """A leader that is too busy to answer has not given its owner up."""
    status = fleet.status()
    return bool(status) and not status.get("owners")


def test_owner_faults_lose_no_round_and_the_owner_merges_again(tmp_path: Path) -> None:
    faults = FaultScript(tmp_path)
    dies = faults.at(FaultPoint.BEFORE_PERSIST, process="owner-0")
    arguments = ("--learners", "2", "--owners", "1", "--global-steps", "0", "--pace", "0.2")
    with closing(Fleet(tmp_path, *arguments, "--evaluate-every", "1000", faults=faults)) as fleet:
        wait_for_merges(fleet, life=1)
        faults.strike(fleet, dies)
        wait_for_merges(fleet, life=2)
        fleet.freeze("owner-0")
        fleet.wait_until(lambda: has_no_owner(fleet), "the owner to be given up")
        fleet.wait_for_rounds(4)
        fleet.thaw("owner-0")
        wait_for_merges(fleet, life=3)
        assert_replays(fleet, until=fleet.global_step())
    metrics = fleet.metrics()
    assert not lost_rounds(metrics.rounds, leaderships(metrics), metrics.steps)
    assert [x.global_step for x in metrics.rounds] == list(range(1, fleet.global_step() + 1))
    assert {x.name: x.restarts for x in fleet.state().processes if x.restarts} == {"owner-0": 1}
    assert "is lost" in said(fleet, "tape", "show", "--kind", "note")
