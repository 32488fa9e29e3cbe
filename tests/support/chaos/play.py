"""Runs scenarios on a fake fleet."""

from collections.abc import Callable

from diloco_fleet.chaos.conductor import Action, Begin, Conductor, Phase
from diloco_fleet.chaos.scenario import Fault, FaultKind, Hypothesis, Scenario
from diloco_fleet.chaos.schedule import draw_schedule
from tests.support.chaos.fake_fleet import NAMES, FakeFleet


def scenario(*faults: Fault, **more: object) -> Scenario:
    values = {"duration_s": 30.0, "settle_s": 20.0, "ready_s": 20.0, **more}
    return Scenario(
        name="test", about="", steady=Hypothesis(rounds_lost=0), faults=faults, **values
    )


def conducted(fleet: FakeFleet, *faults: Fault, **more: object) -> Conductor:
    chosen = scenario(*faults, **more)
    names = NAMES | fleet.shards | fleet.relays
    return Conductor(scenario=chosen, schedule=draw_schedule(chosen, 0), names=names)


def play(
    conductor: Conductor,
    fleet: FakeFleet,
    until: Callable[[], bool],
    act: Callable[[Action], None] = lambda _: None,
) -> list[Action]:
    """Advances time until a condition holds, and returns the actions."""
    done: list[Action] = []
    for _ in range(400):
        for action in conductor.handle(fleet.sample()):
            done.append(action)
            act(action)
        if until():
            return done
        fleet.sleep(0.5)
    raise AssertionError(f"it did not come to that: {conductor}")


def over(conductor: Conductor) -> Callable[[], bool]:
    return lambda: conductor.phase is Phase.OVER


def kill(who: str = "learner-1", at_s: float = 2.0) -> Fault:
    return Fault(fault=FaultKind.KILL, who=who, at_s=(at_s,))


def freeze(who: str = "learner-1", at_s: float = 2.0, duration_s: float = 4.0) -> Fault:
    return Fault(fault=FaultKind.FREEZE, who=who, at_s=(at_s,), duration_s=duration_s)


def dies(fleet: FakeFleet, for_s: float) -> Callable[[Action], None]:
    def act(action: Action) -> None:
        if isinstance(action, Begin):
            fleet.dead[action.groups[0][0]] = fleet.now_s + for_s

    return act
