"""The run's warnings in the report, the console and the result of a chaos scenario."""

import pytest

from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.chaos.judge import check_hypothesis, compute_figures, describe_spikes
from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.scenario import Hypothesis
from diloco_fleet.chaos.scenario_file import load_scenario
from diloco_fleet.chaos.schedule import draw_schedule
from diloco_fleet.report.text import markdown, summary_lines
from diloco_fleet.view.live import Scene, WarningFeed
from diloco_fleet.view.screen import note_lines
from tests.support.fleet.journals import metrics_of, report_from, warning

FAULT = {"kind": "fault", "time": 25, "text": "merging paused for 80 s at global step 20"}
SPIKE = f"the held-out loss rose from 2.63 to 4.43 after {FAULT['text']}"


def evaluations(losses, steps=(10, 20, 30, 40)):
    return [
        {"kind": "evaluation", "time": 10 * i, "global_step": step, "loss": loss}
        for i, (step, loss) in enumerate(zip(steps, losses, strict=True), 1)
    ]


def test_every_warning_is_a_problem_but_a_stall_that_ended():
    ended = [("STALLED", "evaluating"), ("SNAPSHOT_FAILED", "snapshot")]
    events = [warning(*x, kind) for kind in ("warning", "warning_resolved") for x in ended]
    report = report_from(synchronizer=[*events, warning("STALLED", "hung")])
    assert len(report.warnings) == 3
    assert report.problems == (
        "snapshot: SNAPSHOT_FAILED (global step 7, resolved): why",
        "hung: STALLED (global step 7): why",
    )
    assert f"- {report.problems[0]}\n" in markdown(report)
    assert summary_lines(report)[-1].endswith(report.problems[1])


def test_held_out_spike_names_its_fault():
    report = report_from(synchronizer=[FAULT], evaluator=evaluations([2.8, 2.63, 4.43, 2.9]))
    assert report.problems == (f"model: LOSS_SPIKE (global step 30): {SPIKE}",)


@pytest.mark.parametrize(
    "evaluator",
    [evaluations([2.8, 2.63, 2.75, 2.5]), evaluations([3.5, 2.6, 3.5, 2.6], (10, 20, 10, 20))],
    ids=["small rise", "restored snapshot"],
)
def test_harmless_fault_is_no_problem(evaluator):
    assert report_from(synchronizer=[FAULT], evaluator=evaluator).problems == ()


@pytest.mark.parametrize(("loss", "found"), [(2.0, "1"), (None, "unknown")])
def test_chaos_names_the_injection_before_a_spike_and_fails_its_bound(loss, found):
    step = {"kind": "step", "time": 9, "global_step": 1, "loss": loss, "num_tokens": 1}
    metrics = metrics_of(
        synchronizer=[FAULT],
        evaluator=evaluations([2.8, 2.63, 4.43, 2.9]),
        learner=[step | {"step_s": 1.0, "overhead_s": 0.0}],
    )
    scenario = load_scenario("long-outage")
    [injection], [fault] = draw_schedule(scenario, 0), scenario.faults
    records = [Record(injection=injection, fault=fault, began_s=x) for x in (2.0, 16.0, 30.0)]
    assert describe_spikes(metrics, records, 5.0) == [
        f"at 25.0 s, after partition every learner from rest at 16.0 s: {SPIKE}"
    ]
    figures = compute_figures(metrics, num_learners=1, begin=5.0, end=50.0, restarts=0)
    [check] = check_hypothesis(Hypothesis(loss_spikes=0), {"loss_spikes": figures.loss_spikes})
    assert (check.found, check.holds) == (found, False)


def test_console_shows_a_warning_once_and_then_its_end():
    status, feed = admin_pb2.GetStatusResponse(), WarningFeed()
    status.learners.add(learner_id="a", state="live", stalled_seconds=61.0)
    stall = status.warnings.add(reason="STALLED", subject="a", message="why", count=1)
    assert feed.news(status) == ["warning: a: STALLED (global step 0): why"]
    assert feed.news(status) == []
    assert "stalled: a" in note_lines(Scene(run_id="run", address="", status=status))
    stall.resolved = True
    assert feed.news(status) == ["resolved: a: STALLED (global step 0)"]


def test_console_shows_the_remedy_of_a_warning_that_ended_between_two_statuses():
    status, feed = admin_pb2.GetStatusResponse(), WarningFeed()
    status.warnings.add(reason="RATES_DIFFER", subject="a", message="how", count=1, resolved=True)
    assert feed.news(status) == [
        "warning: a: RATES_DIFFER (global step 0): how",
        "resolved: a: RATES_DIFFER (global step 0)",
    ]
    assert feed.news(status) == []


def test_report_gives_the_number_of_fragments_that_was_used():
    layout = {"kind": "layout", "time": 0, "num_parameters": 99, "num_fragments": 14}
    report = report_from({"run": {"num_fragments": 24}}, fleet=[layout])
    assert "| `num_fragments` | `14` " in markdown(report)
