"""Generated scripts survive their interruptions, and the judge notices those that do not.

`make proof-scripts` runs many more seeds, also on earlier releases.
"""

from __future__ import annotations

import pytest

from tests.support.learner.generated.recipes import NUM_STEPS, Recipe, drawn
from tests.support.learner.generated.verdicts import RIGHT, SILENT, WARNED, judge, tracing

IN_ORDER = list(range(NUM_STEPS))


@pytest.fixture(scope="module")
def trace_of():
    with tracing(has_extras=False) as trace_of:
        yield trace_of


@pytest.mark.integration
@pytest.mark.parametrize(
    ("seed", "automatic"),
    [(7, "declared"), (11, "declared"), (6, "declared"), (8, "all"), (10, "all")],
)
def test_an_interrupted_script_trains_and_saves_as_an_undisturbed_one(trace_of, seed, automatic):
    verdict = judge(drawn(seed), trace_of(seed, automatic), trace_of(seed, None))
    assert verdict.kind == RIGHT, f"{drawn(seed)}: {verdict}"


def made_up(samples=IN_ORDER, rates=IN_ORDER, final=NUM_STEPS, warnings=()):
    events = [{"samples": [x], "rate": rate} for x, rate in zip(samples, rates, strict=False)]
    events += [{"signal": "SIGTERM", "step": 10}, {"saved": "final", "step": final}]
    return {"events": events, "warnings": [{"reason": x, "global_step": n} for x, n in warnings]}


@pytest.mark.parametrize(
    ("loader", "trace", "kind"),
    [
        ("sequential", made_up(IN_ORDER[:10] + IN_ORDER[6:]), RIGHT),
        ("sequential", made_up(IN_ORDER[:10] + IN_ORDER[5:]), SILENT),
        ("sequential", made_up(IN_ORDER[:10] + IN_ORDER[15:] + IN_ORDER[10:15]), SILENT),
        ("shuffled", made_up(IN_ORDER[::-1]), RIGHT),
        ("shuffled", made_up(IN_ORDER[:10] + IN_ORDER), SILENT),
        ("sequential", made_up(IN_ORDER[:30]), SILENT),
        ("sequential", made_up(rates=IN_ORDER[:10] + IN_ORDER), SILENT),
        ("sequential", made_up(final=10), SILENT),
        ("sequential", made_up(IN_ORDER[:30], warnings=[("TRAINER_LENGTH", 5)]), WARNED),
        ("sequential", made_up(IN_ORDER[:30], warnings=[("TRAINER_LENGTH", 2)]), SILENT),
        ("sequential", made_up(final=10, warnings=[("FRESH_STATE", 5)]), SILENT),
    ],
)
def test_the_judge_allows_one_sync_and_counts_only_warnings_that_tell(loader, trace, kind):
    assert judge(Recipe(loader=loader), trace, made_up()).kind == kind
