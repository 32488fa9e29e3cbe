"""Curves stay bounded, keep their ends, and survive their file."""

import math
from functools import reduce
from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage.curve_files import decode_curves, encode_curves
from decoupled_diloco.storage.store_format import seal, unseal
from decoupled_diloco.values import curves as module
from decoupled_diloco.values.curves import MAX_NAMES, MAX_POINTS, Curves, Point

STORED = Path(__file__).parents[2] / "compatibility/curves/0.6.0/curves.json"
STORED_WITH_GAPS = STORED.parents[1] / "gaps/curves.json"


@pytest.fixture(autouse=True)
def short_curves(monkeypatch):
    monkeypatch.setattr(module, "MAX_LOSSES", 8)
    monkeypatch.setattr(module, "MAX_EVALUATIONS", 8)


def test_losses_become_few_means_that_cover_every_round():
    curves = Curves()
    for step in range(1, 1001):
        curves = curves.with_loss(Point(step, 10 * step, float(step)))
        assert len(curves.losses) <= 8
        assert curves.losses[-1][:2] == (step, 10 * step), "the newest round is in"
    assert curves.losses[0].global_step <= 1000 / 4, "the beginning is still there"
    steps = [x.global_step for x in curves.losses]
    assert steps == sorted(set(steps))
    before = 0
    for point in curves.losses:
        assert point.value == pytest.approx((before + 1 + point.global_step) / 2)
        before = point.global_step


def test_evaluations_are_thinned_but_never_averaged_or_rewritten():
    curves = Curves()
    for step in range(0, 1000, 7):
        curves = curves.with_evaluation(step, step, {"x": -step})
        curve = curves.evaluations["x"]
        assert len(curve) <= 8
        assert (curve[0].global_step, curve[-1].global_step) == (0, step)
    assert len(curve) >= 4
    assert all(x.value == -x.global_step for x in curve)
    assert curves.with_evaluation(0, 0, {"x": 5.0}) == curves
    assert curves.with_evaluation(step, 0, {"x": 5.0}).evaluations["x"][:-1] == curve[:-1]


def test_a_cut_drops_later_points_and_the_curve_goes_on():
    curves = Curves().with_evaluation(5, 0, {"early": 1}).with_evaluation(20, 0, {"late": 1})
    for step in range(1, 31):
        curves = curves.with_loss(Point(step, 0, 1.0))
    curves = curves.until(12)
    assert list(curves.evaluations) == ["early"]
    assert curves.losses[-1].global_step <= 12
    assert curves.with_loss(Point(13, 0, 0.5)).losses[-1].global_step == 13


@pytest.mark.parametrize("num_stored", range(17, 24))
def test_an_ending_completes_an_older_file_whose_last_mean_it_overlaps(num_stored):
    points = [Point(x, x, math.nan if x in (5, 13, 24) else float(x)) for x in range(1, 25)]
    whole = reduce(Curves.with_loss, points, Curves())
    stored = reduce(Curves.with_loss, points[:num_stored], Curves())
    ending = tuple(x for x in whole.training if x.global_step > 17)
    assert encode_curves(stored.with_ending(ending)) == encode_curves(whole)
    assert whole.with_ending(ending[:-1]) is whole


def test_an_ending_keeps_a_gap_within_its_first_mean():
    stored = Curves(losses=(Point(8, 0, 1.0),), gaps=(Point(10, 0, math.nan),))
    assert stored.with_ending((Point(11, 0, 1.0, 3),)).gaps == stored.gaps


def test_gaps_are_stored_in_the_form_that_earlier_releases_read():
    curves = decode_curves(STORED_WITH_GAPS.read_bytes())
    assert [str(x.value) for x in curves.training] == ["2.5", "nan", "2.25"]
    assert not curves.evaluations
    assert encode_curves(curves) == STORED_WITH_GAPS.read_bytes()
    assert unseal(encode_curves(curves)).keys() == unseal(STORED.read_bytes()).keys()


def test_absurd_values_survive_the_file():
    curves = Curves().with_evaluation(1, 2, {"x": math.inf})
    for step in range(99):
        curves = curves.with_loss(Point(step, 0, 1.7976931348623157e308))
    assert all(math.isfinite(x.value) for x in curves.losses), "JSON has no infinity"
    read = decode_curves(encode_curves(curves))
    assert read.losses == curves.losses
    assert math.isnan(read.evaluations["x"][0].value)


@pytest.mark.parametrize("names", [[""], [" "], ["a\nb"], ["\x1b[2J"], ["x" * 65], [3]])
def test_bad_names_are_refused(names):
    with pytest.raises(UsageError) as caught:
        Curves().with_evaluation(0, 0, {"loss": 1}).with_evaluation(1, 0, dict.fromkeys(names, 1))
    assert caught.value.message.isprintable()


def test_many_names_share_a_bounded_number_of_points():
    full = tuple(Point(step, step, 1.0) for step in range(256))
    curves = Curves(evaluations={str(number): full for number in range(MAX_NAMES)})
    thin = curves.with_evaluation(256, 0, {"0": 2.0, "new": 1.0}).evaluations
    assert thin.keys() == curves.evaluations.keys()
    assert sum(map(len, thin.values())) <= MAX_POINTS
    assert (thin["0"][0].global_step, thin["0"][-1].value) == (0, 2.0)


def test_the_stored_format_is_read_and_written_as_recorded():
    curves = decode_curves(STORED.read_bytes())
    assert curves.losses == (Point(1, 64, 2.5), Point(3, 192, 2.25, 2))
    assert curves.gaps == ()
    assert curves.evaluations["größe"][0] == Point(2, 128, 0.5)
    assert encode_curves(curves) == STORED.read_bytes()


@pytest.mark.parametrize(
    "change",
    [
        {"losses": 3},
        {"losses": [[1, 1, None]]},
        {"losses": [[1, 1, 1.0, 0]]},
        {"losses": [[2, 1, 1.0], [1, 1, 1.0]]},
        {"evaluations": [["\x1b", [[1, 1, 1.0]]]]},
        {"evaluations": [["x", []]]},
        {"evaluations": [["x", [[1, 1, "1"]]]]},
    ],
)
def test_malformed_curves_are_damage(change):
    content = {"format": 1, "term": 1, "restored_term": 0, "losses": [], "evaluations": []}
    assert not decode_curves(seal(content))
    with pytest.raises(DilocoError) as caught:
        decode_curves(seal(content | change))
    assert caught.value.reason is Reason.STORE_CORRUPT
