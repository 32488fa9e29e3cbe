"""Postponed injections: waiting for an event or a target, but not beyond the end."""

from __future__ import annotations

from diloco_fleet.chaos.conductor import Arm, Heal, Phase
from diloco_fleet.chaos.scenario import Fault, FaultKind
from tests.support.chaos.fake_fleet import World
from tests.support.chaos.play import conducted, over, play


def test_injection_postponed_until_the_end_is_skipped() -> None:
    """It would be healed immediately and have no effect."""
    world = World(in_sync=True)
    cut = Fault(
        fault=FaultKind.PARTITION, between=("the follower", "rest"), at_s=(2.0,), duration_s=5.0
    )
    conductor = conducted(world, cut)
    play(conductor, world, lambda: conductor.phase is Phase.STRIKING)
    world.in_sync = False
    start_s = conductor.zero_s
    play(conductor, world, lambda: world.now_s >= start_s + 29.5)
    world.in_sync = True
    world.sleep(0.5)
    assert play(conductor, world, over(conductor)) == []
    assert conductor.records[0].began_s is None


def test_armed_fault_point_is_disarmed_at_the_end() -> None:
    """A process that reached the point just before is resumed immediately."""
    world = World()
    stop = Fault(
        fault=FaultKind.FREEZE, who="learner-1", on="mid_push", duration_s=9.0, first_s=1.0
    )
    conductor = conducted(world, stop)
    done = play(conductor, world, lambda: conductor.phase is Phase.SETTLING)
    assert [type(action) for action in done] == [Arm, Heal]
    world.struck[0] = "learner-1"
    assert [type(action) for action in conductor.handle(world.sample())] == [Heal]


def test_postponed_injection_needs_no_second_event() -> None:
    world = World()
    after = Fault(fault=FaultKind.KILL, who="the leader", on="leader-change")
    conductor = conducted(world, after)
    play(conductor, world, lambda: conductor.phase is Phase.STRIKING)
    world.term, world.accepted, world.in_sync = 2, dict.fromkeys(world.accepted, 0), False
    play(conductor, world, lambda: "no standby" in conductor.records[0].held)
    world.in_sync = True
    play(conductor, world, lambda: conductor.records[0].began_s is not None)


def test_missing_target_postpones_the_whole_group() -> None:
    """A datacenter without its learner would be another fault than was planned."""
    world = World()
    cut = Fault(
        fault=FaultKind.PARTITION, between=("the follower, learner-1", "rest"),
        at_s=(2.0,), duration_s=5.0,
    )  # fmt: skip
    conductor = conducted(world, cut)
    play(conductor, world, lambda: conductor.phase is Phase.STRIKING)
    world.dead["learner-1"] = 1e9
    assert play(conductor, world, over(conductor)) == []
    assert "the follower, learner-1 from rest" in conductor.records[0].held
