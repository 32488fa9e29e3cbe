"""The form of `make quality` that compares optimizers, on seeds that no search has used."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from benchmarks.paper.training import WIDE
from benchmarks.quality.cells import Changes, Measured, Results, results_of
from benchmarks.quality.runs import DENSE, H, Run
from benchmarks.quality.search import (
    BETA1,
    MUON,
    OUTER_MOMENTUM,
    OUTER_RATE,
    RATE,
    climb,
    halved,
    with_values,
)

LONG = "29k parameters, T/H = 400"
LARGER = "505k parameters, T/H = 100"
INNER = "29k parameters, T/H = 100"
STALE = "29k parameters, T/H = 100, late updates"
CODECS: Final = "29k parameters, T/H = 100, eight learners"
SEEDS: Final = (5, 6, 7)


@dataclass(frozen=True, slots=True, eq=False)
class Contender:
    """A line of a table, and the way to its settings.

    Attributes:
        origin: a run, or the contender whose tuned run this one starts from.
        values: the settings that it changes; see `with_values`.
        searches: the settings that are then tuned, in this order.
        halves_rate: it starts from half the inner rate of its origin.
    """

    table: str
    name: str
    origin: Run | Contender
    values: Changes = field(default_factory=dict)
    searches: tuple[str, ...] = ()
    halves_rate: bool = False

    def vary(
        self, name: str, values: Changes, *searches: str, halves_rate: bool = False
    ) -> Contender:
        """Returns a contender of the same table that starts from this one."""
        return Contender(self.table, name, self, values, searches, halves_rate)

    @property
    def baseline(self) -> Contender:
        """The nearest data-parallel contender that it stems from, or else its first ancestor."""
        if isinstance(self.origin, Run):
            return self
        return self.origin.baseline if self.origin.is_fleet else self.origin

    @property
    def is_fleet(self) -> bool:
        """Whether it has learners."""
        if isinstance(self.origin, Run):
            return bool(self.origin.learners)
        return "learners" in self.values or self.origin.is_fleet

    def tuned(self, results: Results) -> Run:
        """Returns its run on seed 0, or raises `NotYetError` with the next runs of a search."""
        run = self.origin if isinstance(self.origin, Run) else self.origin.tuned(results)
        run = with_values(halved(run) if self.halves_rate else run, self.values)
        for name in self.searches:
            run = climb(run, name, results)
        return run


Pairs = Sequence[tuple[Contender, Contender]]


@dataclass(frozen=True, slots=True)
class Contest:
    """A `Suite` of contenders, each of which is compared with its baseline.

    Attributes:
        pairs: further comparisons by title, of each first contender with the second.
        gains: asks how much the first keeps of the second's gain over their common baseline.
        harms: compares the first's improvement in loss, and its forgetting, with the second's.
        unit: what the losses are.
    """

    contenders: Sequence[Contender]
    pairs: Mapping[str, Pairs] = field(default_factory=dict)
    gains: Pairs = ()
    harms: Pairs = ()
    unit: str = "nats per byte"
    seeds: tuple[int, ...] = SEEDS

    def cells(self) -> Sequence[Contender]:
        """See `Suite`."""
        return self.contenders

    def measure(self, cell: Contender, results: Results) -> Measured:
        """See `Suite`."""
        pair = cell.tuned(results), cell.baseline.tuned(results)
        found = results_of((replace(x, seed=seed) for x in pair for seed in self.seeds), results)
        return Measured(pair[0], found[: len(self.seeds)], found[len(self.seeds) :])


def _adamw(table: str, model: str, horizon: int, rate: float, *searches: str) -> Contender:
    run = Run(model=model, steps=horizon * H, batch=1024, learning_rate=rate)
    return Contender(table, "AdamW data-parallel", run, {BETA1: 0.8}, searches)


def _outer(name: str, rate: float, momentum: float) -> dict[str, object]:
    return {"outer_optimizer": name, OUTER_RATE: rate, OUTER_MOMENTUM: momentum}


_NESTEROV: Final = {"learners": 4, BETA1: 0.9} | _outer("nesterov", 0.4, 0.7)
_ISOLOCO: Final = {"learners": 4, BETA1: 0.8} | _outer("isoloco", 0.7, 0.7)

_LONG: Final = _adamw(LONG, DENSE, 400, 0.00707, BETA1, RATE)
_FOUR: Final = _LONG.vary("M = 4, isoloco", _ISOLOCO | {RATE: 0.00354})
_EIGHT: Final = _FOUR.vary("M = 8, isoloco", {"learners": 8})
_LONG_FLEETS: Final = (
    _FOUR,
    _EIGHT,
    _FOUR.vary("M = 4, isoloco, churn", {"crashes": True}),
    _EIGHT.vary("M = 8, isoloco, churn", {"crashes": True}),
)

_LARGER: Final = _adamw(LARGER, WIDE, 100, 0.005, RATE, BETA1)
BEFORE: Final = _LARGER.vary("M = 4, nesterov", _NESTEROV)
AFTER: Final = _LARGER.vary("M = 4, isoloco", _ISOLOCO, halves_rate=True)
"""Its gap is to be at most half that of `BEFORE`."""

_FOUR_NESTEROV: Final = _LONG.vary("M = 4, nesterov", _NESTEROV)
_EIGHT_NESTEROV: Final = _LONG.vary("M = 8, nesterov", _NESTEROV | {"learners": 8})
SINGLE_LEARNERS: Final = {
    _FOUR.vary("M = 1, isoloco", {"learners": 1}, RATE): (_FOUR, _EIGHT),
    _FOUR_NESTEROV.vary("M = 1, nesterov", {"learners": 1}): (_FOUR_NESTEROV, _EIGHT_NESTEROV),
}
"""One learner with the whole batch, and the fleets that have its outer optimizer.

Their gap is the cost of splitting a run. The gap to AdamW includes the outer optimizer's gain.
"""

_SHORT: Final = _adamw(INNER, DENSE, 100, 0.0141, BETA1, RATE)
_SHORT_FOUR: Final = _SHORT.vary("M = 4, isoloco", _ISOLOCO, RATE, BETA1)
_BF16: Final = Contender(CODECS, "bf16", _SHORT_FOUR, {"learners": 8})
_INT4: Final = _BF16.vary("int4", {"codec_up": "int4", "codec_down": "int4"})
_INT2: Final = _BF16.vary("int2", {"codec_up": "int2", "codec_down": "int2"})
_FED_BACK: Final = _INT2.vary(
    "int2, feedback 0.5", {"error_feedback": True, "error_feedback_decay": 0.5}
)
_HALVED: Final = _FED_BACK.vary("int2, both errors halved", {"halves_residual": True})
ROUNDINGS: Final = (
    (_INT4.vary("int4, two sites with relays", {"sites": 2}), _INT4),
    (_HALVED, _INT2),
    *((x, _BF16) for x in (_INT4, _INT2, _FED_BACK, _HALVED)),
)
"""Pairs of fleets that differ only in how they round. Relays are to cost at most 0.5 %."""


def _further() -> list[Contender]:
    """Inner optimizers, late updates and roundings; the costly ones come last."""
    adamw = _SHORT
    isoloco = _SHORT_FOUR
    nesterov = adamw.vary("M = 4, nesterov", _NESTEROV)
    muon = adamw.vary("Muon data-parallel", {"inner_optimizer": "muon", MUON: 0.8}, MUON, RATE)
    muon_fleet = muon.vary("M = 4, Muon, nesterov", {"learners": 4}, MUON, RATE)
    late = Contender(STALE, "M = 4, nesterov", nesterov, {"stale": True}, (OUTER_RATE,))
    cgad = late.vary("M = 4, cgad", _outer("cgad", 0.025, 0.5), OUTER_RATE, OUTER_MOMENTUM)
    return [
        *(adamw, nesterov, isoloco, late, cgad, muon, muon_fleet),
        nesterov.vary("M = 4, nesterov, tuned beta1", {}, BETA1),
        nesterov.vary("M = 4, isoloco, inner settings of nesterov", _outer("isoloco", 0.7, 0.7)),
        late.vary("M = 4, isoloco", _outer("isoloco", 0.55, 0.7), OUTER_RATE),
        late.vary("M = 4, heloco", _outer("heloco", 0.7, 0.7), OUTER_RATE),
        Contender(INNER, "M = 4, cgad", cgad, {"stale": False}, (OUTER_RATE,)),
        muon_fleet.vary("M = 4, Muon, isoloco", _outer("isoloco", 0.55, 0.7), OUTER_RATE),
        *dict.fromkeys(x for pair in ROUNDINGS for x in pair),
        _FOUR_NESTEROV,
        _EIGHT_NESTEROV,
    ]


OPTIMIZERS: Final = Contest(
    (_LONG, *_LONG_FLEETS, _LARGER, BEFORE, AFTER, *SINGLE_LEARNERS, *_further()),
    pairs={
        "Against one learner with the same outer optimizer": [
            (fleet, single) for single, fleets in SINGLE_LEARNERS.items() for fleet in fleets
        ],
        "Codecs and relays, with eight learners and isoloco": ROUNDINGS,
    },
)
