"""The benchmark of the time to a loss treats all systems alike, and hides no lost run."""

from __future__ import annotations

import math
from itertools import takewhile

import click
import pytest
import torch

from benchmarks.training import plan
from benchmarks.training.curve import averages, time_to
from benchmarks.training.ledger import Ledger
from benchmarks.training.plan import Row
from benchmarks.training.report import Report
from benchmarks.training.testbed import synchronizer_flags
from benchmarks.training.tuning import tune
from synchronizer_server.cli import cli


@pytest.mark.parametrize(("target", "time"), [(2.5, 150), (2.0, 200), (0.5, math.inf)])
def test_the_time_is_that_of_the_first_crossing(target, time):
    assert time_to(target, [(100, 3.0), (200, 2.0), (300, 2.6), (400, 1.0)]) == time


def test_an_average_has_the_latest_fifth_and_nothing_later():
    samples = [(x, torch.tensor(float(x))) for x in range(1, 26)]
    assert [(x, y.item()) for x, y in averages(samples, 10)] == [(10, 9.5), (20, 18.5)]


@pytest.mark.parametrize("system", plan.SYSTEMS)
def test_every_system_gets_the_same_hardware(system):
    row = Row(system, {}, plan.SLOW)
    assert [row.batch(x) / row.duration(x) for x in (0, 1)] == [16, 8]
    events = list(takewhile(lambda x: x.time < 600, plan.preemptions(system)))
    assert events == sorted(events, key=lambda x: (x.time, x.is_start))
    far = [(x.time, x.is_start) for x in events if 1 in x.sites]
    assert far == [(110, False), (170, True), (410, False), (470, True)]


def test_the_search_moves_both_ways_and_avoids_a_diverged_run():
    def loss_of(row):
        rate = row.values["learning_rate"]
        return math.nan if rate > 0.02 else row.values["beta1"] - rate

    assert tune(plan.DDP, loss_of) == {"beta1": 0.0, "learning_rate": 0.02}


def test_ratios_pair_the_newest_runs_with_the_best_rival_and_keep_a_miss(tmp_path):
    ledger = Ledger(tmp_path / "runs.jsonl", "text")
    for system, seed, end in [
        (plan.GUIDE, 1, (100, 2)),
        (plan.GUIDE, 1, (500, 2)),
        (plan.GUIDE, 2, (2400, 2.1)),
        (plan.TORCHFT, 1, (900, 2)),
        (plan.TORCHFT, 2, (2400, 2.1)),
        (plan.ALONE, 1, (1000, 2)),
        (plan.ALONE, 2, (1100, 2)),
    ]:
        ledger.add(Row(system, {}, seed=seed), {"curve": [(0, 3), end]})
    report = Report(ledger.lines(), 2)
    assert report.ratios(plan.GUIDE, plan.EQUAL, plan.ALTERNATIVES) == [0.5, math.inf]


def test_a_ledger_continues_only_on_its_text(tmp_path):
    path, row = tmp_path / "runs.jsonl", Row(plan.DDP, {"beta1": 0.8})
    Ledger(path, "one").add(row, {})
    assert Ledger(path, "one").find(row)
    assert not Ledger(path, "one").find(Row(plan.DDP, {"beta1": 0.9}))
    with pytest.raises(click.ClickException, match="delete it"):
        Ledger(path, "another")


@pytest.mark.parametrize("system", plan.OURS)
def test_the_synchronizer_knows_its_flags(system, tmp_path):
    flags = synchronizer_flags(Row(system, {}, step_s=0.025), tmp_path)
    assert cli.commands["serve"].make_context("serve", flags).params["insecure"]
