"""The work of a slower site reaches every fragment, with the real cores in virtual time."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.decisions import CONTRIBUTION_COLUMNS
from diloco_fleet.planning.exact import Hub, SimulatedLearner
from diloco_fleet.planning.kernel import Kernel
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.ranks import Hosts, size_rank
from diloco_fleet.planning.simulate import make_timelines
from synchronizer_server.core.rules import Rules

EQUAL = FleetModel(mtbi=math.inf, duration=400.0, params=1e9, step_jitter=0.03)
UNEQUAL = replace(EQUAL, stragglers=1, slowdown=3.0)
RUN = RunSettings(num_learners=2)


def play(model, run, **rules):
    hub = Hub(Kernel(), model, run, None)
    hub.core.state.rules = Rules(**rules)
    for index, timeline in enumerate(make_timelines(model, run.num_learners)):
        hub.learners[f"learner-{index}"] = SimulatedLearner(hub, index, timeline)
    hub.kernel.run(model.duration)
    return hub


def merged_shares(learner, num_fragments):
    """By fragment, the merged share of a learner's steps in the middle of the run."""
    merges = np.zeros((num_fragments, learner.num_steps))
    rows = np.reshape(learner.contributions, (-1, len(CONTRIBUTION_COLUMNS)))
    for global_step, _, local_step, num_steps, *_ in rows:
        merges[global_step % num_fragments, local_step - num_steps : local_step] += 1
    assert merges.max() == 1, "a step is merged twice"
    return merges[:, learner.num_steps // 10 : learner.num_steps * 8 // 10].mean(axis=1)


@pytest.mark.parametrize(
    "changes",
    [{}, {"quorum": 2}, {"num_learners": 4, "quorum": 3}, {"overlap": 1}, {"num_fragments": 12}],
    ids=str,
)
def test_a_site_with_a_third_of_the_speed_loses_only_the_step_of_each_update(changes):
    run = replace(RUN, **changes)
    hub = play(UNEQUAL, run)
    slow, fast, *_ = hub.learners.values()
    shares = merged_shares(slow, run.num_fragments)
    assert shares.mean() >= 0.85
    assert shares.min() >= 0.7
    assert (
        merged_shares(fast, run.num_fragments).mean() >= 1 - run.overlap / run.sync_interval - 0.01
    )
    num_syncs = hub.core.state.committed / run.num_fragments
    assert fast.num_steps / num_syncs == pytest.approx(run.sync_interval, rel=0.05)


@pytest.mark.parametrize("quorum", [1, 4])
def test_spans_change_nothing_in_an_equal_fleet(quorum):
    run = RunSettings(num_learners=4, quorum=quorum)
    hub, earlier = (play(EQUAL, run, steps_span_rounds=x) for x in (True, False))
    assert hub.rounds == earlier.rounds
    assert {x.span.planned for x in hub.core.state.roster} == {1}


@pytest.mark.parametrize(("slowdown", "further_rounds"), [(1.05, 0), (3.0, 3), (1000.0, 11)])
def test_the_plan_counts_a_copy_and_an_update_for_each_further_round(slowdown, further_rounds):
    models = EQUAL, replace(UNEQUAL, slowdown=slowdown)
    equal, unequal = (size_rank(x, RUN, Hosts(ranks=1)).memory_bytes for x in models)
    fragment_bytes = 4 * EQUAL.params / RUN.num_fragments
    assert unequal - equal == pytest.approx(2 * further_rounds * fragment_bytes)
