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


def _fleet(model: str, learners: int, outer: str, rate: float, h: int = 24) -> Changes:
    """Fragments hold whole matrices, as in a large model. One layer has only eight matrices."""
    layout = {"strategy": "balanced", "num_fragments": 24 if model == MILLION else 8}
    inner = {RATE: rate, BETA1: 0.8}
    return {"learners": learners, "sync_interval": h, **inner, **layout, **INT4, **_outer(outer)}


def _one_job(table: str, model: str, steps: int, rate: float) -> Contender:
    run = Run(model=model, steps=steps, batch=_BATCH, learning_rate=rate)
    return Contender(table, "AdamW data-parallel", run, {BETA1: 0.8}, (RATE, BETA1))


def _as_at_8b(model: str, outer: str) -> dict[str, object]:
    """An optimizer whose tiles or bands cover the share of a matrix that they do at width 4,096."""
    width = SHAPES[model]["hidden_size"]
    if outer == ISOLOCO_WIDE:
        return _outer(outer) | {"band": width * MAX_SIDE // 4096}
    return _outer(outer) | {"outer_tile": width * RunSettings().outer_tile // 4096}


def _nesterov(model: str, learners: int, syncs: int, rate: float) -> Contender:
    run = Run(model=model, steps=24 * syncs, batch=_BATCH)
    table = f"Width {SHAPES[model]['hidden_size']}, {learners} learners, {syncs} syncs"
    return Contender(
        table, NESTEROV, with_values(run, _fleet(model, learners, NESTEROV, rate)), searches=(RATE,)
    )


def _flattening() -> Contest:
    cells, gains = [], []
    one_tile = _outer("isoloco") | {"outer_tile": SHAPES[ONE_LAYER]["hidden_size"]}
    for learners in (2, 4):
        plain = _nesterov(ONE_LAYER, learners, 50, 0.00177)
        whole = plain.vary("Newton-Schulz on whole matrices", one_tile, RATE)
        bands = whole.vary(_BANDS, _as_at_8b(ONE_LAYER, ISOLOCO_WIDE))
        tiles = plain.vary(_TILES, _as_at_8b(ONE_LAYER, "isoloco"), RATE, halves_rate=True)
        cells += [plain, whole, bands, tiles]
        gains += [(bands, whole), (tiles, whole)]
    return Contest(cells, gains=gains)


def _width() -> Contest:
    """The rates follow Nesterov's, in the ratios that `_flattening` finds for two learners."""
    plain = _nesterov(WIDE_LAYER, 2, 25, 0.000625)
    whole = plain.vary("isoloco-wide on whole matrices", _outer(ISOLOCO_WIDE))
    bands = plain.vary(_BANDS, _as_at_8b(WIDE_LAYER, ISOLOCO_WIDE))
    tiles = plain.vary(_TILES, _as_at_8b(WIDE_LAYER, "isoloco"), halves_rate=True)
    return Contest([plain, whole, bands, tiles], gains=[(bands, whole), (tiles, whole)], seeds=(0,))


def _guide() -> Iterator[Contender]:
    bands = _as_at_8b(ONE_LAYER, ISOLOCO_WIDE)
    for table, model, steps, intervals in (
        ("Pre-training, 2,400 steps", ONE_LAYER, 2400, (24, 96)),
        ("Fine-tuning, 240 steps", FINE_TUNED, 240, (24,)),
    ):
        yield (job := _one_job(table, model, steps, 0.00177))
        for h in intervals:
            fleet = _fleet(model, 2, NESTEROV, 0.00177, h)
            yield job.vary(f"H = {h}, {NESTEROV}", fleet, RATE)
            yield job.vary(f"H = {h}, {_BANDS}", {**fleet, **bands}, RATE)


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
