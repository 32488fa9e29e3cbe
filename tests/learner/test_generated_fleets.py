"""Generated pre-training scripts put the right samples into the model, and the judge sees if not.

`make proof-pretraining` runs many more seeds.
"""

from dataclasses import replace

import pytest

from tests.support.learner.generated.pretraining.recipes import (
    LAST_RATE,
    SOURCE_STRIDE,
    Event,
    Recipe,
    drawn,
)
from tests.support.learner.generated.pretraining.verdicts import judge
from tests.support.learner.generated.verdicts import RIGHT, tracing

RECIPE = Recipe(batch_size=10, epochs=(1.6,) * 4, events=(Event("restore and skip", 0.3),))
NUM_STEPS = RECIPE.total_tokens // RECIPE.batch_size
IN_ORDER = list(range(NUM_STEPS))
SEEDS = [*[x for x in range(40) if not drawn(x).needs_extras][:16], 119]
"""In the last one, a stage ends soon after a live restore."""


@pytest.fixture(scope="module")
def trace_of():
    with tracing("pretraining") as trace_of:
        yield trace_of


@pytest.mark.integration
@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
def test_the_model_holds_the_planned_samples_after_a_fleets_events(trace_of, seed):
    verdict = judge(drawn(seed), trace_of(seed))
    assert verdict.kind == RIGHT, f"{drawn(seed)}: {verdict}"


def make_step(batch, number, counts=(6, 3, 1), **changes):
    """Returns the step that trains one batch of the unshuffled mixture."""
    samples = [
        index * SOURCE_STRIDE + row % length
        for index, (count, length) in enumerate(zip(counts, RECIPE.lengths.values(), strict=True))
        for row in range(batch * count, (batch + 1) * count)
    ]
    progress = number / NUM_STEPS
    place = {"progress": progress, "true_progress": progress}
    rate = 1 - (1 - LAST_RATE) * progress
    return {"site": "a", "samples": samples, "rate": rate, **place} | changes


def make_trace(batches=IN_ORDER, skipped=(), unmerged=(), **changes):
    steps = [make_step(batch, number, **changes) for number, batch in enumerate(batches)]
    for mark in skipped:
        steps[mark] |= {"is_discarded": True, "is_skipped": True, "may_be_skipped": True}
    model = [[float(mark not in unmerged) for mark in range(len(steps))]]
    return {"steps": steps, "models": [model], "warnings": [], "error": ""}


@pytest.mark.parametrize(
    ("changes", "difference"),
    [
        ({}, ""),
        ({"batches": IN_ORDER[:10] + IN_ORDER[6:]}, ""),
        ({"batches": IN_ORDER[:10] + IN_ORDER[5:-5]}, "30 repeated samples of web"),
        ({"unmerged": [40]}, "6 samples of web miss one"),
        ({"unmerged": [40], "skipped": [40]}, ""),
        ({"skipped": [40]}, "holds 1 discarded steps"),
        ({"batches": [0, *IN_ORDER], "unmerged": [0], "skipped": [0]}, "6 skipped samples return"),
        ({"batches": IN_ORDER[:-5]}, "670 samples of a budget of 720"),
        ({"counts": (5, 4, 1)}, "code has a share of 40.0%"),
        ({"rate": 1.0}, "the rate of step 5"),
    ],
)
def test_the_judge_allows_one_sync_for_each_fault_and_no_gap(changes, difference):
    verdict = judge(RECIPE, make_trace(**changes))
    assert (verdict.kind == RIGHT) == (not difference), str(verdict)
    assert difference in str(verdict)


@pytest.mark.parametrize(("lost", "is_right"), [(40, True), (32, False)])
def test_only_samples_that_were_voided_after_a_live_restore_may_still_wait(lost, is_right):
    recipe = replace(RECIPE, events=(Event("live restore", 0.5),))
    trace = make_trace(IN_ORDER[:37] + IN_ORDER[36:], unmerged=[36, lost])
    trace["steps"][36]["is_discarded"] = True
    verdict = judge(recipe, trace)
    assert (verdict.kind == RIGHT) == is_right, str(verdict)
    assert ("6 samples of web miss one" in str(verdict)) != is_right
