"""When learners are killed. That depends on the situation and the seed, and on no system."""

import itertools
import random
from collections.abc import Iterator
from typing import Final, NamedTuple

from benchmarks.training.plan import CRASHING, HUB_LOST, PREEMPTED, Row

START_UP: Final = 20
"""From the start of a process until it may join. This is modelled, and all later waits are real."""
PREEMPTION_PERIOD = 300
ABSENCE = 60
HUB_LOST_AT: Final = 200
CRASH_PERIOD: Final = 30
"""The mean time between two crashes in the fleet."""


class Outage(NamedTuple):
    """A learner is killed, and later started again."""

    learner: int
    killed_at: float
    started_at: float

    @property
    def ready_at(self) -> float:
        """The end of its start-up."""
        return self.started_at + START_UP


def outages(row: Row) -> list[Outage]:
    """Returns those that begin within a row's budget, in order."""
    early = itertools.takewhile(lambda x: x.killed_at < row.budget, _endless(row))
    return [x for x in early if x.learner in row.learners]


def _endless(row: Row) -> Iterator[Outage]:
    if row.situation == PREEMPTED:
        for time in itertools.count(110, PREEMPTION_PERIOD):
            yield Outage(1, time, time + ABSENCE)
    elif row.situation == HUB_LOST:
        yield Outage(0, HUB_LOST_AT, HUB_LOST_AT + ABSENCE)
    elif row.situation == CRASHING:
        chance = random.Random(row.seed)
        now = 0.0
        ready_at = [0.0] * row.num_learners
        while True:
            now += chance.expovariate(1 / CRASH_PERIOD)
            learner = chance.choice([i for i, x in enumerate(ready_at) if x <= now])
            yield (outage := Outage(learner, now, now))
            ready_at[learner] = outage.ready_at


def availability(row: Row) -> float:
    """Returns the share of the learners' time that the outages leave, which bounds the goodput."""
    lost = sum(min(x.ready_at, row.budget) - x.killed_at for x in outages(row))
    return 1 - lost / (row.num_learners * row.budget)


def steadiest(row: Row) -> int:
    """Returns the learner that has run longest at the end, and so surely holds the model."""
    last = {x.learner: x.killed_at for x in outages(row)}
    return min(row.learners, key=lambda x: last.get(x, 0))
