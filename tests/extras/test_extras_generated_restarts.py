"""Generated scripts with a trainer survive a restart near a meeting.

`make proof-scripts` runs many more seeds.
"""

import pytest

from tests.support.learner.generated.chains import recipes as chains
from tests.support.learner.generated.chains.verdicts import judge as judge_chain
from tests.support.learner.generated.ordinary import recipes as ordinary
from tests.support.learner.generated.ordinary.verdicts import judge as judge_fleet
from tests.support.learner.generated.verdicts import RIGHT, tracing

pytestmark = pytest.mark.release


def test_a_trainer_that_is_killed_at_its_limit_repeats_its_last_steps_without_a_warning():
    recipe = ordinary.drawn(2095)
    assert (recipe.loop, recipe.events[0].kind) == ("step limit", "all are killed")
    with tracing("ordinary", has_extras=True) as trace_of:
        verdict = judge_fleet(recipe, trace_of(2095))
    assert verdict.kind == RIGHT, f"{recipe}: {verdict}"


def test_an_interruption_after_a_meeting_repeats_at_most_a_sync():
    recipe = chains.drawn(180)
    with tracing("chains", has_extras=True) as trace_of:
        verdict = judge_chain(recipe, trace_of(180))
    assert verdict.kind == RIGHT, f"{recipe}: {verdict}"
