"""Fleets of many chips in virtual time: both modes agree, and each fault costs what it should."""

import math
import random
from dataclasses import replace

import pytest

from decoupled_diloco.errors import UsageError
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning import exact, skipping
from diloco_fleet.planning.baselines import BASELINES, all_reduce_s
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.simulate import ScaleOutcome, simulate
from diloco_fleet.replay.script import Copy, script_of
from learner_client.state import exchange
from synchronizer_server.node import assembly
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.synthetic import SyntheticTape
from tests.support.run_settings import paper_settings
from tests.support.tiers import for_release

CALM = FleetModel(mtbi=math.inf, duration=400.0, params=1e9)
RUN = paper_settings()


def play(run: RunSettings = RUN, **changes) -> ScaleOutcome:
    return simulate(replace(CALM, **changes), run, mode="exact")


def random_fleet(seed: int) -> tuple[FleetModel, RunSettings]:
    pick = random.Random(seed).choice
    count = pick([1, 2, 3, 5, 8])
    model = FleetModel(
        seed=seed, duration=pick([1.0, 200.0, 300.0]), chips=pick([1e4, 6e5, 2.4e6]),
        step=pick([2.0, 2.0, 1.3]), elastic=pick([True, True, False]), params=pick([1e6, 1e9, 5e9]),
        step_jitter=pick([0, 0, 0.2]), speed_spread=pick([0.0, 0.5]), stragglers=pick([0, 0, 1]),
        latency=pick([1e-4, 0.02, 0.25]), commit=pick([0.0, 0.1, 2.0, 5.0]),
    )  # fmt: skip
    run = paper_settings(
        num_learners=count, quorum=pick([1, 1, count, (count + 1) // 2]), overlap=pick([1, 2, 3]),
        grace=pick([True, True, False]), num_fragments=pick([6, 24]), grace_min=pick([0.0, 0.25]),
        sync_interval=pick([12, 24, 48]), total_global_steps=pick([0, 0, 40]),
    )  # fmt: skip
    return model, run


def test_the_cores_are_those_of_server_and_client() -> None:
    assert exact.SynchronizerCore is assembly.SynchronizerCore
    assert exact.LearnerCore is exchange.LearnerCore


@pytest.mark.integration
def test_skipping_matches_the_exact_mode_or_refuses(monkeypatch) -> None:
    monkeypatch.setattr(skipping, "_REPORTS_AT_ONCE", 100)
    num_skipped = num_declined = 0
    for seed in range(80):
        outcome = simulate(*random_fleet(seed))
        if outcome.effort.mode == "skip":
            assert outcome == simulate(*random_fleet(seed), mode="exact"), seed
            num_skipped += 1
            num_declined += bool(outcome.merging.dropped)
        else:
            assert outcome.effort.why_exact
    assert 40 <= num_skipped < 80
    assert num_declined


def test_skipping_counts_kept_steps_as_the_exact_mode_does() -> None:
    num_skipped = 0
    for model, run in map(random_fleet, range(20)):
        fleet = model, replace(run, recipe="fast")
        if (outcome := simulate(*fleet)).effort.mode == "skip":
            assert outcome == simulate(*fleet, mode="exact"), fleet
            num_skipped += 1
    assert num_skipped >= 10


def test_tape_can_push_kept_steps_from_the_boundary_that_kept_them(tmp_path) -> None:
    """A much slower learner copies a fragment again right after its update."""
    run = paper_settings(recipe="fast", num_learners=3, num_fragments=4, sync_interval=4)
    simulate(
        replace(CALM, stragglers=1, slowdown=3.0, duration=80.0),
        run,
        tape=(tape := SyntheticTape()),
    )
    tape.write(tmp_path / "simulated.tape")
    actions = script_of(Tape(tmp_path / "simulated.tape")).actions
    assert any(x.after for x in actions if isinstance(x, Copy))


def test_sixteen_learners_on_millions_of_chips_can_be_skipped() -> None:
    fleet = FleetModel(chips=2.4e6, duration=600.0), paper_settings(num_learners=16)
    assert simulate(*fleet, mode="skip") == simulate(*fleet, mode="exact")


@pytest.mark.parametrize("quorum", [1, 4])
def test_rounds_with_a_slower_learner_can_be_skipped(quorum) -> None:
    fleet = replace(CALM, stragglers=1, step_jitter=0.05), replace(RUN, quorum=quorum)
    assert simulate(*fleet, mode="skip") == simulate(*fleet, mode="exact")


@pytest.mark.release
def test_a_day_of_frequent_stalls_can_be_skipped_although_a_few_pulls_find_no_copy() -> None:
    model = FleetModel(chips=2.4e6, duration=86400.0)
    outcome = simulate(model, RUN, mode="skip")
    assert outcome.merging.dropped
    assert outcome == simulate(model, RUN, mode="exact")


def test_skip_mode_refuses_disturbed_rounds_with_the_reason() -> None:
    with pytest.raises(UsageError, match=r"^CONFIG_CONFLICT.*leaders die.*exact"):
        simulate(replace(CALM, failover_every=100.0), RUN, mode="skip")


def test_undisturbed_learners_all_take_part_and_send_the_model_once_in_h_steps() -> None:
    outcome = play()
    assert (outcome.merging.participation, outcome.merging.measured_h) == (1.0, 24.0)
    assert outcome.num_steps == 4 * 200
    assert outcome.up_bits_per_s == pytest.approx(4 * 16e9 / 48, rel=0.01)
    assert outcome.down_bits_per_s == outcome.up_bits_per_s


def test_a_very_slow_learner_holds_merging_up_only_where_the_quorum_needs_it() -> None:
    changes = {"stragglers": 1, "slowdown": 12.0, "duration": 1200.0}
    free, held = (play(replace(RUN, quorum=k), **changes) for k in (1, 4))
    assert free.merging.measured_h == pytest.approx(24, abs=0.5)
    assert held.merging.measured_h == pytest.approx(48, abs=0.5)
    assert free.num_steps == held.num_steps


@pytest.mark.parametrize(("link", "loss"), [(1e9 / 6, 0.0), (1e9 / 4.8, 0.2)])
def test_half_the_bandwidth_needed_halves_the_merges_and_costs_no_step(link, loss) -> None:
    outcome = play(link=link, loss=loss, duration=800.0)
    assert outcome.merging.measured_h == pytest.approx(48, rel=0.1)
    assert outcome.availability.goodput == 1.0


def test_a_fail_over_pauses_merging_and_longer_without_redis_but_never_training() -> None:
    plain, worse = (play(failover_every=100.0, redis_loss_every=x) for x in (math.inf, 1.0))
    assert plain.num_failovers > 0
    assert RUN.lease_timeout_s < plain.merging.longest_gap_s < 20 < worse.merging.longest_gap_s
    assert plain.num_steps == worse.num_steps == play().num_steps


def test_scavenged_learners_recover_from_peers_and_contribute_at_night_only() -> None:
    outcome = play(scavenged=2, day=100.0, night=100.0)
    assert [from_peer for _, from_peer in outcome.recoveries] == [True] * 4
    assert outcome.recoveries[0][0] == pytest.approx(96e9 / (10e9 - 16e9 / 48), abs=0.2)
    assert outcome.merging.contributors[6] == pytest.approx(2 * 90 / 2, abs=4)
    assert outcome.availability.goodput == pytest.approx(1 - 4 * 10 / 2000, abs=0.002)


def test_inner_state_that_takes_more_than_h_rounds_still_arrives() -> None:
    [(seconds, from_peer)] = play(scavenged=1, day=50.0, night=1e3, link=1e9).recoveries
    assert from_peer
    assert seconds == pytest.approx(96e9 / (1e9 - 16e9 / 48), abs=1)


@pytest.mark.parametrize("seed", [0, *for_release(*range(1, 10))])
def test_all_faults_at_once_are_decided_by_the_seed(seed: int) -> None:
    model, run = random_fleet(seed)
    model = replace(
        model, duration=300.0, crash_every=100.0, restart=5.0, failover_every=60.0, loss=0.1,
        redis_loss_every=200.0, scavenged=2, day=30.0, night=50.0, slowdown_every=100.0,
    )  # fmt: skip
    outcome = simulate(model, run)
    assert outcome == simulate(model, run) != simulate(replace(model, seed=-1), run)
    assert outcome.merging.num_rounds <= outcome.num_steps
    assert min(outcome.merging.contributors, default=run.quorum) >= run.quorum


def test_a_thousand_learners_take_part() -> None:
    outcome = play(paper_settings(num_learners=1000), duration=5.0)
    assert outcome.merging.contributors == {1000: 2}


def test_blocking_methods_pay_for_what_they_cannot_overlap() -> None:
    model = replace(CALM, duration=2e4)
    reduce_s = all_reduce_s(model, 16e9, 4)
    assert reduce_s == pytest.approx(1.5 * 1.6 + 6 * 0.02)
    goodput = [method(model, RUN).goodput for method in BASELINES.values()]
    data_parallel = 2 / (2 / 3 + reduce_s)
    assert goodput == pytest.approx([data_parallel] * 2 + [48 / (48 + reduce_s), 1], abs=0.001)


@pytest.mark.parametrize("name", BASELINES)
def test_blocking_methods_step_at_the_pace_of_the_slowest(name: str) -> None:
    model = replace(CALM, duration=2e4, stragglers=1, params=1.0, latency=1e-6)
    assert BASELINES[name](model, RUN).goodput == pytest.approx((1 + 3 / 3) / 4, abs=0.005)


def test_the_less_a_method_waits_the_less_failures_cost_it() -> None:
    model, run = FleetModel(chips=1.2e6, duration=1e4, params=1.0), paper_settings(num_learners=8)
    rigid, elastic, synchronous, streaming = (x(model, run).goodput for x in BASELINES.values())
    assert rigid < elastic < streaming < synchronous < simulate(model, run).availability.goodput
