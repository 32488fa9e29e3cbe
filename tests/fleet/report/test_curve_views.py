"""The terminal, `diloco report` and the trackers show a run's curves, and its names as text."""

import io
import json
import math
from contextlib import nullcontext
from dataclasses import replace

import pytest
from click.testing import CliRunner
from rich.console import Console

from decoupled_diloco.rpc.wire import curves_to
from decoupled_diloco.storage.curve_files import encode_curves
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.curves import Curves, Point
from diloco_fleet.commands.report import command
from diloco_fleet.report import plots as reported
from diloco_fleet.report import trackers
from diloco_fleet.report.text import summary_lines
from diloco_fleet.view.live import Scene, render
from diloco_fleet.view.screen import progress_line
from tests.support.fleet.journals import report_from
from tests.support.learner.published_kit import synchronizer

NAME = "[red]$x^$:smile:"
CURVES = (
    Curves(term=1, losses=(Point(1, 10, 4.0), Point(2, 20, 3.0), Point(3, 30, 2.0)))
    .with_evaluation(0, 0, {NAME: 1.7e308})
    .with_evaluation(1, 10, {NAME: math.nan})
    .with_evaluation(2, 20, {NAME: -1.7e308})
)


@pytest.mark.parametrize(("encoding", "bars"), [("utf-8", "█?▁"), ("ascii", "->")])
def test_the_terminal_draws_each_curve(encoding, bars):
    status = admin_pb2.GetStatusResponse(curves=curves_to(CURVES))
    status.curves.evaluations.add(name="\x1b[2J", points=[{"value": 1}])
    console = Console(width=140, file=io.TextIOWrapper(io.BytesIO(), encoding), record=True)
    console.print(render(Scene(run_id="run", address="", status=status)))
    text = console.export_text()
    assert f"evaluation {NAME}  1.7e+308 {bars} -1.7e+308 at global step 2" in text
    assert "2 at global step 3" in text
    assert "\x1b" not in text


@pytest.mark.parametrize("source", ["store", "address"])
def test_a_fleet_that_was_started_by_hand_has_a_report(tmp_path, monkeypatch, source):
    monkeypatch.chdir(tmp_path)
    if source == "store":
        (tmp_path / "store/group-000").mkdir(parents=True)
        (tmp_path / "store/group-000/curves.json").write_bytes(encode_curves(CURVES))
        result = CliRunner().invoke(command, ["store"], catch_exceptions=False)
        assert (tmp_path / "curves.png").read_bytes().startswith(b"\x89PNG")
    else:
        monkeypatch.setattr(reported, "save_figure", lambda *_: None)
        with synchronizer() as fleet:
            fleet.engine.curves.current = CURVES
            result = CliRunner().invoke(command, [fleet.address], catch_exceptions=False)
    assert "The training loss went from 4 to 2." in result.output
    assert "2 at global step 3" in result.output
    points = json.loads((tmp_path / "curve_points.json").read_text())
    assert points[f"evaluation {NAME}"][1] == [1, 10, None]


@pytest.mark.parametrize(("loss", "shown"), [(13.76123, "13.761"), (math.nan, "nan")])
def test_the_terminal_and_the_report_give_one_figure_for_one_step(loss, shown):
    curves = CURVES.with_loss(Point(4, 40, loss))
    status = admin_pb2.GetStatusResponse(curves=curves_to(curves))
    status.learners.add(state="live", loss=2.8, recent_loss=2.8)
    scene = Scene(run_id="run", address="", status=status)
    Console(file=(terminal := io.StringIO()), width=140).print(render(scene))
    assert f" {shown} at global step 4" in terminal.getvalue()
    assert f"| loss {shown} |" in progress_line(scene)
    report = replace(report_from(), newest_loss=max(curves.training))
    assert f" {shown} at global step 4" in "\n".join(summary_lines(report))


def test_trackers_get_each_point_once_and_all_again_after_a_restore(tmp_path, monkeypatch):
    runs = []

    def opened(*_):
        runs.append(rows := [])
        return nullcontext(lambda values, step: rows.append((step, sorted(values))))

    monkeypatch.setattr(trackers, "check_trackers", lambda _: None)
    monkeypatch.setitem(trackers._OPENERS, "mock", opened)
    first = Curves(losses=CURVES.losses[:2])
    restored = Curves(restored_term=2, losses=CURVES.losses[:1])
    polls = first, first.with_evaluation(1, 10, {"x": 1}), restored
    trackers.send_curves(polls, ["mock"], tmp_path, "run")
    loss = ["tokens", "train/loss"]
    assert runs == [[(1, loss), (2, loss), (1, ["evaluation/x", "tokens"])], [(1, loss)]]
