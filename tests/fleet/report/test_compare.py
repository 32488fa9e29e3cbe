"""`diloco compare` sets fleets and a script that trained alone side by side."""

import math
import shutil
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch

from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.chronicle import Chronicle
from decoupled_diloco.storage.curve_files import encode_curves
from decoupled_diloco.values.curves import Curves, Point
from diloco_fleet.commands import compare
from diloco_fleet.report.evidence import from_folder
from diloco_fleet.report.figures import compute_report
from diloco_fleet.report.text import summary_lines
from diloco_fleet.run_files import RunFiles
from learner_client import Learner
from tests.support.fleet.command_line import diloco, output_of, refused
from tests.support.fleet.journals import committed, mark, step, text


@pytest.fixture(autouse=True)
def figures(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    drawn = []
    monkeypatch.setattr(compare, "save_figure", lambda figure, _: drawn.append(figure))
    return drawn


def write_run(name, sync_interval, losses):
    """Each round takes a second and 100 tokens. The run rests for a day after its second round."""
    files = RunFiles(Path("runs", name))
    files.metrics.mkdir(parents=True)
    files.config.write_text(f'[run]\nrun_id = "{name}"\nsync_interval = {sync_interval}\n')
    times = {n: n + (86_400.0 if n > 2 else 0.0) for n in range(1, len(losses) + 1)}
    files.metrics_of("fleet").write_text(text(mark("start", 0.0), mark("start", 86_400.0)))
    files.metrics_of("learner-0").write_text(text(*(step(x, n) for n, x in times.items())))
    rounds = (committed(x, n, "0", "0") for n, x in times.items())
    files.metrics_of("synchronizer").write_text(text(*rounds))
    curves = Curves(term=1).with_evaluation(0, 0, {"loss": 9.0, "accuracy": 0.1})
    for n, loss in enumerate(losses, 1):
        curves = curves.with_loss(Point(n, 100 * n, loss))
    curves = curves.with_evaluation(len(losses), 100 * len(losses), {"loss": losses[-1] + 0.5})
    (files.store / "group-000").mkdir(parents=True)
    (files.store / "group-000/curves.json").write_bytes(encode_curves(curves))


def rows_of(*runs):
    return [" ".join(line.split()) for line in output_of("compare", *runs).splitlines()]


def test_two_runs_are_drawn_over_tokens_and_training_time_with_what_differs(figures):
    write_run("short", 12, [4.0, 3.0, 2.5])
    write_run("long", 24, [4.0, math.nan, 3.0, 2.0])
    assert rows_of("short", "runs/long") == [
        "short runs/long",
        "tokens 300 400",
        "training time, s 3.0 4.0",
        "training loss at the end 2.5 2",
        "training loss after 300 tokens 2.5 3",
        "held-out loss at the end 3 2.5",
        "sync_interval 12 24",
        "written: compare.png",
    ]
    by_tokens, by_time, held_out, _ = (axes.lines for axes in figures[0].axes)
    assert by_tokens[0].get_xydata().tolist() == [[100, 4.0], [200, 3.0], [300, 2.5]]
    assert list(by_time[1].get_xdata()) == [1.0, 2.0, 3.0, 4.0]
    assert math.isnan(by_time[1].get_ydata()[1])
    assert held_out[1].get_xydata().tolist() == [[0, 9.0], [400, 2.5]]


def test_settings_are_compared_as_the_hub_has_settled_them():
    for name, strategy in (("a", "balanced"), ("b", "balanced"), ("c", "layer"), ("old", "")):
        write_run(name, 12, [4.0])
        if strategy:
            chronicle = Chronicle(settings=asdict(RunSettings(strategy=strategy, sync_interval=12)))
            Path("runs", name, "store/group-000/chronicle.json").write_bytes(chronicle.encode())
    assert rows_of("a", "runs/b/store")[-2] == "no known setting differs"
    assert "strategy" not in output_of("compare", "old", "runs/b/store")
    assert rows_of("a", "c")[-2] == "strategy balanced layer"


def test_the_fragments_are_those_that_the_model_fills():
    for name, count in (("a", 7), ("b", 12)):
        write_run(name, 12, [4.0])
        with RunFiles(Path("runs", name)).metrics_of("fleet").open("a") as journal:
            journal.write(text(mark("layout", 1.0, num_parameters=99, num_fragments=count)))
    assert rows_of("a", "b")[-2] == "num_fragments 7 12"


def test_the_rounds_of_a_last_sync_do_not_outweigh_the_loss_before_them():
    write_run("a", 12, [4.0])
    trained = [Point(n, 100 * n, 2.0 + n % 2) for n in range(1, 41)]
    repeated = [Point(n, 4000, 2.0) for n in range(41, 53)]
    curves = Curves(term=1, losses=(*trained, *repeated))
    Path("runs/a/store/group-000/curves.json").write_bytes(encode_curves(curves))
    assert "training loss at the end 2.5" in rows_of("a")


def test_without_an_evaluator_the_learners_held_out_losses_are_averaged(figures):
    write_run("a", 12, [4.0])
    files = RunFiles(Path("runs/a"))
    curves = Curves(term=1, losses=(Point(1, 100, 4.0), Point(3, 300, 3.0)))
    (files.store / "group-000/curves.json").write_bytes(encode_curves(curves))
    for name, losses in (("learner-1", {2: 5.0, 3: 3.0}), ("learner-2", {3: 4.0})):
        lines = (mark("evaluation", 1.0, global_step=n, loss=x) for n, x in losses.items())
        files.metrics_of(name).write_text(text(*lines))
    assert "held-out loss at the end 3.5" in rows_of("a")
    assert figures[0].axes[2].lines[0].get_xydata().tolist() == [[200, 5.0], [300, 3.5]]
    files.metrics_of("learner-2").unlink()
    report = replace(compute_report(from_folder(files.root)), export_command="of a user's script")
    assert "newest held-out loss 3 at global step 3" in " ".join(str(summary_lines(report)).split())


def train_alone(losses):
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Learner(model, optimizer, tokens_per_step=50) as learner:
        learner.record_held_out_loss(losses[0] + 1)
        for loss in losses:
            model(torch.ones(4)).sum().backward()
            learner.record_loss(loss)
            optimizer.step()
        learner.record_held_out_loss(torch.tensor(losses[-1] + 0.5))


def test_a_lone_scripts_last_run_stands_beside_a_hubs_store(figures, monkeypatch):
    monkeypatch.setenv("DILOCO_JOURNAL", "alone.jsonl")
    train_alone([9.0] * 5)
    train_alone([3.0, 2.0, 1.0])
    shutil.copytree(Path(__file__).parents[2] / "compatibility/chronicle-1", "store/group-000")
    assert {"tokens 150 768", "num_learners alone 1"} <= set(rows_of("alone.jsonl", "store"))
    by_tokens, by_time, held_out, _ = (axes.lines for axes in figures[0].axes)
    assert held_out[0].get_xydata().tolist() == [[0, 4.0], [150, 1.5]]
    assert by_tokens[0].get_xydata().tolist() == [[50, 3.0], [100, 2.0], [150, 1.0]]
    assert list(by_time[1].get_xdata()[3:5]) == [4.0, 9.0], "a crash has cost four seconds"


def test_what_is_no_run_is_refused():
    Path("notes.txt").write_text("hello\n")
    refused(diloco("compare", "notes.txt"), "RUN_NOT_FOUND", "DILOCO_JOURNAL")
    refused(diloco("compare", "."), "RUN_NOT_FOUND", "no run")
