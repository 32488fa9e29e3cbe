"""The benchmark of the leader's CPU time per round."""

from benchmarks.harness.released import LATEST
from benchmarks.speed.rounds import Usage, compare


def test_each_window_counts_only_its_own_time_and_rounds():
    today = [Usage(9.0, 70, 500), Usage(9.5, 90, 660), Usage(10.0, 100, 730)]
    released = [Usage(3.0, 60, 400), Usage(4.0, 80, 560), Usage(5.0, 100, 720)]
    assert compare(today, released) == {
        "today, ms": [25, 50],
        "today, pushes": [8, 7],
        f"{LATEST}, ms": [50, 50],
        f"{LATEST}, pushes": [8, 8],
        "ratio": [0.5, 1],
    }
