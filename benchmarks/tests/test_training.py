"""The benchmark of the time to a loss treats all systems alike, and hides no lost run."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace

import click
import pytest
import torch
from click.testing import CliRunner

from benchmarks.harness.output import FOLDERS
from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.quality.corpora import write_text
from benchmarks.speed import training as command
from benchmarks.training import counted, faults, plan
from benchmarks.training.chart import draw_chart
from benchmarks.training.hubs import STANDBY, synchronizer_flags
from benchmarks.training.ledger import Ledger
from benchmarks.training.model import held_out_loss
from benchmarks.training.outer import flattened
from benchmarks.training.plan import Row
from benchmarks.training.ratio import Ratio, enclose, interval_of, ratio_at
from benchmarks.training.report import Report
from benchmarks.training.testbed import step_figures, update_steps
from benchmarks.training.tuning import starts_of, tune
from decoupled_diloco.outer.optimizers.isoloco_wide import flatten
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.tape_pb2 import TapeRecord
from diloco_fleet.cli import diloco
from synchronizer_server.cli import cli

MUON = {"inner_optimizer": "muon", "muon_momentum": 0.8}


@pytest.mark.parametrize(
    ("losses", "text"),
    [
        ({0.25: 3, 1: 1}, "0.50"),
        ({0.5: 1.9, 1: 1}, "<0.50"),
        ({0.5: 3, 1: 2.1}, ">1.00"),
        ({0.5: 1.9, 0.7: 2.1, 1: 2}, "1.00"),
        ({0.5: 1.9, 1: math.nan}, ">1.00"),
    ],
)
def test_a_ratio_is_interpolated_and_otherwise_bounded(losses, text):
    assert str(ratio_at(2, losses)) == text


@pytest.mark.parametrize(("needed", "shares"), [(0.6, [1, 0.7, 0.5]), (1.2, [1, 1.4])])
def test_budgets_are_run_until_they_enclose_the_target(needed, shares):
    asked = []
    enclose(1 / needed, lambda x: asked.append(x) or 1 / x)
    assert asked == shares


@pytest.mark.parametrize("system", plan.SYSTEMS)
def test_every_system_gets_the_same_hardware(system):
    for situation, speeds in (plan.SLOW, [16, 8]), (plan.CRASHING, [4] * 8):
        row = Row(system, {}, situation)
        assert [row.batch(x) / row.duration(x) for x in range(row.num_learners)] == speeds


def test_crashes_depend_only_on_the_seed_and_strike_running_learners():
    row = Row(plan.TORCHFT, {}, plan.CRASHING, seed=1, budget=6000)
    outages, ready_at = faults.outages(row), {}
    shorter = faults.outages(Row(plan.DEFAULTS, {}, plan.CRASHING, seed=1, budget=300))
    assert shorter == outages[: len(shorter)] != []
    for x in outages:
        assert x.killed_at >= ready_at.get(x.learner, 0)
        ready_at[x.learner] = x.ready_at
    assert faults.steadiest(row) == min(ready_at, key=ready_at.get)
    assert faults.availability(row) == pytest.approx(1 - 20 / 30 / 8, abs=0.015)


@pytest.mark.parametrize(("h", "delay", "pace"), [(4, 1, 1), (2, 1, 1.3), (4, 0, 1.4)])
def test_torchft_pays_only_for_the_transfer_that_its_delay_does_not_hide(h, delay, pace):
    assert Row(plan.TORCHFT, {"sync_every": h, "delay": delay}).pace(0) == pytest.approx(pace)


@pytest.mark.parametrize("shape", [(16, 48), (48, 16)])
def test_torchft_is_given_our_flattening(shape):
    matrix = torch.randn(shape) + 1
    theirs = flattened(matrix)
    flatten(matrix.numpy())
    assert (theirs - matrix).norm() < 0.02 * matrix.norm()


def test_the_search_moves_both_ways():
    def loss_of(row):
        rate = row.values["learning_rate"]
        return math.nan if rate > 0.02 else row.values["beta1"] - rate

    assert tune(plan.DDP, plan.EQUAL, loss_of) == {"beta1": 0.0, "learning_rate": 0.02}


@pytest.mark.parametrize("situation", plan.BARS)
def test_the_defaults_keep_the_inner_settings_of_data_parallel_training(situation):
    best = MUON | {"learning_rate": 0.02, "beta1": 0.6, "muon_momentum": 0.7}
    ours = []

    def loss_of(row):
        if row.system == plan.DEFAULTS:
            ours.append(row)
        return sum(abs(row.values.get(x, 9) - best[x]) for x in best.keys() - {"inner_optimizer"})

    assert tune(plan.DEFAULTS, situation, loss_of) == best
    assert [x.inner_optimizer for x in ours] == ["adamw", "muon"]


@pytest.mark.parametrize("system", plan.SYSTEMS)
def test_every_system_gets_the_same_crashes_with_either_optimizer(system):
    ours = faults.outages(Row(plan.DEFAULTS, {}, plan.CRASHING, seed=4))
    row = Row(system, MUON, plan.CRASHING, seed=4, step_s=0.2)
    assert faults.outages(row) == [x for x in ours if x.learner in row.learners] != []


@pytest.mark.parametrize(
    ("system", "situation", "charges"),
    [
        *((x, plan.EQUAL, [0.01, 0.01]) for x in plan.SYSTEMS),
        (plan.TUNED, plan.CRASHING, [0.04, 0.04]),
        (plan.DDP, plan.CRASHING, [0.04, 0.04]),
        (plan.DEFAULTS, plan.SLOW, [0.01, 0.02]),
        (plan.TORCHFT, plan.SLOW, [0.02, 0.02]),
    ],
)
def test_every_system_pays_for_muon_once_per_optimizer_step(system, situation, charges):
    adamw = Row(system, {"sync_every": 6, "delay": 1}, situation)
    muon = replace(adamw, values=adamw.values | MUON)
    assert [muon.pace(x) - adamw.pace(x) for x in (0, 1)] == pytest.approx(charges)


@pytest.mark.parametrize("system", plan.SYSTEMS)
def test_every_system_takes_its_better_inner_optimizer(system):
    def chosen(losses):
        values = tune(system, plan.CRASHING, lambda row: losses[row.inner_optimizer])
        return values.get("inner_optimizer", "adamw")

    assert chosen({"adamw": 2, "muon": 1}) == chosen({"adamw": math.nan, "muon": 1}) == "muon"
    assert chosen({"adamw": 1, "muon": 2}) == chosen({"adamw": 1, "muon": math.nan}) == "adamw"


def test_the_outer_settings_that_suit_muon_reach_the_synchronizer(tmp_path):
    best = MUON | {"outer_optimizer": "nesterov", "sync_interval": 8, "outer_rate": 0.4}

    def loss_of(row):
        return sum(row.values.get(name) != value for name, value in best.items())

    row = Row(plan.TUNED, tune(plan.TUNED, plan.EQUAL, loss_of), step_s=0.1)
    flags = synchronizer_flags(row, tmp_path)
    assert cli.commands["serve"].make_context("serve", list(flags))
    wanted = "recipe=fast outer-optimizer=nesterov outer-learning-rate=0.4 num-fragments=8"
    assert {f"--{x}" for x in wanted.split()} <= set(flags)
    assert tune(plan.TUNED, plan.CRASHING, loss_of)["relay"]


def test_a_bound_opens_one_end_of_the_interval():
    ratios = [Ratio(0.7), Ratio(0.9)] * 4
    assert interval_of(ratios) == pytest.approx((0.711, 0.889), abs=0.001)
    assert interval_of([*ratios, Ratio(2, ">")])[1] == math.inf
    assert interval_of([*ratios, Ratio(0.25, "<")])[0] == 0


@pytest.mark.parametrize(
    ("shares", "cells"),
    [
        ([0.6, 0.7] * 4, "0.65 | 0.61 to 0.69 | 0.8: met | 0.5: **missed**"),
        ([0.6, 0.9] * 4, "0.75 | 0.62 to 0.88 | 0.8: undecided"),
        ([1.1, 1.2] * 4, "1.15 | 1.11 to 1.19 | 0.8: **missed**"),
        ([0.6] * 7, "0.60 | too few seeds"),
    ],
)
def test_a_bar_is_met_only_by_the_whole_interval_and_a_miss_is_published(tmp_path, shares, cells):
    ledger = Ledger(tmp_path / "runs.jsonl", "text")
    for seed, share in enumerate(shares, start=1):
        ledger.add(Row(plan.TORCHFT, MUON, plan.CRASHING, seed, 600), {"loss": -math.log(share)})
        for budget in (300, 1200):
            row = Row(plan.TUNED, {}, plan.CRASHING, seed, budget)
            ledger.add(row, {"loss": -math.log(budget / 600)})
    assert f"DiLoCo (muon) | {len(shares)} | {cells}" in Report(ledger.lines()).bars()


def test_the_defaults_have_bars_of_their_own(tmp_path):
    ledger = Ledger(tmp_path / "runs.jsonl", "text")
    for seed in plan.JUDGED_SEEDS:
        ledger.add(Row(plan.TORCHFT, {}, seed=seed), {"loss": -math.log(1.02)})
        for budget in (1000, 1400):
            row = Row(plan.DEFAULTS, {}, seed=seed, budget=budget)
            ledger.add(row, {"loss": -math.log(budget / 1000)})
    assert "1.02 to 1.02 | 1.05: met | 0.95: **missed**" in Report(ledger.lines()).bars()


def test_the_chart_names_each_best_alternative_and_shows_a_lost_row(tmp_path):
    ledger = Ledger(tmp_path / "runs.jsonl", "text")
    for situation, best, share in (plan.EQUAL, plan.TORCHFT, 1.2), (plan.CRASHING, plan.ALONE, 0.6):
        budget = plan.BUDGETS[situation]
        ledger.add(Row(plan.DDP, {}, situation, 1, budget), {"loss": 9})
        ledger.add(Row(best, {}, situation, 1, budget), {"loss": -math.log(share)})
        for ours in (0.5, 2):
            row = Row(plan.TUNED, {}, situation, 1, round(ours * budget))
            ledger.add(row, {"loss": -math.log(ours)})
    [axes] = draw_chart(Report(ledger.lines()).chart_bars()).axes
    assert [bar.get_width() for bar in axes.patches] == pytest.approx([1.2, 0.6])
    labels = [label.get_text() for label in axes.texts]
    assert labels == ["1.20", "against torchft", "0.60", "against one site alone"]


@pytest.fixture
def text(tmp_path):
    return write_text([__file__], tmp_path / "text", 0.05).folder


@pytest.mark.release
def test_the_command_tunes_then_measures_the_bars_and_repeats_no_run(tmp_path, text, monkeypatch):
    rows = []

    def loss_of(row, *_):
        rows.append(row)
        return 3 - row.budget / 1000 - 0.1 * (row.inner_optimizer == "muon")

    def invoke(*arguments):
        arguments = "--jobs=1", "--system=torchft", "--system=tuned", *arguments
        return CliRunner().invoke(command.main, arguments, catch_exceptions=False).output

    testbed = SimpleNamespace(run=lambda row: {"loss": loss_of(row)})
    monkeypatch.setitem(FOLDERS, "bench", tmp_path)
    monkeypatch.setattr(counted, "train", lambda *_: None)
    monkeypatch.setattr(command, "_DATA", text)
    monkeypatch.setattr(command, "held_out_loss", loss_of)
    monkeypatch.setattr(command, "is_possible", lambda *_: True)
    monkeypatch.setattr(command, "Testbed", lambda *_: testbed)
    assert "| 8 | muon |" in invoke("--only-tune")
    assert {x.seed for x in rows} == {0}
    assert not (tmp_path / "training.md").exists()
    rows.clear()
    assert "| 8 | 1.00 | 1.00 to 1.00 | 0.8: **missed** |" in invoke()
    assert {(x.inner_optimizer, x.seed > 0) for x in rows} == {("muon", True)}
    assert list(dict.fromkeys(x.situation for x in rows))[:2] == list(plan.BARS)
    rows.clear()
    invoke()
    assert not rows
    monkeypatch.setattr(command, "is_possible", lambda _name, _folder, peers: not peers)
    alone = "--jobs=1 --system=tuned --situation=equal --seed=4 --anew"
    output = CliRunner().invoke(command.main, alone, catch_exceptions=False).output
    assert {(x.system, x.situation, x.seed) for x in rows} == {(plan.TUNED, plan.EQUAL, 4)}
    assert "| 1 | 1.00 | too few seeds |" in output
    assert "| 8 | 1.00 | 1.00 to 1.00 | 0.8: **missed** |" in output


@pytest.mark.release
@pytest.mark.parametrize("system", [plan.TUNED, plan.CLASSIC, plan.TORCHFT, plan.ALONE])
def test_a_trial_learns_with_either_optimizer(text, system):
    rows = (Row(system, x, budget=30) for x in starts_of(system))
    losses = [held_out_loss(row, text, counted.train(row, text)) for row in rows]
    assert len(set(losses)) == len(losses)
    assert max(losses) < 0.95 * math.log(plan.MODEL.vocab_size)


@pytest.mark.release
@pytest.mark.parametrize("h", [4, 24])
def test_our_trial_keeps_its_budget_also_with_fewer_tensors_than_h(text, monkeypatch, h):
    steps = []
    descend = FusedTrainee.descend
    monkeypatch.setattr(FusedTrainee, "descend", lambda *x: steps.append(descend(*x)))
    counted.train(Row(plan.TUNED, {"sync_interval": h}, budget=96), text)
    assert len(steps) / 2 == pytest.approx(96, abs=1)


def test_only_updates_that_name_their_push_count_towards_their_steps():
    record = TapeRecord()
    for local_step, pushed_step in (0, 0), (5, 4), (7, 5):
        record.trace.trace.entries.add(local_step=local_step).apply.pushed_step = pushed_step
    assert update_steps([TapeRecord(), record]) == 1.5


def test_goodput_counts_only_steps_within_the_budget(tmp_path):
    (tmp_path / "steps-0").write_text("0 0\n1 0\n3.5 0.9\n4.5 0\n")
    (tmp_path / "steps-1").write_text("0 0\n")
    figures = step_figures(Row(plan.DEFAULTS, {}, plan.SLOW, budget=4), tmp_path)
    assert figures == {"goodput": pytest.approx(4.5 / 8, abs=0.001), "late": 0.2}


def test_ratios_pair_undisturbed_runs_with_the_best_rival_and_keep_a_miss(tmp_path):
    ledger = Ledger(tmp_path / "runs.jsonl", "text")
    for system, seed, budget, result in [
        (plan.DEFAULTS, 1, 250, {"loss": 3}),
        (plan.DEFAULTS, 1, 1000, {"loss": 1}),
        (plan.DEFAULTS, 1, 1000, {"loss": 0.5, "late": 0.1}),
        (plan.DEFAULTS, 2, 1000, {"loss": 2.1}),
        (plan.TORCHFT, 1, 1000, {"loss": 1.9}),
        (plan.TORCHFT, 2, 1000, {"loss": 2.5}),
        (plan.ALONE, 1, 1000, {"loss": 2}),
        (plan.ALONE, 2, 1000, {"loss": 2}),
    ]:
        ledger.add(Row(system, {}, seed=seed, budget=budget), result)
    ratios = Report(ledger.lines()).ratios(plan.DEFAULTS, plan.EQUAL, plan.ALTERNATIVES)
    assert list(map(str, ratios)) == ["0.50", ">1.00"]


@pytest.mark.parametrize(
    ("step_s", "cell"), [(0.0, "<1.00 (counted)"), (0.1, "<1.00 (faster pace)"), (0.2, "<1.00")]
)
def test_a_cell_has_one_pace_and_admits_that_its_rival_had_another(tmp_path, step_s, cell):
    ledger = Ledger(tmp_path / "runs.jsonl", "text")
    for row, loss, commit in [
        (Row(plan.TORCHFT, {}, seed=1, step_s=step_s), 2, "aaa"),
        (Row(plan.DEFAULTS, {}, seed=1, budget=250, step_s=0.1), 3, "aaa"),
        (Row(plan.DEFAULTS, {}, seed=1, step_s=0.2), 1, "bbb"),
    ]:
        ledger.add(row, {"loss": loss, "provenance": f"Measured at commit {commit}, on 2 cores."})
    report = Report(ledger.lines())
    assert report.comparison(plan.DEFAULTS, plan.EQUAL, plan.ALTERNATIVES) == cell
    assert report.origin(plan.DEFAULTS, plan.EQUAL) == "200 ms; 1; bbb"


def test_a_ledger_continues_only_on_its_text(tmp_path):
    path, row = tmp_path / "runs.jsonl", Row(plan.DDP, {"beta1": 0.8})
    Ledger(path, "one").add(row, {})
    assert Ledger(path, "one").find(row)
    assert not Ledger(path, "one").find(Row(plan.DDP, {"beta1": 0.9}))
    with pytest.raises(click.ClickException, match="delete it"):
        Ledger(path, "another")


def test_the_defaults_set_only_the_fleet_its_length_and_its_timeouts(tmp_path):
    flags = synchronizer_flags(
        Row(plan.DEFAULTS, {}, plan.HUB_LOST, step_s=0.03), tmp_path, STANDBY
    )
    assert cli.commands["serve"].make_context("serve", list(flags)).params["insecure"]
    names = {x.partition("=")[0].removeprefix("--") for x in flags}
    fleet = {"insecure", "address", "store", "num-learners", "peers", "redis", "key-file"}
    assert all(x.endswith("-s") for x in names - fleet - {"total-tokens"})


@pytest.mark.release
def test_the_planned_row_has_the_settings_of_diloco_plan(tmp_path):
    row = Row(plan.PLANNED, plan.RECOMMENDED, plan.CRASHING, budget=plan.BUDGETS[plan.CRASHING])
    command = (
        f"plan --json --params 8e9 --link 10Gbit --step {plan.GUIDE_STEP_S}s --sites 2 "
        f"-M {row.num_learners} --chips 256 --shards 13 --duration 1h "
        f"--crash-every {row.num_learners * faults.CRASH_PERIOD * plan.GUIDE_STEP_S}s "
        f"--total-tokens {row.budget * row.num_learners * 1024 * 2048}"
    )
    planned = json.loads(CliRunner().invoke(diloco, command).stdout)
    recommended = dict(zip(planned["flags"][::2], planned["flags"][1::2], strict=True))
    recommended["--total-tokens"] = str(row.most_tokens)  # The benchmark's batches are smaller.
    del recommended["--shards"]  # Its model is small, and shards change no bit.
    assert recommended.pop("--recover") == row.values["recover"]
    assert recommended.pop("--quorum") == str(RunSettings().quorum)
    assert bool(planned["sizing"]["site"]) == row.values["relay"]
    given = dict(x.split("=") for x in synchronizer_flags(row, tmp_path) if "=" in x)
    del given["--address"], given["--store"]
    assert int(given.pop("--num-fragments")) == planned["recommended"]["num_fragments"]
    assert {name: x for name, x in given.items() if not name.endswith("-s")} == recommended
