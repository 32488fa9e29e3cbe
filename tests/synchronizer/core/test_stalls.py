"""A stall is a pause that is long for that learner."""

import pytest

from synchronizer_server.core.health.stalls import StallDetector


def stalls_at(detector, step_s, *, since=0):
    """Returns the times at which heartbeats, one per second, begin a stall."""
    return [t for t in range(since, 2000) if detector.on_heartbeat("a", step_s, t)]


@pytest.mark.parametrize(
    ("after_s", "step_s", "expected"),
    [(60.0, 0.1, [60]), (60.0, 30.0, [300]), (60.0, None, [900]), (0.0, 0.1, [])],
)
def test_limit_follows_the_step_time(after_s, step_s, expected):
    detector = StallDetector(after_s)
    detector.on_step("a", 0.0)
    assert stalls_at(detector, step_s) == expected


def test_pause_that_ended_raises_the_limit():
    detector = StallDetector(60.0)
    detector.on_step("a", 0.0)
    assert detector.on_heartbeat("a", 0.1, 99.0)
    assert detector.stalled_s("a", 99.5) == 99.5
    detector.on_step("a", 100.0)
    assert detector.stalled_s("a", 101.0) == 0.0
    assert stalls_at(detector, 0.1, since=100) == [300]


def test_evaluation_is_no_stall_until_it_hangs():
    detector = StallDetector(60.0)
    detector.on_step("a", 0.0)
    assert not detector.on_heartbeat("a", 0.1, 3600.0, idle_s=0.25)
    assert detector.on_heartbeat("a", 0.1, 3660.0, idle_s=60.0)


def test_slow_start_does_not_raise_the_limit():
    detector = StallDetector(60.0)
    detector.on_heartbeat("a", None, 0.0)
    detector.on_step("a", 500.0)
    assert stalls_at(detector, 0.1, since=500) == [560]


def test_time_without_a_connection_is_no_pause():
    detector = StallDetector(60.0)
    detector.on_step("a", 0.0)
    detector.forget("a")
    assert stalls_at(detector, 0.1, since=500) == [560]


@pytest.mark.parametrize(
    ("after_s", "step_s", "paused_until", "expected"),
    [
        (60.0, 1.0, 0, [240]),
        (60.0, 0.1, 0, [120]),
        (60.0, None, 0, [1800]),
        (60.0, 1.0, 500, [740]),
        (0.0, 1.0, 0, []),
    ],
)
def test_forward_passes_without_a_step_are_reported_once_after_ten_syncs(
    after_s, step_s, paused_until, expected
):
    detector = StallDetector(after_s)
    detector.on_step("a", 0.0)
    detector.excuse("a", paused_until)
    pauses = (detector.judge_busy_pause("a", step_s, t, 24) for t in range(2000))
    assert list(filter(None, pauses)) == expected
    assert detector.stalled_s("a", 2000.0) == 0.0


def test_regular_evaluation_is_reported_only_the_first_time():
    detector = StallDetector(60.0)
    for began, expected in ((0.0, 900.0), (901.0, None)):
        detector.on_step("a", began)
        assert detector.judge_busy_pause("a", 1.0, began + 900, 24) == expected
