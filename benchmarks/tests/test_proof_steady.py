"""The verdict of `make proof-steady`, and the evaluations of its script."""

from dataclasses import replace

import pytest

from benchmarks.proofs.steady import Outcome, judge
from benchmarks.soak.slow_train import EVALUATIONS_S, evaluation_s

ONE_CHANGE = Outcome(changes_s=[5], num_rounds=200, longest_pause_s=48, sync_s=1, num_restarts=0)


@pytest.mark.parametrize(
    ("changes", "busy_share", "passes"),
    [
        ({}, 1.0, True),
        ({"changes_s": [5, 9]}, 1.0, False),
        ({"changes_s": [], "num_rounds": 3}, 1.0, False),
        ({"longest_pause_s": 4}, 1.0, False),
        ({}, 0.5, False),
    ],
    ids=["as the release", "a further change", "stuck", "no long pause", "idle cores"],
)
def test_only_a_working_fleet_under_a_hard_test_passes(changes, busy_share, passes):
    assert all(judge(replace(ONE_CHANGE, **changes), ONE_CHANGE, busy_share).values()) == passes


def test_the_learners_evaluate_together_for_each_length_and_one_also_alone():
    pairs = {(evaluation_s(x, "learner-0"), evaluation_s(x, "learner-1")) for x in range(100)}
    assert pairs == {(0, 0), *((x, x) for x in EVALUATIONS_S), *((0, x) for x in EVALUATIONS_S)}
