"""Postponed injections: waiting for an event or a target, but not beyond the end."""

from diloco_fleet.chaos.conductor import Begin, Heal, Phase
from diloco_fleet.chaos.scenario import Fault, FaultKind
from tests.support.chaos.fake_fleet import FakeFleet
from tests.support.chaos.play import conducted, over, play
from tests.support.messages import mentions


def test_injection_postponed_until_the_end_is_skipped() -> None:
    """It would be healed immediately and have no effect."""
    fleet = FakeFleet(in_sync=True)
    cut = Fault(
        fault=FaultKind.PARTITION, between=("the follower", "rest"), at_s=(2.0,), duration_s=5.0
    )
    conductor = conducted(fleet, cut)
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.in_sync = False
    start_s = conductor.zero_s
    play(conductor, fleet, lambda: fleet.now_s >= start_s + 29.5)
    fleet.in_sync = True
    fleet.sleep(0.5)
    assert play(conductor, fleet, over(conductor)) == []
    assert conductor.records[0].began_s is None


def test_armed_fault_point_is_disarmed_at_the_end() -> None:
    """A process that reached the point just before is resumed immediately."""
    fleet = FakeFleet()
    stop = Fault(
        fault=FaultKind.FREEZE, who="learner-1", on="mid_push", duration_s=9.0, first_s=1.0
    )
    conductor = conducted(fleet, stop)
    done = play(conductor, fleet, lambda: conductor.phase is Phase.SETTLING)
    assert [type(action) for action in done] == [Begin, Heal]
    fleet.triggered[0] = "learner-1"
    assert [type(action) for action in conductor.handle(fleet.sample())] == [Heal]


def test_postponed_injection_needs_no_second_event() -> None:
    fleet = FakeFleet()
    after = Fault(fault=FaultKind.KILL, who="the leader", on="leader-change")
    conductor = conducted(fleet, after)
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.term, fleet.accepted, fleet.in_sync = 2, dict.fromkeys(fleet.accepted, 0), False
    play(conductor, fleet, lambda: "no standby" in conductor.records[0].held)
    fleet.in_sync = True
    play(conductor, fleet, lambda: conductor.records[0].began_s is not None)


def test_missing_target_postpones_the_whole_group() -> None:
    """A datacenter without its learner would be another fault than was planned."""
    fleet = FakeFleet()
    cut = Fault(
        fault=FaultKind.PARTITION, between=("the follower, learner-1", "rest"),
        at_s=(2.0,), duration_s=5.0,
    )  # fmt: skip
    conductor = conducted(fleet, cut)
    play(conductor, fleet, lambda: conductor.phase is Phase.INJECTING)
    fleet.dead["learner-1"] = 1e9
    assert play(conductor, fleet, over(conductor)) == []
    assert mentions(conductor.records[0].held, "the follower", "learner-1", "rest")
