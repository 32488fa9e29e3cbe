"""Users' names reach the terminal, Markdown and plots as text, whatever markup they resemble."""

import dataclasses
import html
import io

import pytest
from markdown_it import MarkdownIt
from rich.console import Console

from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.figures import compute_report
from diloco_fleet.report.plots import draw_losses, save_figure
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.report.text import markdown, summary_lines
from diloco_fleet.view.live import Scene, render
from diloco_fleet.view.screen import note_lines

NAMES = (
    "rack[/b]", "node[a1]", "eu:cloud:1", "lr$LR_$SEED", "<img/src=x>", "`<b>`", "a|b", "_a_*b*",
    "[a](b)", "&lt;", "rack-²", "a\x1b[2Jb",
)  # fmt: skip


def spelled(name):
    return name.replace("\x1b", r"\x1b")


@pytest.mark.parametrize("name", NAMES)
def test_terminal_shows_the_name(name):
    status = admin_pb2.GetStatusResponse()
    status.learners.add(learner_id=name, state="live", stalled_seconds=61.0)
    status.warnings.add(reason="STALLED", subject=name)
    scene = Scene(run_id=name, address="", status=status)
    console = Console(file=io.StringIO(), width=200)
    console.print(render(scene))
    assert console.file.getvalue().count(spelled(name)) == 3
    assert spelled(name) in note_lines(scene)[0]


@pytest.mark.parametrize("name", NAMES)
def test_report_shows_the_name(name):
    metrics, settings = RunMetrics(problems=(name,)), {"run": {"run_id": name}}
    report = dataclasses.replace(
        compute_report(Evidence(metrics, num_learners=1, run_id=name, settings=settings)),
        sample=name,
    )
    report = dataclasses.replace(report, contributions={name: 1}, given_up=(name,))
    page = MarkdownIt().enable("table").render(markdown(report))
    assert page.count(html.escape(spelled(name))) == 6
    assert "".join(summary_lines(report)).count(spelled(name)) == 2


def test_plot_takes_any_name(tmp_path):
    name = "lr$LR_$SEED \\$\x1b"
    save_figure(draw_losses(RunMetrics(steps={name: ()}), name), tmp_path / "loss.png")
    assert (tmp_path / "loss.png").read_bytes().startswith(b"\x89PNG")
