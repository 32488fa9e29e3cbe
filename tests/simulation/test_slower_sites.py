"""The work of a slower site reaches every fragment, with the real cores in virtual time."""

import math
from dataclasses import replace

import numpy as np
import pytest

from decoupled_diloco.recipes import RECIPES
from diloco_fleet.planning.exact import Hub, SimulatedLearner
from diloco_fleet.planning.kernel import Kernel
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.ranks import Hosts, size_rank
from diloco_fleet.planning.simulate import make_timelines
from diloco_fleet.planning.skipping import CONTRIBUTION_COLUMNS
from diloco_fleet.planning.timeline import on_grid
from synchronizer_server.core.health.shares import Cause, ShareJudge
from synchronizer_server.core.spans import SpanPlanner
from tests.support.run_settings import paper_settings

EQUAL = FleetModel(mtbi=math.inf, duration=400.0, params=1e9, step_jitter=0.03)
UNEQUAL = replace(EQUAL, stragglers=1, slowdown=3.0)
RUN = paper_settings(num_learners=2)
FAST = replace(RUN, recipe="fast", **RECIPES["fast"])


def play(model, run, steps=()):
    """``steps`` replaces the first learners' step times. Each list is in steps, and repeats."""
    hub = Hub(Kernel(), model, run, None)
    for index, timeline in enumerate(make_timelines(model, run.num_learners)):
        if index < len(steps):
            ends = np.resize(steps[index], len(timeline.ends)).cumsum() * model.step
            timeline = replace(timeline, ends=on_grid(ends + timeline.ends[0]))  # noqa: PLW2901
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


@pytest.mark.parametrize("run", [RUN, FAST], ids=["classic", "fast"])
def test_a_site_whose_loader_stalls_loses_as_little_as_an_evenly_slow_one(run):
    stalling, even = (play(EQUAL, run, [x]).learners["learner-0"] for x in ([1, 1, 1, 5], [2]))
    share = merged_shares(stalling, run.num_fragments).mean()
    assert share >= 0.97 * merged_shares(even, run.num_fragments).mean()
    assert share >= 0.8


@pytest.mark.parametrize("run", [RUN, FAST], ids=["classic", "fast"])
def test_sites_with_batches_of_mixed_length_keep_their_work_and_their_sync_interval(run):
    hub = play(EQUAL, run, np.random.default_rng(0).choice([0.5, 0.5, 2.0], (2, 400)))
    num_syncs = hub.core.state.committed / run.num_fragments
    for learner in hub.learners.values():
        assert merged_shares(learner, run.num_fragments).mean() >= 1 - 1.5 / run.sync_interval
        assert learner.num_steps / num_syncs == pytest.approx(run.sync_interval, rel=0.1)


def test_pauses_that_outlast_any_span_are_named_as_the_cause_of_lost_work(monkeypatch):
    warnings, judges, publish = {}, {}, Hub._publish

    def judge(hub, effect):
        own = judges.setdefault(hub.term, ShareJudge(hub.core.state))
        warnings.update(own.on_published(effect.summary))
        publish(hub, effect)

    monkeypatch.setattr(Hub, "_publish", judge)
    play(replace(EQUAL, duration=800.0), RUN, [[1] * 9 + [31]])
    assert list(warnings) == ["learner-0"]
    assert Cause.UNEVEN_STEPS in warnings["learner-0"]


@pytest.mark.parametrize("quorum", [1, 4])
def test_spans_change_nothing_in_an_equal_fleet(quorum, monkeypatch):
    run = paper_settings(num_learners=4, quorum=quorum)
    hub = play(EQUAL, run)
    monkeypatch.setattr(SpanPlanner, "on_reported", lambda *_, **__: None)
    assert hub.rounds == play(EQUAL, run).rounds
    assert {x.span.planned for x in hub.core.state.roster} == {1}


@pytest.mark.parametrize(("slowdown", "further_rounds"), [(1.05, 0), (3.0, 3), (1000.0, 11)])
def test_the_plan_counts_a_copy_and_an_update_for_each_further_round(slowdown, further_rounds):
    models = EQUAL, replace(UNEQUAL, slowdown=slowdown)
    equal, unequal = (size_rank(x, RUN, Hosts(ranks=1)).memory_bytes for x in models)
    fragment_bytes = 4 * EQUAL.params / RUN.num_fragments
    assert unequal - equal == pytest.approx(2 * further_rounds * fragment_bytes)
