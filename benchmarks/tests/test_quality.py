"""`make quality`: its search, its order, its budget, and that it goes on where it stopped."""

import math
from concurrent.futures import Future
from dataclasses import replace
from itertools import islice

import numpy as np
import pytest
from click.testing import CliRunner

from benchmarks.paper.long_training import PausedError
from benchmarks.paper.training import UNTIED_MILLION, Trained, settings_for, simulated
from benchmarks.quality.__main__ import main, work
from benchmarks.quality.cells import FORMS, cells_of, runs_left, survey
from benchmarks.quality.optimizer_report import optimizer_markdown
from benchmarks.quality.optimizers import OPTIMIZERS, SEEDS
from benchmarks.quality.paper_report import paper_markdown
from benchmarks.quality.paper_table import MAX_GOODPUT, PAPER
from benchmarks.quality.report import markdown, trend
from benchmarks.quality.runs import DENSE, MOE, VISION, Ledger, Run, perform
from benchmarks.quality.search import value_of
from benchmarks.quality.sites import LARGE, SMALL, SiteRun, record
from benchmarks.quality.studies import STUDIES
from decoupled_diloco.recipes import RECIPES
from decoupled_diloco.settings import RunSettings
from learner_client.train.prepared import write_corpus_for
from synchronizer_server.tape.reader import Tape

pytestmark = pytest.mark.integration

FORM = replace(FORMS["full"], is_whole=False, seeds=(0, 1))
HASHES = dict.fromkeys((DENSE, MOE, VISION), "a")


def invented(run):
    """Best at a rate of 0.0566 and outer 0.6; a fleet is 1.2 % behind; churn costs a tenth."""
    loss = 2.0 + abs(math.log(run.learning_rate / 0.0566)) if run.learning_rate < 0.1 else math.nan
    if run.learners:
        loss *= 1.012 + abs(dict(run.changes)["outer_learning_rate"] - 0.6)
    tokens = round(run.steps * run.targets_per_step * (0.9 if run.churn else 1.0))
    figures = dict.fromkeys(("cpu_s", "goodput", "participation", "merges"), 1.0)
    future = Future()
    future.set_result(Trained(loss=loss, num_tokens=tokens, measured_h=12.0, **figures))
    return future


def played(done, start=invented, jobs=1, left_s=math.inf):
    return work(FORM, done, start, jobs=jobs, is_wanted=lambda run: run.cost_s <= left_s)


@pytest.fixture(scope="module")
def results():
    return dict(played({}))


def test_every_cell_is_held_against_the_best_data_parallel_run_on_its_tokens(results):
    complete, _ = survey(FORM, results)
    assert list(complete) == cells_of(FORM)
    for found in complete.values():
        assert found.run.learning_rate == 0.0566
        assert found.gaps == pytest.approx([1.2, 1.2])
        assert [x.num_tokens for x in found.ours] == [x.num_tokens for x in found.baselines]


def test_the_main_gaps_come_first_unless_the_machine_was_busy(results):
    first = dict(islice(results.items(), [x.model for x in results].index(MOE)))
    text = markdown(FORM, survey(FORM, first)[0])
    assert "T/H = 400, M = 4: 1.20" in text
    assert "T/H = 400, M = 4, churn: 1.20" in text
    assert markdown(FORM, {}).count("not measured yet") == 2
    busy = {run: replace(x, measured_h=20.0) if run.churn else x for run, x in first.items()}
    assert "churn: not judged" in markdown(FORM, survey(FORM, busy)[0])


def test_it_goes_on_from_its_file_and_never_on_other_data(results, tmp_path):
    ledger = Ledger(path := tmp_path / "runs.jsonl", HASHES)
    for run, result in islice(played({}), 14):
        ledger.add(run, result, "Python 3")
    assert [run for run, _ in played(Ledger(path, HASHES).results)] == list(results)[14:]
    elsewhere = Ledger(path, HASHES | {DENSE: "b"})
    assert list(elsewhere.results) == list(ledger.results)
    elsewhere.check_data(replace(run, model=VISION))
    with pytest.raises(ValueError, match="other data, made with Python 3"):
        elsewhere.check_data(run)


def test_no_run_begins_that_would_end_too_late():
    assert 0.0 < max(run.cost_s for run, _ in played({}, left_s=20.0)) <= 20.0


def test_real_processes_have_the_machine_to_themselves():
    running, seen = [], set()

    def start(run):
        running.append(run)
        seen.add(tuple(x.churn for x in running))
        return invented(run)

    for run, _ in played({}, start, jobs=2):
        running.remove(run)
    assert seen == {(False,), (False, False), (True,)}


def test_what_is_left_is_counted(results):
    *before, last = results.items()
    assert runs_left(FORM, dict(before)) == [last[0]]


def test_optimizers_are_tuned_on_seed_0_and_judged_on_others_against_a_named_baseline():
    """Seed 0 is best at a beta1 of 0.6, and the other seeds would prefer 0.9."""
    form, results = OPTIMIZERS, {}
    figures = dict.fromkeys(("cpu_s", "goodput", "participation", "merges", "mean_age"), 1.0)
    while wanted := survey(form, results)[1]:
        for run in wanted:
            loss = 2.0 + 1e-6 * abs(value_of(run, "beta1") - (0.9 if run.seed else 0.6))
            loss *= 0.9 if value_of(run, "inner_optimizer") == "muon" else 1.0
            loss *= 1.004 if run.trial().sites else 1.0
            if run.learners:
                loss *= 1.012 if value_of(run, "outer_optimizer") == "isoloco" else 1.03
            results[run] = Trained(loss=loss, num_tokens=1, measured_h=12.0, **figures)
    complete, _ = survey(form, results)
    assert {run.trial().seed for run in results} - set(SEEDS) == {0}
    assert {value_of(x.run, "beta1") for x in complete.values() if not x.run.learners} == {0.6}
    text = optimizer_markdown(form, complete)
    assert "| M = 8, isoloco, churn | 2.024 ± 0.000 | 1.20 ± 0.00 | AdamW data-parallel |" in text
    assert "| 3.00 ± 0.00 | Muon data-parallel |" in text
    assert "| int4, two sites with relays | int4 | 0.40 ± 0.00 | 0.40, 0.40, 0.40 |" in text
    assert optimizer_markdown(form, {}).startswith(f"0 of {len(complete)} cells")


def test_the_gain_that_is_kept_counts_from_nesterov_with_as_many_learners():
    form, results = STUDIES["flattening"], {}
    gains = {("isoloco", 128): 0.2, ("isoloco", 2): 0.02, ("isoloco-wide", 128): 0.15}
    for run in runs_left(form, {}):
        gain = gains.get((value_of(run, "outer_optimizer"), value_of(run, "outer_tile")), 0.0)
        results[run] = Trained(loss=run.learners - gain, num_tokens=1, cpu_s=1.0, merges=50.0)
    text = optimizer_markdown(form, survey(form, results)[0])
    assert text.count("bands | Newton-Schulz on whole matrices | 75 | 75, 75, 75 |") == 2
    assert text.count("tiles | Newton-Schulz on whole matrices | 10 |") == 2


def paper_results(goodput=0.85):
    """The best rate is 0.0141, and Muon's fleets do better at H = 8. Runs are in their order."""
    results = {}
    while wanted := survey(PAPER, results)[1]:
        run = wanted[0]
        loss = 1 + math.log(run.learning_rate / 0.0141) ** 2
        if run.learners and value_of(run, "inner_optimizer") == "muon":
            loss *= 1 + 0.02 * abs(value_of(run, "sync_interval") - 8) / 4
        loss *= 1 + 0.003 * run.failures
        results[run] = Trained(loss=loss, num_tokens=1, cpu_s=1.0, goodput=goodput)
    return results


def test_the_papers_table_measures_the_required_bar_first_and_confirms_a_search_after_a_miss():
    results = paper_results()
    assert {x.seed for x in results} == {0, 5, 6}
    large = [x for x in results if x.model == UNTIED_MILLION]
    assert not any(x.learners for x in large if x.seed == 0)
    reported = [x for x in large if x.seed]
    assert [(x.learners, x.failures) for x in reported[:8:2]] == [(8, False), (8, True)] * 2
    assert {x.learning_rate for x in reported} == {0.0141}
    confirmed = [x for x in reported if x.learners and x.trial().run.num_fragments != 12]
    assert [value_of(x, "inner_optimizer") for x in confirmed] == ["muon"] * 2
    plain = [x for x in reported if x.learners and value_of(x, "outer_optimizer") == "nesterov"]
    assert [(x.learners, value_of(x, "inner_optimizer")) for x in plain] == [(2, "muon")] * 2
    text = paper_markdown(survey(PAPER, results)[0])
    assert "failures | Muon | 0.5 | 0.30 | 0.30, 0.30 | met |" in text
    assert "data-parallel | Muon | 1 | 2.00 | 2.00, 2.00 | **missed** |" in text
    assert "searched settings | Muon | 1 | 0.00 | 0.00, 0.00 | met |" in text
    assert "searched settings | AdamW" not in text
    assert "| M = 8, no grace window |" in text
    assert "| M = 16 |" in text


def test_the_cost_of_failures_is_judged_only_with_enough_failures():
    text = paper_markdown(survey(PAPER, paper_results(goodput=0.89))[0])
    assert text.count("not judged, because a goodput is above 88%") == 2
    assert paper_markdown({}).count("not measured yet") == 4


@pytest.mark.release
def test_the_papers_failing_fleets_are_below_the_goodput_that_the_bar_asks_for():
    """Otherwise hours of training would end in a row that cannot be judged."""
    failing = {run.seed: run for run in paper_results() if run.failures}
    assert len(failing) == 2
    for run in failing.values():
        with simulated(run.trial()) as (_, outcome):
            assert outcome.availability.goodput <= MAX_GOODPUT
            assert outcome.recoveries


def test_a_run_that_pauses_is_not_a_result():
    started = []

    def pause(run):
        started.append(run)
        future = Future()
        future.set_exception(PausedError("paused"))
        return future

    assert not list(work(PAPER, {}, pause, jobs=2, is_wanted=lambda _: len(started) < 2))
    assert len(set(started)) == 2


def test_a_power_law_is_extrapolated_and_nothing_else():
    assert "^-0.50. Extrapolated, not measured: 1.00 % at T/H = 1600" in trend(
        {25: [7.0, 9.0], 100: [4.0], 400: [2.0]}, "T/H"
    )
    assert trend({25: [8.0], 100: [4.0], 400: [-0.1]}, "T/H").startswith("No extrapolation")
    assert trend({12: [5.4], 25: [9.8], 50: [8.2]}, "T/H").startswith("No extrapolation")


@pytest.mark.release
@pytest.mark.parametrize("model", [MOE, VISION])
def test_a_fleet_learns_on_as_many_tokens_as_data_parallel(tmp_path, model):
    labels, images = np.arange(100) % 2, tmp_path / "images.npz"
    np.savez(images, images=np.uint8(255 * labels[:, None, None] * np.ones((4, 4))), labels=labels)
    run, data = Run(model=model, steps=26, batch=128, learning_rate=0.01), tmp_path / "data"
    source = str(images) if model == VISION else __file__
    info = write_corpus_for(settings_for(run.trial(), run.steps), [source], data)
    for result in (perform(run, data), perform(replace(run, learners=2), data)):
        assert result.num_tokens == run.steps * run.targets_per_step
        assert result.loss < 0.9 * math.log(info.vocab_size)
        assert result.accuracy == (1.0 if model == VISION else None)


@pytest.mark.release
def test_each_variant_that_is_tried_changes_the_model_and_not_its_tokens(tmp_path):
    run = Run(model=DENSE, steps=14, batch=32, learning_rate=0.01, learners=2)
    write_corpus_for(settings_for(run.trial(), run.steps), [__file__], data := tmp_path / "data")
    variants = ({}, {"outer_decay": True}, {"momentum_reset": True})
    wide = (("outer_optimizer", "isoloco-wide"),)
    variants += ({"changes": wide}, {"changes": wide, "band": 16})
    found = [perform(replace(run, **x), data) for x in variants]
    assert len({x.loss for x in found}) == len(variants)
    assert {x.num_tokens for x in found} == {14 * 32}


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_run_that_names_a_recipe_has_all_of_its_settings(recipe):
    values = {"recipe": recipe, **RECIPES[recipe]}
    run = Run(model=DENSE, steps=24, batch=512, learners=2, changes=tuple(values.items()))
    assert run.trial().run == RunSettings.from_recipe(recipe, num_learners=2)


@pytest.mark.parametrize(("weighting", "share"), [("paper", 0.1), ("tokens", 0.25)])
def test_the_tape_of_unequal_sites_has_their_weights(tmp_path, weighting, share):
    record(SiteRun((LARGE, SMALL), weighting=weighting, steps=72), tmp_path / "sites.tape")
    pushes = [push for x in Tape(tmp_path / "sites.tape") for push in x.round.contributions]
    small = sum(x.weight for x in pushes if x.learner_id.endswith("1"))
    assert small / sum(x.weight for x in pushes) == pytest.approx(share, rel=0.1)


def test_the_form_sites_writes_its_tables_without_a_suite(tmp_path, monkeypatch):
    monkeypatch.setattr("benchmarks.quality.__main__.write_corpora", lambda *_: {DENSE: None})
    monkeypatch.setattr("benchmarks.quality.__main__.measure_sites", lambda *_: "| table |")
    CliRunner().invoke(main, ["--form=sites", f"--results={tmp_path}"], catch_exceptions=False)
    assert (tmp_path / "sites.md").read_text() == "| table |"


def test_harm_is_judged_by_the_improvement_and_the_forgetting_of_classic():
    form = STUDIES["narrow"]
    scores = {"classic": (1.0, 0.1), "fast": (2.0, 0.6), "finetune": (0.8, 0.1)}
    results = {}
    for run in runs_left(form, {}):
        loss, forgetting = scores[value_of(run, "recipe")]
        results[run] = Trained(
            loss=loss, initial_loss=3.0, forgetting=forgetting, num_tokens=1, cpu_s=1.0, merges=9.0
        )
    text = optimizer_markdown(form, survey(form, results)[0])
    assert "| classifier at rate 2e-05 | fast | classic | 50 | 2.00 | 6.00 |" in text
    assert "| classifier at rate 2e-05 | finetune | classic | 110 | 0.80 | 1.00 |" in text
