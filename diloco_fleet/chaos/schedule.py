"""Draws a schedule from a scenario and a seed, identically for every run and injector. Pure."""

import random
from dataclasses import dataclass

from diloco_fleet.chaos.scenario import Scenario


@dataclass(frozen=True, slots=True, kw_only=True)
class Injection:
    """One planned injection of a fault.

    Attributes:
        number: position in the schedule, from 0.
        fault_index: index of the fault in the scenario.
        at_s: time of the injection, in seconds since the fleet became steady. With a trigger, the
            time at which it starts waiting for that.
        pick: a number in [0, 1) that selects among the possible targets.
    """

    number: int
    fault_index: int
    at_s: float
    pick: float


def draw_schedule(scenario: Scenario, seed: int) -> tuple[Injection, ...]:
    """Draws a schedule, sorted by time.

    Each fault has its own random generator, so changing one fault does not move the others. Times
    drawn from ``mtbf_s`` form a Poisson process.
    """
    drawn: list[tuple[float, int, float]] = []
    for index, fault in enumerate(scenario.faults):
        chance = random.Random(f"{seed}/{index}")
        moments = list(fault.at_s)
        if fault.mtbf_s is not None:
            moment = fault.first_s + chance.expovariate(1.0 / fault.mtbf_s)
            while moment < scenario.duration_s:
                moments.append(moment)
                moment += chance.expovariate(1.0 / fault.mtbf_s)
        elif fault.on:
            moments = [fault.first_s]
        drawn += [(moment, index, chance.random()) for moment in moments]
    return tuple(
        Injection(number=number, fault_index=index, at_s=at_s, pick=pick)
        for number, (at_s, index, pick) in enumerate(sorted(drawn))
    )
