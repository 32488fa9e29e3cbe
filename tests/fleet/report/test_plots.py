"""The plot of a run, from metrics written by hand."""

import json
import math
from pathlib import Path
from typing import Any

import pytest

from decoupled_diloco.values.curves import Point
from diloco_fleet.report.plots import draw_learning_rates, draw_losses, loss_curve, save_figure
from diloco_fleet.report.records import RunMetrics, parse_metrics


def mark(kind: str, time: int, **values: Any) -> dict[str, Any]:
    return {"kind": kind, "time": time, **values}


def step(time: int, global_step: int, loss: float) -> dict[str, Any]:
    costs = {"num_tokens": 10, "step_s": 1.0, "overhead_s": 0.01}
    return mark("step", time, global_step=global_step, loss=loss, **costs)


def text(*records: dict[str, Any]) -> str:
    return "".join(json.dumps(record) + "\n" for record in records)


def test_an_empty_run_has_a_picture_too(tmp_path: Path) -> None:
    save_figure(draw_losses(RunMetrics(), "r"), tmp_path / "loss.png")
    assert (tmp_path / "loss.png").read_bytes().startswith(b"\x89PNG")


def test_the_loss_curve_is_a_trailing_mean_of_bounded_size() -> None:
    records = parse_metrics({"l": text(*(step(i, i, float(i)) for i in range(10_000)))})
    points = loss_curve(records.step_blocks["l"])
    assert len(points) <= 2001
    assert points[-1] == (9999.0, pytest.approx(9999 - 199 / 2))


def test_the_loss_curve_breaks_where_the_learner_was_not_stepping() -> None:
    """A restart resets the mean; a long pause only breaks the line."""
    records = parse_metrics(
        {
            "l": text(
                *(step(i, i, 6.0) for i in range(10)),
                mark("start", 10),
                *(step(11 + i, 10 + i, 2.0) for i in range(10)),
                step(90, 20, 1.0),
            )
        }
    )
    points = loss_curve(records.step_blocks["l"])
    breaks = [index for index, (_, loss) in enumerate(points) if math.isnan(loss)]
    assert breaks == [10, 21]
    assert points[9] == (9.0, 6.0)
    assert points[11] == (10.0, 2.0), "steps before the restart do not count"
    assert points[22] == (20.0, pytest.approx((4 * 2.0 + 1.0) / 5))


def test_the_loss_curve_has_one_point_for_each_global_step() -> None:
    records = parse_metrics({"l": text(*(step(i, i // 4, float(i)) for i in range(12)))})
    points = loss_curve(records.step_blocks["l"])
    assert points == [(0.0, 0.75), (1.0, 3.5), (2.0, 7.5)]


def test_restart_labels_are_separate_from_the_curves() -> None:
    learner = text(*(step(i, i, 2.0) for i in range(10)))
    restarts = [("learner-1", 3), ("learner-0", 5), ("learner-1", 7)]
    fleet = text(*(mark("restart", time, process=process) for process, time in restarts))
    curves, rows = draw_losses(parse_metrics({"learner-0": learner, "fleet": fleet}), "r").axes
    assert not curves.texts
    assert [label.get_text() for label in rows.get_yticklabels()] == ["learner-1", "learner-0"]
    assert len(draw_losses(parse_metrics({"learner-0": learner}), "r").axes) == 1


def test_the_losses_of_a_large_fleet_fill_the_picture_and_a_nan_is_marked() -> None:
    names = [f"learner-{number}" for number in range(80)]
    journals = dict.fromkeys(names, text(step(1, 1, 3.0), step(2, 2, 2.0)))
    fleet = text(*(mark("restart", 1, process=name) for name in names))
    figure = draw_losses(parse_metrics(journals | {"fleet": fleet}), "r", (Point(3, 0, math.nan),))
    figure.draw_without_rendering()
    losses = figure.axes[0]
    assert losses.get_position().width * losses.get_position().height > 0.6
    assert [x.get_text() for x in losses.get_legend().texts] == ["restart", "not finite"]
    assert losses.get_xlim()[1] >= 3


def test_a_repeated_warm_up_stays_visible_among_many_steps() -> None:
    rates = [0.1 * min((i % 5003 + 1) / 3, 1) for i in range(10_000)]
    lines = text(*(step(i, i, 2.0) | {"learning_rate": x} for i, x in enumerate(rates)))
    metrics = parse_metrics({"a": lines, "without rates": text(step(1, 1, 2.0))})
    [line] = draw_learning_rates(metrics, "r").axes[0].lines
    assert len(line.get_xydata()) <= 1024
    low = [x for x, rate in line.get_xydata() if rate == rates[0]]
    assert low == pytest.approx([0, 5003], abs=32)
