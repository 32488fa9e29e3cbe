"""`make bench-regression` lets two fleets take turns, and allows the spread of the release."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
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
    assert regression.sync_seconds([1, 2], 1, "int4", turns=2) == [[1] * 8, [2] * 8]
    assert order == [1, 2, *[1] * 4, *[2] * 8, *[1] * 4]


@pytest.mark.parametrize(("today", "exit_code"), [(12.0, 0), (12.1, 1)])
def test_only_a_median_beyond_the_spread_fails(monkeypatch, tmp_path, today, exit_code):
    monkeypatch.setattr(regression, "built", lambda _: nullcontext(tmp_path))
    monkeypatch.setattr(regression, "sync_seconds", lambda *_: [[1, today, 99], [9, 10, 11]])
    assert CliRunner().invoke(regression.main, []).exit_code == exit_code
