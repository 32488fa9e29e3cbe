"""`make bench-regression` lets two fleets take turns, and reports the ratios of their times."""

import re
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

from click.testing import CliRunner

from benchmarks.speed import regression


def test_each_fleet_goes_first_equally_often(monkeypatch):
    order = []

    def running(source, *_):
        def synchronise():
            order.append(source)
            return SimpleNamespace(seconds=source)

        return nullcontext(Mock(synchronise=synchronise))

    monkeypatch.setattr(regression, "running", running)
    assert regression.sync_seconds([1, 2], 1, "int4", turns=2) == [[1, 1], [2, 2]]
    assert order == [*[1] * 6, *[2] * 6, 1, 1, 2, 2, 2, 2, 1, 1]


def test_a_slower_median_is_reported_and_does_not_fail(monkeypatch, tmp_path):
    monkeypatch.setattr(regression, "built", lambda _: nullcontext(tmp_path))
    monkeypatch.setattr(regression, "sync_seconds", lambda *_: [[1, 15, 99], [9, 10, 11]])
    monkeypatch.setattr(regression, "hub_seconds", lambda *_: [[7], [10]])
    monkeypatch.setattr(regression, "step_seconds", lambda *_: [[9], [10]])
    result = CliRunner().invoke(regression.main, [])
    assert (result.exit_code, result.output.count("| 1.5 (0.111 to 9) | 3.83 |")) == (0, 2)
    assert re.findall(r"0\.[79]0\b", result.output) == ["0.70", "0.90"]
