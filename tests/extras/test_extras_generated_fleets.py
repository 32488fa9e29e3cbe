"""Generated pre-training scripts with a trainer put the right samples into the model.

`make proof-pretraining` runs many more seeds.
"""

import pytest

from tests.support.learner.generated.pretraining.recipes import drawn
from tests.support.learner.generated.pretraining.verdicts import judge
from tests.support.learner.generated.verdicts import RIGHT, tracing

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def trace_of():
    with tracing("pretraining", has_extras=True) as trace_of:
        yield trace_of


@pytest.mark.parametrize("seed", [x for x in range(24) if drawn(x).needs_extras])
def test_the_model_holds_the_planned_samples_after_a_fleets_events(trace_of, seed):
    verdict = judge(drawn(seed), trace_of(seed))
    assert verdict.kind == RIGHT, f"{drawn(seed)}: {verdict}"
