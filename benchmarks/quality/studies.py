"""The forms of `make quality` that study the recipes, their traffic and their flattening."""

from dataclasses import replace
from functools import cache
from typing import Final

from benchmarks.paper.training import MILLION, ONE_LAYER, SEQUENCE_LENGTH, SHAPES
from benchmarks.quality.cells import INT4, Changes
from benchmarks.quality.optimizers import Contender, Contest, Pairs
from benchmarks.quality.runs import (
    CONVNET,
    DISTILGPT2,
    EXPERTS,
    FINE_TUNED,
    LORA,
    MLP,
    SGD,
    SMALL,
    Run,
)
from benchmarks.quality.search import BETA1, RATE, with_values
from decoupled_diloco.outer.optimizers.isoloco_wide import MAX_SIDE
from decoupled_diloco.outer_registry import load_optimizer
from decoupled_diloco.recipes import CLASSIC, FAST, FINETUNE, LONG_INTERVAL, RECIPES
from decoupled_diloco.settings import RunSettings

NESTEROV = "nesterov"
ISOLOCO_WIDE = "isoloco-wide"
_BANDS = "isoloco-wide with 8B's bands"
_TILES = "isoloco with 8B's tiles"
_BATCH: Final = 512


def _outer(name: str) -> dict[str, object]:
    """An outer optimizer with its defaults."""
    return {"outer_optimizer": name, **load_optimizer(name).defaults}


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
    cells = []
    gains = []
    one_tile = _outer("isoloco") | {"outer_tile": SHAPES[ONE_LAYER]["hidden_size"]}
    for learners in (2, 4):
        plain = _nesterov(ONE_LAYER, learners, 50, 0.00177, RATE)
        whole = plain.vary("Newton-Schulz on whole matrices", one_tile, RATE)
        bands = whole.vary(_BANDS, _as_at_8b(ONE_LAYER, ISOLOCO_WIDE))
        tiles = plain.vary(_TILES, _as_at_8b(ONE_LAYER, "isoloco"), RATE, halves_rate=True)
        cells += [plain, whole, bands, tiles]
        gains += [(bands, whole), (tiles, whole)]
    return Contest(cells, gains=gains)


def _recipe(name: str, learners: int = 2) -> dict[str, object]:
    """A fleet with the rate of its data-parallel job, the usual beta1, and no tuning of its own."""
    own = {} if name == CLASSIC else RECIPES[name]  # A trial begins with the classic values.
    return {"learners": learners, BETA1: 0.9, "recipe": name, **LONG_INTERVAL, **own}


def _both_recipes(job: Contender, learners: int = 2, band: int = 0) -> tuple[Contender, Contender]:
    size = f"M = {learners}"
    values = _recipe(FAST, learners) | {"band": band}
    # Only the MLP has a lookup table. On the others, both optimizers give the same bits, so one set
    # of runs serves for both.
    if isinstance(job.origin, Run) and job.origin.model != MLP:
        values["outer_optimizer"] = ISOLOCO_WIDE
    fast = job.vary(f"{size}, {FAST}", values)
    return fast, job.vary(f"{size}, {CLASSIC}", _recipe(CLASSIC, learners))


def _ordinary_job(
    table: str, model: str, steps: int, rate: float, batch: int = _BATCH, **inner: object
) -> Contender:
    """A data-parallel job of which only the rate is tuned."""
    run = Run(model=model, steps=steps, batch=batch, learning_rate=rate)
    return Contender(table, "Data-parallel", run, inner, (RATE,))


def _comparing(pairs: Pairs, *further: Contender) -> Contest:
    cells = dict.fromkeys(x for pair in pairs for x in (pair[0].baseline, *pair))
    return Contest([*cells, *further], pairs={"The fast recipe against the classic one": pairs})


_SHORT_JOB: Final = _ordinary_job("29k parameters", SMALL, 1200, 0.00707)
_LONG_JOB: Final = _ordinary_job("29k parameters, 4,800 steps", SMALL, 4800, 0.00707)


def _recipes() -> Contest:
    others = (
        _LONG_JOB,
        _ordinary_job("29k parameters, Muon", SMALL, 1200, 0.01, inner_optimizer="muon"),
        _ordinary_job("29k parameters, SGD", SGD, 1200, 0.226),
        _ordinary_job("Experts", EXPERTS, 1200, 0.00707),
        _ordinary_job("MLP on text", MLP, 1200, 0.01, batch=128 * SEQUENCE_LENGTH),
        _ordinary_job("Convnet on digits", CONVNET, 480, 0.0141),
        _ordinary_job("Fine-tuning with LoRA", LORA, 240, 0.02),
    )
    wider = (
        _one_job("197k parameters", ONE_LAYER, 2400, 0.00177),
        _one_job("Fine-tuning", FINE_TUNED, 240, 0.00177),
    )
    band = SHAPES[ONE_LAYER]["hidden_size"] * MAX_SIDE // 4096
    return _comparing(
        [
            *(_both_recipes(_SHORT_JOB, learners) for learners in (2, 1, 8)),
            *map(_both_recipes, others),
            *(_both_recipes(job, band=band) for job in wider),
        ]
    )


@cache
def _with_traffic(job: Contender, learners: int, interval: int, codec: str = "int4") -> Contender:
    """The fast recipe with H = P = ``interval``, and one codec for both directions."""
    fast, _ = _both_recipes(job, learners)
    rounds = {"sync_interval": interval, "num_fragments": interval}
    codecs = {"codec_up": codec, "codec_down": codec}
    return fast.vary(f"M = {learners}, H = {interval}, {codec}", {**rounds, **codecs})


def _traffic() -> Contest:
    """Measures the two choices that `diloco plan` makes: a shorter H, and fewer bits."""
    shorter = [
        (_with_traffic(job, learners, interval), _with_traffic(job, learners, 12))
        for job, learners, interval in (
            (_SHORT_JOB, 8, 4),
            (_SHORT_JOB, 8, 6),
            (_SHORT_JOB, 4, 4),
            (_LONG_JOB, 8, 4),
            (_LONG_JOB, 8, 6),
        )
    ]
    coarser = [
        (_with_traffic(job, learners, 12, "int2"), _with_traffic(job, learners, 24))
        for job, learners in ((_SHORT_JOB, 2), (_SHORT_JOB, 8), (_LONG_JOB, 2))
    ]
    cells = dict.fromkeys(x for pair in shorter + coarser for x in (pair[0].baseline, *pair))
    return Contest(
        sorted(cells, key=lambda x: x.baseline is _LONG_JOB),
        pairs={"A shorter H": shorter, "Half the bits against twice the H": coarser},
    )


def _million() -> Contest:
    job = _one_job("1.07M parameters", MILLION, 2400, 0.00125)
    cells: list[Contender] = []
    splits = []
    for outer, rate in ((NESTEROV, 0.00177), (ISOLOCO_WIDE, 0.000884)):
        two = job.vary(f"M = 2, tuned {outer}", _fleet(MILLION, 2, outer, rate), RATE)
        one = two.vary(f"M = 1, tuned {outer}", {"learners": 1}, RATE)
        cells += [two, one]
        splits += [(two, one)]
    contest = _comparing([_both_recipes(job)], *cells)
    split = {"Against one learner with the same outer optimizer": splits}
    return replace(contest, pairs={**contest.pairs, **split})


def _distilgpt2() -> Contest:
    job = _ordinary_job("The last block of distilgpt2", DISTILGPT2, 240, 0.00354, batch=128)
    return _comparing([_both_recipes(job)])


def _narrow() -> Contest:
    """Compares the recipes at rates that a script brings along, without any search."""
    tasks = (  # model, steps, samples per step, rates
        ("subspace", 240, 64, (1e-4, 1e-3)),
        ("sparse-tables", 360, 256, (2e-2,)),
        ("state-space", 360, 32, (3e-3,)),
        ("smooth-regression", 360, 64, (3e-3,)),
        ("classifier", 144, 16, (2e-5, 1e-4, 1e-3)),
    )
    harms = []
    for model, steps, samples, rates in tasks:
        for rate in rates:
            run = Run(model=model, steps=steps, batch=samples * SEQUENCE_LENGTH, learning_rate=rate)
            table = f"{model} at rate {rate:g}"
            classic = Contender(table, CLASSIC, with_values(run, _recipe(CLASSIC)))
            harms += [(classic.vary(name, _recipe(name)), classic) for name in (FAST, FINETUNE)]
    cells = dict.fromkeys(cell for pair in harms for cell in pair)
    return Contest(list(cells), harms=harms, unit="cross-entropy or squared error")


STUDIES: Final = {
    "narrow": _narrow(),
    "recipes": _recipes(),
    "traffic": _traffic(),
    "million": _million(),
    "distilgpt2": _distilgpt2(),
    "flattening": _flattening(),
}
