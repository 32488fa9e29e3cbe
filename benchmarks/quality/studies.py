"""The forms of `make quality` with the guide's settings: few learners, H = 24 and int4."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from benchmarks.paper.training import MILLION, ONE_LAYER, SHAPES, WIDE_LAYER
from benchmarks.quality.cells import INT4, Changes
from benchmarks.quality.optimizers import Contender, Contest
from benchmarks.quality.runs import FINE_TUNED, Run
from benchmarks.quality.search import BETA1, RATE, with_values
from decoupled_diloco.outer.optimizers.isoloco_wide import MAX_SIDE
from decoupled_diloco.settings import RunSettings

NESTEROV, ISOLOCO_WIDE = "nesterov", "isoloco-wide"
_BANDS, _TILES = "isoloco-wide with 8B's bands", "isoloco with 8B's tiles"
_BATCH: Final = 512


def _outer(name: str) -> dict[str, object]:
    """An outer optimizer with its defaults."""
    values: dict[str, object] = {"outer_optimizer": name}
    return values | dict(RunSettings.defaults_given(values))


def _fleet(model: str, learners: int, outer: str, rate: float) -> Changes:
    """Fragments hold whole matrices, as in a large model. One layer has only eight matrices."""
    layout = {"strategy": "balanced", "num_fragments": 24 if model == MILLION else 8}
    inner = {RATE: rate, BETA1: 0.8}
    return {"learners": learners, "sync_interval": 24, **inner, **layout, **INT4, **_outer(outer)}


def _one_job(table: str, model: str, steps: int, rate: float) -> Contender:
    run = Run(model=model, steps=steps, batch=_BATCH, learning_rate=rate)
    return Contender(table, "AdamW data-parallel", run, {BETA1: 0.8}, (RATE, BETA1))


def _as_at_8b(model: str, outer: str) -> dict[str, object]:
    """An optimizer whose tiles or bands cover the share of a matrix that they do at width 4,096."""
    width = SHAPES[model]["hidden_size"]
    if outer == ISOLOCO_WIDE:
        return _outer(outer) | {"band": width * MAX_SIDE // 4096}
    return _outer(outer) | {"outer_tile": width * RunSettings().outer_tile // 4096}


def _nesterov(model: str, learners: int, syncs: int, rate: float, *searches: str) -> Contender:
    run = Run(model=model, steps=24 * syncs, batch=_BATCH)
    run = with_values(run, _fleet(model, learners, NESTEROV, rate))
    table = f"Width {SHAPES[model]['hidden_size']}, {learners} learners, {syncs} syncs"
    return Contender(table, NESTEROV, run, searches=searches)


def _flattening() -> Contest:
    cells, gains = [], []
    one_tile = _outer("isoloco") | {"outer_tile": SHAPES[ONE_LAYER]["hidden_size"]}
    for learners in (2, 4):
        plain = _nesterov(ONE_LAYER, learners, 50, 0.00177, RATE)
        whole = plain.vary("Newton-Schulz on whole matrices", one_tile, RATE)
        bands = whole.vary(_BANDS, _as_at_8b(ONE_LAYER, ISOLOCO_WIDE))
        tiles = plain.vary(_TILES, _as_at_8b(ONE_LAYER, "isoloco"), RATE, halves_rate=True)
        cells += [plain, whole, bands, tiles]
        gains += [(bands, whole), (tiles, whole)]
    return Contest(cells, gains=gains)


def _width() -> Contest:
    """A short check of the trend, with one seed and one inner rate."""
    plain = _nesterov(WIDE_LAYER, 2, 20, 0.000625)
    whole = plain.vary("isoloco-wide on whole matrices", _outer(ISOLOCO_WIDE))
    bands = plain.vary(_BANDS, _as_at_8b(WIDE_LAYER, ISOLOCO_WIDE))
    tiles = plain.vary(_TILES, _as_at_8b(WIDE_LAYER, "isoloco"))
    return Contest([plain, whole, bands, tiles], gains=[(bands, whole), (tiles, whole)], seeds=(0,))


def _guide() -> Iterator[Contender]:
    fleet = _fleet(ONE_LAYER, 2, NESTEROV, 0.00177)
    fleets = {NESTEROV: fleet, _BANDS: {**fleet, **_as_at_8b(ONE_LAYER, ISOLOCO_WIDE)}}
    pre_training = _one_job("Pre-training, 2,400 steps", ONE_LAYER, 2400, 0.00177)
    fine_tuning = _one_job("Fine-tuning, 240 steps", FINE_TUNED, 240, 0.00177)
    yield from (pre_training, fine_tuning)
    for name, values in fleets.items():
        usual = pre_training.vary(f"H = 24, {name}", values, RATE)
        yield usual
        yield usual.vary(f"H = 96, {name}", {"sync_interval": 96})
        yield fine_tuning.vary(f"H = 24, {name}", values, RATE)


def _million() -> Contest:
    job = _one_job("1.07M parameters, 100 syncs", MILLION, 2400, 0.00125)
    cells, splits = [job], []
    for outer, rate in ((NESTEROV, 0.00177), (ISOLOCO_WIDE, 0.000884)):
        two = job.vary(f"M = 2, {outer}", _fleet(MILLION, 2, outer, rate), RATE)
        one = two.vary(f"M = 1, {outer}", {"learners": 1}, RATE)
        cells += [two, one]
        splits += [(two, one)]
    return Contest(cells, pairs={"Against one learner with the same outer optimizer": splits})


STUDIES: Final = {
    "flattening": _flattening(),
    "guide": Contest(list(_guide())),
    "width": _width(),
    "million": _million(),
}
