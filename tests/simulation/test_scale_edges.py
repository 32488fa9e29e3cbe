"""Simulator and planner under odd settings."""

import math
from dataclasses import replace

import pytest

from decoupled_diloco.errors import UsageError
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.baselines import BASELINES
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.planner import Option, Survey, recommend
from diloco_fleet.planning.simulate import simulate
from diloco_fleet.replay.script import script_of
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.synthetic import SyntheticTape
from tests.support.messages import mentions
from tests.support.run_settings import paper_settings

CALM = FleetModel(mtbi=math.inf, duration=120.0, params=1e8)
RUN = paper_settings()


def test_a_dead_leader_publishes_nothing_so_that_the_tape_replays(tmp_path) -> None:
    model, tape = replace(CALM, loss=0.5, failover_every=2.0), SyntheticTape()
    outcome = simulate(model, paper_settings(num_fragments=4, sync_interval=4), tape=tape)
    tape.write(tmp_path / "t")
    assert script_of(Tape(tmp_path / "t")).global_step == outcome.merging.num_rounds > 0


@pytest.mark.parametrize(
    ("model", "run"),
    [
        (
            replace(CALM, step=10.0, latency=1.0, seed=1),
            paper_settings(heartbeat_timeout_s=1.1, push_floor_s=30.0),
        ),
        (
            replace(CALM, batch_size=2**18, sequence_length=2**18, duration=1000.0),
            paper_settings(num_learners=1, sync_interval=480),
        ),
    ],
)
def test_late_heartbeats_and_refused_counters_take_the_exact_mode(model, run) -> None:
    assert simulate(model, run).effort.mode == "exact"


def test_pushes_that_outlast_the_timeout_on_a_slow_link_are_merged() -> None:
    model = replace(CALM, link=1e6, duration=600.0)
    assert model.pull_s(RUN) > RUN.push_timeout_s
    assert simulate(model, RUN).merging.num_rounds > 0


def test_steps_that_never_end_are_no_goodput() -> None:
    outcome = simulate(FleetModel(duration=1e3, chips=4e6, stragglers=4, slowdown=1e3), RUN)
    assert outcome.num_steps == 0
    assert outcome.availability.goodput < 0.03, "the step under way at the end"


def test_a_recovery_is_timed_across_fail_overs() -> None:
    model = replace(CALM, params=1e9, scavenged=1, day=20.0, failover_every=10.0, duration=300.0)
    outcome = simulate(model, RUN)
    [(seconds, _)] = outcome.recoveries
    assert seconds == pytest.approx((1 - outcome.availability.goodput) * (5 * 300 - 20))


def test_the_hub_sends_no_more_than_the_links_carry() -> None:
    run = paper_settings(codec_up="int4", codec_down="fp32")
    assert simulate(replace(CALM, link=1e7), run).down_bits_per_s == pytest.approx(4e7)


@pytest.mark.parametrize(
    ("model", "run", "words"),
    [
        ({"batch_size": 10**400}, {}, "batch_size is"),
        ({}, {"num_fragments": 10**20}, "num_fragments is"),
        ({}, {"total_global_steps": 10**20}, "total_global_steps is"),
        ({}, {"num_learners": 500_000}, "lower num_learners"),
        ({"duration": 1e7}, {}, "on a tape"),
        ({"duration": 1e6, "crash_every": 1.0, "restart": 0.0}, {}, "crash_every"),
        ({"step": 1e7, "slowdown_every": 1.0, "slowdown_for": 0.0}, {}, "slowdown_every"),
        ({"chips": 1e9, "mtbi": 3e7, "slice_chips": 1, "downscale": 3e7}, {}, "downscale"),
    ],
)
def test_impossible_simulations_are_refused_at_once(model, run, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        simulate(replace(CALM, **model), paper_settings(**run), tape=SyntheticTape())


@pytest.mark.parametrize("name", ["synchronous DiLoCo", "Streaming DiLoCo"])
def test_a_baseline_ends_though_no_merge_is_ever_due(name: str) -> None:
    assert BASELINES[name](CALM, paper_settings(sync_interval=10**12)).goodput == 1.0


def plan(model: FleetModel, run: RunSettings = RUN, *, exhaustive=False, **choices) -> list[Option]:
    choices = {"learners": [4], "quorums": [1], "codecs": ["bf16"]} | choices
    return list(Survey(model, run, **choices).options(exhaustive=exhaustive))


@pytest.mark.parametrize("link", [1e8, 3e8])
def test_the_plan_pays_for_recoveries_as_the_simulation_does(link: float) -> None:
    model = replace(CALM, link=link, scavenged=2, day=50.0, duration=400.0)
    [option] = plan(model, intervals=[24])
    assert option.goodput == pytest.approx(simulate(model, RUN).availability.goodput, abs=0.01)


def test_a_higher_h_is_recommended_where_it_leaves_room_for_recoveries() -> None:
    model = replace(CALM, link=4e7, scavenged=4, day=1e3, duration=3e3)
    best = recommend(plan(model, intervals=[24, 96]))
    assert best == recommend(plan(model, intervals=[24, 96], exhaustive=True))
    assert best.sync_interval == 96


@pytest.mark.parametrize(
    ("step", "run"), [(2.0, {"num_fragments": 100}), (0.02, {}), (2.0, {"total_global_steps": 5})]
)
def test_the_plan_finds_an_h_that_rounds_can_keep(step: float, run) -> None:
    assert recommend(
        plan(replace(CALM, params=1e6, step=step), paper_settings(**run), learners=[1])
    )


def test_an_endless_h_is_an_objection() -> None:
    assert mentions(plan(CALM, intervals=[10**9])[0].objection, "H", "simulate")
