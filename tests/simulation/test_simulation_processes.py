"""Simulated processes behave like real ones under SIGKILL and SIGSTOP, at every fault point."""

import asyncio

import pytest

from tests.simulation.harness.faults import POINTS, SEEDING_POINTS
from tests.simulation.harness.loop import Process, Scheduler
from tests.simulation.harness.lost_hub import PROMOTION_POINTS
from tests.simulation.simulation_scenarios import directed_fleet


class Ticker(Process):
    def __init__(self):
        super().__init__(Scheduler(), "ticker")
        self.events = []

    async def main(self):
        try:
            while True:
                await asyncio.sleep(1.0)
                self.events.append(round(self.scheduler.now, 3))
        finally:
            self.events.append("finally")


@pytest.fixture
def ticker():
    ticker = Ticker()
    ticker.start()
    ticker.scheduler.run(1.5)
    yield ticker
    ticker.scheduler.close()


def test_a_killed_process_runs_no_finally_block_and_can_start_again(ticker):
    ticker.kill()
    ticker.scheduler.run(5.0)
    ticker.start()
    ticker.scheduler.run(6.5)
    assert ticker.events == [1.0, 6.0]


def test_a_frozen_process_fires_its_overdue_timers_when_the_longest_freeze_ends(ticker):
    ticker.freeze(3.0)
    ticker.freeze(1.0)
    ticker.scheduler.run(6.0)
    assert ticker.events == [1.0, 4.5, 5.5]


def test_an_error_in_a_process_fails_the_simulation(ticker):
    async def fail():
        raise KeyError("unexpected")

    ticker.spawn(fail())
    with pytest.raises(KeyError, match="unexpected"):
        ticker.scheduler.run(2.0)


def test_every_fault_point_is_reached():
    """Points are named after classes and methods, so a rename could silently disable one."""
    reached = set()
    with directed_fleet(0) as fleet:
        for synchronizer in fleet.synchronizers:
            synchronizer.on_point = reached.add
        leader, standby = fleet.until_healthy()
        fleet.partition([leader, fleet.lease_store], [standby])
        fleet.promote(standby)
        fleet.network.heal()
        fleet.until_healthy()
    assert {*POINTS, *SEEDING_POINTS, *PROMOTION_POINTS} - reached == set()
