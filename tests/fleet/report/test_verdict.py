"""The report opens with a verdict, and stays short with many curves."""

import json
import math
from dataclasses import replace

import pytest

from decoupled_diloco.values.curves import Curves, Point
from diloco_fleet.report import plots
from diloco_fleet.report.text import judge_run, markdown, summary_lines
from tests.support.fleet.journals import account, mark, report_from
from tests.support.messages import mentions

HEALTHY = replace(
    report_from({"run": {"sync_interval": 12}}),
    outcome="complete",
    rounds=60,
    tokens=100,
    measured_h=13.0,
    training_loss_first=5.0,
    training_loss_last=2.0,
)


def test_a_healthy_run_says_so_first():
    verdict = "Healthy: the run is complete at global step 60."
    assert markdown(HEALTHY).splitlines()[2] == f"**{verdict}**"
    assert summary_lines(HEALTHY)[:2] == [verdict, "  The training loss went from 5 to 2."]


@pytest.mark.parametrize(
    ("fleet", "shown"),
    [
        ({"command": ("a",), "checkpoints": None}, "`None` (they are in the run directory)"),
        ({"command": ("a",), "checkpoints": "/b"}, "`/b`"),
        ({"command": ("a",), "checkpoints": None, "recover": "params"}, "`None`"),
        ({"checkpoints": None}, "`None`"),
    ],
)
def test_the_settings_say_where_the_default_checkpoints_are(fleet, shown):
    assert f"| `checkpoints` | {shown} |" in markdown(replace(HEALTHY, settings={"fleet": fleet}))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"outcome": "failed"}, "the run failed"),
        ({"rounds": 0}, "untrained"),
        ({"rounds_lost": 2}, "rounds were lost: 2"),
        ({"given_up": ("learner-0",)}, "not restarted: 1"),
        ({"problems": ("a damaged line",)}, "problems below"),
        ({"tokens_discarded": 30}, "30.0% of the trained tokens"),
        ({"goodput": 0.2}, "20.0% of the time"),
        ({"measured_h": 50.0}, "50 inner steps instead of 12"),
        ({"measured_h": 50.0}, "`--codec-up int2 --codec-down int2` before"),
        ({"training_loss_last": 6.0}, "got worse"),
        ({"newest_loss": Point(60, 0, math.nan)}, "The training loss is nan at global step 60"),
        ({"evaluations": {"evaluation loss": (Point(0, 0, 3), Point(1, 1, math.nan))}}, "to nan"),
    ],
)
def test_the_verdict_gives_its_reason(change, reason):
    text = " ".join(judge_run(replace(HEALTHY, **change)))
    assert text.startswith("Needs attention: ")
    assert reason in text


@pytest.mark.parametrize(
    ("losses", "is_healthy"),
    [
        ((-0.003, 0.002), True),
        ((0.0, 0.01), True),
        ((-0.04, -0.01), True),
        ((0.001, -0.1, 0.02), True),
        ((2.0, -3.0), True),
        ((0.001, 0.0005, 0.02), False),
        ((-0.003, 40.0), False),
        ((-3.0, 0.002), False),
        ((-0.003, math.nan), False),
    ],
)
def test_a_loss_around_zero_may_swing_but_not_diverge(losses, is_healthy):
    training = {
        "training_loss_first": losses[0],
        "training_loss_last": losses[-1],
        "training_loss_lowest": min(losses),
    }
    curve = tuple(Point(step, step, loss) for step, loss in enumerate(losses))
    for change in (training, {"evaluations": {"evaluation loss": curve}}):
        assert judge_run(replace(HEALTHY, **change))[0].startswith("Healthy") == is_healthy


def test_the_verdict_lists_each_crash_with_its_cause_and_no_clean_end():
    def ended(process, exit_code, state="waiting", **values):
        return mark("exit", 1.0, process=process, exit_code=exit_code, state=state, **values)

    ends = [
        *[ended("learner-0", -11)] * 5,
        ended("evaluator", 1, "failed", detail=": KeyError: 'x'"),
        ended("learner-1", 143),
        ended("learner-1", -9, "stopped"),
    ]
    verdict = judge_run(replace(HEALTHY, crashes=report_from(fleet=ends).crashes))
    first, second = (x for x in verdict if "went down" in x)
    assert mentions(first, "learner-0", "5 times", "SIGSEGV")
    assert mentions(second, "evaluator", "KeyError: 'x'")


def test_the_page_has_the_outcome_and_a_row_for_each_figure():
    layout = {"kind": "layout", "time": 0, "num_parameters": 9, "num_fragments": 3}
    report = report_from(fleet=[layout], synchronizer=[account(1, a=[1000, 2700, 0, 300])])
    assert set(markdown(replace(report, outcome="complete", window_s=8.0)).splitlines()) >= {
        "Outcome: complete.",
        "| tokens trained | 1,000 |",
        "| training time | 8 s |",
        "| tokens merged | 900 (90.0%) |",
        "| tokens discarded | 100 (10.0%) |",
    }


def test_the_fates_add_up_to_the_trained_tokens():
    layout = {"kind": "layout", "time": 0, "num_parameters": 9, "num_fragments": 3}
    report = report_from(fleet=[layout], synchronizer=[account(1, a=[1000, 2702, 0, 152])])
    assert [" ".join(x.split()) for x in summary_lines(report) if x.startswith("tokens")][:4] == [
        "tokens trained 1,000",
        "tokens merged 901 (90.1%)",
        "tokens discarded 50 (5.0%)",
        "tokens awaiting a round 49 (4.9%)",
    ]


def test_of_many_curves_the_loss_comes_first_and_none_is_lost(tmp_path, monkeypatch):
    many = Curves().with_evaluation(0, 0, {f"arc_{i}": 0.5 for i in range(511)} | {"loss": 2.0})
    report = replace(HEALTHY, evaluations=plots.named(many))
    assert len(summary_lines(report)) < 30
    assert markdown(report).index("arc_510") > markdown(report).index("<details>")
    figures = []
    monkeypatch.setattr(plots, "save_figure", lambda figure, _: figures.append(figure))
    plots.write_curves(many, tmp_path)
    assert (len(figures[0].axes), figures[0].axes[0].get_title()) == (12, "evaluation loss")
    assert len(json.loads((tmp_path / "curve_points.json").read_text())) == 512
