"""The forms of `make quality` with the guide's settings: few learners, H = 24 and int4."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from benchmarks.paper.training import MILLION, ONE_LAYER, SHAPES
from benchmarks.quality.cells import INT4, Changes
from benchmarks.quality.optimizers import Contender, Contest
from benchmarks.quality.runs import FINE_TUNED, Run
from benchmarks.quality.search import BETA1, RATE, with_values
from decoupled_diloco.settings import RunSettings

NESTEROV, WHOLE = "nesterov", "isoloco-whole"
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


def _flattening() -> Contest:
    width, gains = SHAPES[ONE_LAYER]["hidden_size"], []
    cells: list[Contender] = []
    for learners in (2, 4):
        run = Run(model=ONE_LAYER, steps=1200, batch=_BATCH)
        run = with_values(run, _fleet(ONE_LAYER, learners, NESTEROV, 0.00354))
        plain = Contender(f"{learners} learners, 50 syncs", NESTEROV, run, searches=(RATE,))
        values = _outer("isoloco") | {RATE: 0.00177}
        exact = plain.vary("Newton-Schulz on whole matrices", values | {"outer_tile": width}, RATE)
        tiles = plain.vary("isoloco with 8B's tiles", values | {"outer_tile": width // 64}, RATE)
        whole = exact.vary(WHOLE, _outer(WHOLE))
        cells += [plain, exact, whole, tiles]
        gains += [(whole, exact), (tiles, exact)]
    return Contest(cells, gains=gains)


def _guide() -> Iterator[Contender]:
    for table, model, steps, intervals in (
        ("Pre-training, 2,400 steps", ONE_LAYER, 2400, (24, 96)),
        ("Fine-tuning, 240 steps", FINE_TUNED, 240, (24,)),
    ):
        yield (job := _one_job(table, model, steps, 0.00177))
        for h in intervals:
            for outer, rate in ((NESTEROV, 0.0025), (WHOLE, 0.00177)):
                yield job.vary(f"H = {h}, {outer}", _fleet(model, 2, outer, rate, h), RATE)


def _million() -> Contest:
    job = _one_job("1.07M parameters, 100 syncs", MILLION, 2400, 0.00125)
    cells, splits = [job], []
    for outer, rate in ((NESTEROV, 0.00177), (WHOLE, 0.000884)):
        two = job.vary(f"M = 2, {outer}", _fleet(MILLION, 2, outer, rate), RATE)
        one = two.vary(f"M = 1, {outer}", {"learners": 1}, RATE)
        cells += [two, one]
        splits += [(two, one)]
    return Contest(cells, pairs={"Against one learner with the same outer optimizer": splits})


STUDIES: Final = {
    "flattening": _flattening(),
    "guide": Contest(list(_guide())),
    "million": _million(),
}
