"""Scripts for one machine train a fleet's model correctly, and the judge sees if they do not.

`make proof-scripts` runs many more seeds.
"""

import random
from dataclasses import replace

import pytest

from tests.support.learner.generated.ordinary.recipes import SCHEDULE_STEPS, Recipe, drawn
from tests.support.learner.generated.ordinary.verdicts import judge
from tests.support.learner.generated.pretraining.recipes import LAST_RATE
from tests.support.learner.generated.verdicts import RIGHT, tracing

RECIPE = Recipe(batch_size=8, schedule="own")
KILL = {"kind": "SIGKILL", "sites": ["b"], "mark": 40}
SAMPLES = random.Random(0).sample(RECIPE.list_rows("a"), len(RECIPE.list_rows("a")))
BATCHES = [SAMPLES[first : first + 8] for first in range(0, len(SAMPLES), 8)]
REFUSAL = "site b: UsageError: DATA_MISMATCH: the stream has another order here; seed it alike"


@pytest.fixture(scope="module")
def trace_of():
    with tracing("ordinary") as trace_of:
        yield trace_of


@pytest.mark.integration
@pytest.mark.parametrize(
    ("seed", "trait"),
    [
        pytest.param(7, "sites: with an island", marks=pytest.mark.release),
        (103, "loader: generator function"),
    ],
)
def test_a_fleet_merges_its_samples_once_through_faults(trace_of, seed, trait):
    recipe = drawn(seed)
    assert trait in recipe.traits
    verdict = judge(recipe, trace_of(seed))
    assert verdict.kind == RIGHT, f"{recipe}: {verdict}"


@pytest.mark.release
@pytest.mark.parametrize("seed", [2159, 2165])
def test_a_site_that_joins_just_before_an_end_catches_up(trace_of, seed):
    recipe = drawn(seed)
    assert [event.kind for event in recipe.events] == ["site joins"]
    verdict = judge(recipe, trace_of(seed))
    assert verdict.kind == RIGHT, f"{recipe}: {verdict}"


def make_trace(
    batches=BATCHES, *, faults=(), absent=(), half=(), restarts_at=None, pace=1, **changes
):
    """Returns the trace of two sites that train these batches in turn.

    The model lacks the marks in ``absent``, and one of its fragments those in ``half``.
    """
    steps = []
    for mark, batch in enumerate(batches):
        position = int(pace * (mark - (restarts_at if restarts_at and mark >= restarts_at else 0)))
        rate = 1 - (1 - LAST_RATE) * position / SCHEDULE_STEPS
        steps.append({"site": "ab"[mark % 2], "batches": [batch], "rate": rate, "round": mark // 4})
    marks = range(len(steps))
    model = [[float(mark not in lacks) for mark in marks] for lacks in (absent, [*absent, *half])]
    endings = [{"site": name, "model": model, "unstepped": []} for name in "ab"]
    found = {"steps": steps, "faults": faults, "endings": endings, "published": model}
    return found | {"warnings": [], "error": ""} | changes


@pytest.mark.parametrize(
    ("changes", "difference"),
    [
        ({}, ""),
        ({"batches": BATCHES[1:]}, "8 samples (0.7%) of data set 0 in 1 passes are never merged"),
        ({"faults": [KILL], "absent": [39]}, ""),
        ({"faults": [KILL], "absent": [37, 39]}, "16 samples (1.4%)"),
        ({"batches": BATCHES + BATCHES[:1]}, "8 samples are repeated, and 0 may be"),
        ({"batches": BATCHES + BATCHES[:4], "faults": [KILL]}, ""),
        ({"batches": BATCHES + BATCHES[:5], "faults": [KILL]}, "40 samples are repeated"),
        ({"batches": [*BATCHES, [-1]]}, "1 samples are trained that no loader yields"),
        ({"batches": [sorted(SAMPLES)[n : n + 8] for n in range(0, 1157, 8)]}, "not shuffled"),
        ({"half": [143, 144]}, "2 steps are missing from a fragment"),
        ({"faults": [KILL], "restarts_at": 40}, "the rate returns from step 38"),
        ({"pace": 0.5}, "is at 10.0, not from 12"),
        ({"published": [[1.0] * 145, [2.0] * 145]}, "site a ends with other weights"),
        ({"endings": make_trace()["endings"][:1]}, "site b has no final model"),
        ({"warnings": [{"reason": "DATA_REPLAYED"}]}, "a false alarm"),
    ],
)
def test_the_judge_allows_a_percent_of_gaps_and_a_sync_of_repeats_only_for_faults(
    changes, difference
):
    verdict = judge(RECIPE, make_trace(**changes))
    assert verdict.is_right == (not difference), str(verdict)
    assert difference in str(verdict)


@pytest.mark.parametrize(
    ("seeding", "num_steps", "error", "is_right"),
    [
        ("by site", 4, REFUSAL, True),
        ("alike", 4, REFUSAL, False),
        ("by site", 40, REFUSAL, False),
        ("by site", 4, REFUSAL.partition(";")[0], False),
        ("by site", 4, "the fleet hangs", False),
    ],
)
def test_a_stop_is_right_only_early_with_a_remedy_and_without_a_right_choice(
    seeding, num_steps, error, is_right
):
    recipe = replace(RECIPE, loader="shuffled stream", seeding=seeding)
    assert judge(recipe, make_trace(BATCHES[:num_steps], error=error)).is_right == is_right


def test_most_scripts_pass_no_option_and_most_runs_have_no_length():
    recipes = [drawn(seed) for seed in range(200)]
    assert sum(not recipe.has_options for recipe in recipes) > 140
    assert sum(recipe.length == "script" for recipe in recipes) > 120
