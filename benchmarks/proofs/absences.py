"""Measures what a site's absence does to the model, if its work is kept or overwritten.

One of four sites trains on while it is cut off. Its data is like the others', or its own.
The fleet that overwrites also merges and weighs as release 0.8.0 did.
benchmarks/README.md describes the method. It needs a C compiler.
"""

import copy
import multiprocessing
import sys
import tempfile
from collections.abc import Container, Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Final, NamedTuple

import click
import torch

from benchmarks.harness.lockstep_fleet import LockstepFleet
from benchmarks.harness.output import SEEDS
from benchmarks.harness.sites import HEALTHY, text_of
from benchmarks.paper.training import SEQUENCE_LENGTH
from benchmarks.quality.corpora import write_corpora
from benchmarks.quality.report import table_of
from benchmarks.quality.runs import DENSE
from decoupled_diloco.recipes import FAST
from decoupled_diloco.settings import RunSettings
from learner_client.train.corpus import open_corpus
from learner_client.train.evaluate import evaluate
from learner_client.train.model_config import config_for
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup

NUM_SITES: Final = 4
NUM_SYNCS: Final = 60
DELAY: Final = 2
MAX_WORSE: Final = 0.003
MAX_SLOW_COST: Final = 0.05
SLOW: Final = "merged in every fourth sync"
ABSENCES: Final[dict[str, Container[int]]] = {
    "3 syncs, early": range(5, 8),
    "25 syncs, early": range(5, 30),
    "3 syncs, at the end": range(55, 58),
    "25 syncs, at the end": range(33, 58),
    SLOW: {sync for sync in range(4, NUM_SYNCS) if sync % 4 != 3},
}
"""The syncs that the site misses."""

_AS_RELEASED: Final = {"merge": "rda", "weighting": "paper"}
_BOTH: Final = (False, True)
_SITE: Final = "learner-0"
_HELD_OUT_TOKENS: Final = 32_768


class Case(NamedTuple):
    """One fleet. Without an ``absence``, it is undisturbed."""

    has_own_data: bool
    seed: int
    absence: str | None = None
    keeps_work: bool = True


def _untrained(data: Path, case: Case) -> LockstepFleet:
    changes = {} if case.keeps_work else _AS_RELEASED
    run = RunSettings.from_recipe(FAST, num_learners=NUM_SITES, **changes)
    run = replace(run, total_global_steps=NUM_SYNCS * run.num_fragments)
    trainer = TrainSettings(
        preset=DENSE,
        sequence_length=SEQUENCE_LENGTH,
        batch_size=8,
        num_shards=NUM_SITES,
        seed=case.seed,
    )
    corpus = open_corpus(data)
    config = config_for(trainer, corpus.info)
    fleet = LockstepFleet(Setup(run=run, trainer=trainer, corpus=corpus, config=config), DELAY)
    fleet.keeps_work = case.keeps_work
    if case.has_own_data:
        fleet.members[_SITE].site = copy.deepcopy(HEALTHY["prose"])
    return fleet


def measure(data: Path, case: Case) -> float:
    """Trains to the end, and returns the loss on the sites' mixture, in nats per byte."""
    torch.set_num_threads(1)
    fleet = _untrained(data, case)
    missed = ABSENCES[case.absence] if case.absence else ()
    for sync in range(NUM_SYNCS):
        fleet.connect(_SITE, is_connected=sync not in missed)
        fleet.run_rounds(len(fleet.states))
    losses = [fleet.held_out_loss(_HELD_OUT_TOKENS)] * NUM_SITES
    if case.has_own_data:
        sizes = {"sequence_length": SEQUENCE_LENGTH, "max_tokens": _HELD_OUT_TOKENS}
        losses[0] = evaluate(fleet.published_model(), text_of("prose"), **sizes).loss
    return fmean(losses)


def _line(has_own_data: bool, absence: str, losses: Mapping[Case, float]) -> dict[str, str]:
    def ratio(seed: int, *, keeps_work: bool) -> float:
        undisturbed = losses[Case(has_own_data, seed)]
        return losses[Case(has_own_data, seed, absence, keeps_work)] / undisturbed

    overwritten = [ratio(seed, keeps_work=False) for seed in SEEDS]
    kept = [ratio(seed, keeps_work=True) for seed in SEEDS]
    worse = fmean(kept) / fmean(overwritten) - 1
    holds = worse <= MAX_WORSE and (absence != SLOW or fmean(kept) - 1 <= MAX_SLOW_COST)
    return {
        "data": "its own" if has_own_data else "alike",
        "absence": absence,
        "overwritten, %": " ".join(f"{100 * (x - 1):+.2f}" for x in overwritten),
        "kept, %": " ".join(f"{100 * (x - 1):+.2f}" for x in kept),
        "kept over overwritten, %": f"{100 * worse:+.2f}",
        "verdict": "holds" if holds else "FAILS",
    }


@click.command(help=__doc__)
@click.option("--jobs", type=click.IntRange(min=1), default=2, help="runs at once  [default: 2]")
def main(jobs: int) -> None:
    cases = [Case(*x) for x in product(_BOTH, SEEDS)]
    cases += [Case(*x) for x in product(_BOTH, SEEDS, ABSENCES, _BOTH)]
    with (
        tempfile.TemporaryDirectory(prefix="absences-") as scratch,
        ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool,
    ):
        data = write_corpora(Path(scratch), ())[DENSE].folder
        losses = dict(zip(cases, pool.map(partial(measure, data), cases), strict=True))
    lines = [_line(*x, losses) for x in product(_BOTH, ABSENCES)]
    print(
        f"The final loss of {DENSE} above an undisturbed fleet's, one figure per seed.\n"
        f"Checked, on the seeds' mean: keeping is at most {MAX_WORSE:.1%} worse than overwriting, "
        f"and a site that is rarely merged costs at most {MAX_SLOW_COST:.0%}.\n"
    )
    print(table_of(lines))
    if any(line["verdict"] != "holds" for line in lines):
        sys.exit("an absence harmed the model beyond its bound")


if __name__ == "__main__":
    main()
