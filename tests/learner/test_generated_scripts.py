"""Generated scripts survive their interruptions, and the judge notices those that do not.

`make proof-scripts` runs many more seeds.
"""

import pytest

from tests.support.learner.generated.chains.recipes import NUM_STEPS, Recipe, drawn
from tests.support.learner.generated.chains.verdicts import judge, judge_run
from tests.support.learner.generated.verdicts import RIGHT, WRONG, tracing
from tests.support.tiers import for_release

IN_ORDER = list(range(NUM_STEPS))


@pytest.fixture(scope="module")
def trace_of():
    with tracing("chains") as trace_of:
        yield trace_of


@pytest.mark.integration
@pytest.mark.parametrize("seed", [6, *for_release(7, 8, 10, 11)])
def test_an_interrupted_script_trains_and_saves_as_an_undisturbed_one(trace_of, seed):
    verdict = judge(drawn(seed), trace_of(seed))
    assert verdict.kind == RIGHT, f"{drawn(seed)}: {verdict}"


def made_up(samples=IN_ORDER, rates=IN_ORDER, final=NUM_STEPS, warnings=()):
    events = [{"samples": [x], "rate": rate} for x, rate in zip(samples, rates, strict=False)]
    events += [{"signal": "SIGTERM", "step": 10}, {"saved": "final", "step": final}]
    return {"events": events, "warnings": [{"reason": x, "global_step": n} for x, n in warnings]}


@pytest.mark.parametrize(
    ("loader", "trace", "kind"),
    [
        ("sequential", made_up(IN_ORDER[:10] + IN_ORDER[6:]), RIGHT),
        ("sequential", made_up(IN_ORDER[:10] + IN_ORDER[5:]), WRONG),
        ("sequential", made_up(IN_ORDER[:10] + IN_ORDER[15:] + IN_ORDER[10:15]), WRONG),
        ("shuffled", made_up(IN_ORDER[::-1]), RIGHT),
        ("shuffled", made_up(IN_ORDER[:10] + IN_ORDER), WRONG),
        ("sequential", made_up(IN_ORDER[:30]), WRONG),
        ("sequential", made_up(rates=IN_ORDER[:10] + IN_ORDER), WRONG),
        ("sequential", made_up(final=10), WRONG),
        ("sequential", made_up(IN_ORDER[:30], warnings=[("TRAINER_LENGTH", 5)]), WRONG),
        ("sequential", made_up(final=10, warnings=[("FRESH_STATE", 5)]), WRONG),
    ],
)
def test_the_judge_allows_one_sync_and_no_warning_excuses_more(loader, trace, kind):
    for is_leased in (False, True):
        verdict = judge_run(Recipe(loader=loader), trace, made_up()["events"], is_leased=is_leased)
        assert verdict.kind == kind
