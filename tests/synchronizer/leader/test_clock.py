"""The leader's clock, which leaves out the leader's own pauses."""

import pytest

from synchronizer_server.leader.dependencies import AwakeClock
from tests.simulation.harness.loop import Process, Scheduler


def test_a_pause_counts_for_half_a_second_at_most_even_before_the_clock_has_ticked():
    scheduler = Scheduler()
    process = Process(scheduler, "leader")
    process.start()
    clock = AwakeClock(process.loop.time)
    process.spawn(clock.run(lambda seconds: None))
    scheduler.run(10.0)
    assert clock() == pytest.approx(10.0)
    process.freeze(7.0)
    scheduler.run(16.9)
    assert 10.0 < clock() <= 10.5
    scheduler.run(20.0)
    assert 13.0 < clock() <= 13.5
    process.kill()


def test_a_long_pause_is_reported_once_and_a_short_one_is_not():
    scheduler = Scheduler()
    process = Process(scheduler, "leader")
    process.start()
    pauses = []
    process.spawn(AwakeClock(process.loop.time).run(pauses.append))
    scheduler.run(10.0)
    process.freeze(1.0)
    scheduler.run(20.0)
    process.freeze(7.0)
    scheduler.run(40.0)
    assert pauses == [pytest.approx(7.0, abs=0.25)]
    process.kill()
