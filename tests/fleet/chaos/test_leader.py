"""A fault in the leader affects the recovery of every learner."""

import math

import pytest

from diloco_fleet.chaos.conductor import Action, Begin
from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.scenario import Fault
from tests.support.chaos.fake_fleet import FakeFleet
from tests.support.chaos.play import conducted, freeze, kill, over, play

LEADER = "the leader"


def injected(fault: Fault, *others: Fault, away_s: float, state: str = "disconnected") -> Record:
    """Returns the record of a leader fault after which learner-2 is away for a given time."""
    fleet = FakeFleet()
    conductor = conducted(fleet, fault, *others, duration_s=16.0)

    def act(action: Action) -> None:
        if isinstance(action, Begin) and action.fault == fault:
            fleet.leader, fleet.term = "synchronizer-1", 2
            fleet.away["learner-2"], fleet.states["learner-2"] = fleet.now_s + away_s, state

    play(conductor, fleet, over(conductor), act)
    return next(record for record in conductor.records if record.fault == fault)


@pytest.mark.parametrize("fault", [kill(LEADER), freeze(LEADER)], ids=["kill", "freeze"])
def test_fleet_has_not_recovered_while_a_learner_is_missing(fault: Fault) -> None:
    record = injected(fault, away_s=math.inf)
    assert record.merging_s is not None
    assert record.recovered_s is None


def test_recovery_lasts_until_the_last_learner_has_found_the_new_leader() -> None:
    assert injected(kill(LEADER), away_s=9.0).recovery_s == pytest.approx(9.5, abs=0.5)


def test_departed_learner_is_not_awaited() -> None:
    assert injected(kill(LEADER), away_s=math.inf, state="drained").recovered_s is not None


def test_target_of_another_injection_is_not_awaited() -> None:
    frozen = freeze("learner-2", at_s=1.0, duration_s=14.0)
    assert injected(kill(LEADER), frozen, away_s=13.0).recovery_s == pytest.approx(2.0, abs=0.5)
