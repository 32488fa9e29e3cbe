"""`diloco report --tracker` writes a run's curves for TensorBoard and an offline W&B run."""

import pytest
import wandb
from click.testing import CliRunner
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from decoupled_diloco.storage.curve_files import encode_curves
from decoupled_diloco.values.curves import Curves, Point
from diloco_fleet.commands import report
from diloco_fleet.report import writing

pytestmark = pytest.mark.release


def test_a_second_report_replaces_the_abandoned_points(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setattr(writing, "write_curves", lambda *_: None)
    curves = Curves(losses=(Point(1, 10, 4.0), Point(5, 50, 3.0)))
    curves = curves.with_evaluation(0, 0, {"x": 2}).with_evaluation(5, 50, {"x": 1})
    for stored, kinds in ((curves, ["wandb"]), (curves.until(1), [])):
        (tmp_path / "curves.json").write_bytes(encode_curves(stored))
        flags = [f"--tracker={kind}" for kind in ("tensorboard", *kinds)]
        CliRunner().invoke(report.command, [".", *flags], catch_exceptions=False)
    wandb.teardown()
    events = EventAccumulator(str(tmp_path / "tensorboard/fleet")).Reload()
    assert [(x.step, x.value) for x in events.Scalars("evaluation/x")] == [(0, 2.0)]
    assert [(x.step, x.value) for x in events.Scalars("train/loss")] == [(1, 4.0)]
    (offline,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert b"evaluation/x" in offline.read_bytes()
