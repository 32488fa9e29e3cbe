"""The benchmark of waits has inputs of the stated sizes, and publishes only a whole run."""

import json

import pytest
import torch
from click.testing import CliRunner

from benchmarks.harness.output import FOLDERS
from benchmarks.speed import waiting
from benchmarks.waiting.life import lengthen
from benchmarks.waiting.limits import Wait
from benchmarks.waiting.script import build_model


@pytest.mark.parametrize("size", waiting.SIZES.values())
def test_the_model_has_its_stated_size(size):
    with torch.device("meta"):
        model = build_model(size.millions)
    count = sum(x.numel() for x in model.parameters())
    assert count == pytest.approx(size.millions * 1e6, rel=0.02)


def test_a_lengthened_journal_goes_on_in_time_and_rounds(tmp_path):
    path = tmp_path / "synchronizer.jsonl"
    lines = ({"kind": "round", "time": float(x), "global_step": x} for x in (1, 2, 3))
    path.write_text("".join(f"{json.dumps(x)}\n" for x in lines))
    lengthen(tmp_path, 12)
    longer = list(map(json.loads, path.read_text().splitlines()))
    assert [x["global_step"] for x in longer] == list(range(1, 13))
    assert longer == sorted(longer, key=lambda x: x["time"])


def test_a_part_is_printed_with_its_ratio_and_not_published(tmp_path, monkeypatch):
    waits = [Wait(row, "tiny", 6.0, 1.5, "the disk") for row in ("start", "export")]
    monkeypatch.setattr(waiting, "measure", lambda *_: waits)
    monkeypatch.setitem(FOLDERS, "bench", tmp_path)
    output = CliRunner().invoke(waiting.main, ["--row=export", "--size=small"]).output
    assert "| export | tiny | 6 | 1.5 | 4 | the disk |" in output
    assert "start" not in output
    assert not list(tmp_path.iterdir())
