"""Measures what a site's absence does to the model, if its work is kept or overwritten.

One of four sites trains on while it is cut off. Its data is like the others', or its own.
benchmarks/README.md describes the method. It needs a C compiler.
"""

from __future__ import annotations

import copy
import multiprocessing
import sys
import tempfile
from collections.abc import Container
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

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

_SITE: Final = "learner-0"
_HELD_OUT_TOKENS: Final = 32_768


def _untrained(data: Path, seed: int, *, has_own_data: bool) -> LockstepFleet:
    run = RunSettings.from_recipe(FAST, num_learners=NUM_SITES)
    run = replace(run, total_global_steps=NUM_SYNCS * run.num_fragments)
    trainer = TrainSettings(
        preset=DENSE, sequence_length=SEQUENCE_LENGTH, batch_size=8, num_shards=NUM_SITES, seed=seed
    )
    corpus = open_corpus(data)
    config = config_for(trainer, corpus.info)
    fleet = LockstepFleet(Setup(run=run, trainer=trainer, corpus=corpus, config=config), DELAY)
    if has_own_data:
        fleet.members[_SITE].site = copy.deepcopy(HEALTHY["prose"])
    return fleet


def _final_loss(fleet: LockstepFleet, missed: Container[int], *, has_own_data: bool) -> float:
    """Trains to the end, and returns the loss on the sites' mixture, in nats per byte."""
    for sync in range(NUM_SYNCS):
        fleet.connect(_SITE, is_connected=sync not in missed)
        fleet.run_rounds(len(fleet.states))
    losses = [fleet.held_out_loss(_HELD_OUT_TOKENS)] * NUM_SITES
    if has_own_data:
        sizes = {"sequence_length": SEQUENCE_LENGTH, "max_tokens": _HELD_OUT_TOKENS}
        losses[0] = evaluate(fleet.published_model(), text_of("prose"), **sizes).loss
    return fmean(losses)


def measure(data: Path, has_own_data: bool, seed: int) -> dict[str, tuple[float, float]]:
    """Returns the loss over an undisturbed fleet's, if the work is overwritten and if kept."""
    torch.set_num_threads(1)

    def loss(missed: Container[int], *, keeps_work: bool = True) -> float:
        fleet = _untrained(data, seed, has_own_data=has_own_data)
        fleet.keeps_work = keeps_work
        return _final_loss(fleet, missed, has_own_data=has_own_data)

    best = loss(())
    return {
        name: (loss(missed, keeps_work=False) / best, loss(missed) / best)
        for name, missed in ABSENCES.items()
    }


def _line(data: str, absence: str, ratios: list[tuple[float, float]]) -> dict[str, str]:
    overwritten, kept = zip(*ratios, strict=True)
    worse = fmean(kept) / fmean(overwritten) - 1
    holds = worse <= MAX_WORSE and (absence != SLOW or fmean(kept) - 1 <= MAX_SLOW_COST)
    return {
        "data": data,
        "absence": absence,
        "overwritten, %": " ".join(f"{100 * (ratio - 1):+.2f}" for ratio in overwritten),
        "kept, %": " ".join(f"{100 * (ratio - 1):+.2f}" for ratio in kept),
        "kept over overwritten, %": f"{100 * worse:+.2f}",
        "verdict": "holds" if holds else "FAILS",
    }


@click.command(help=__doc__)
@click.option("--jobs", type=click.IntRange(min=1), default=2, help="seeds at once  [default: 2]")
def main(jobs: int) -> None:
    lines = []
    with (
        tempfile.TemporaryDirectory(prefix="absences-") as scratch,
        ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool,
    ):
        data = write_corpora(Path(scratch), ())[DENSE].folder
        for kind in ("alike", "its own"):
            found = list(pool.map(partial(measure, data, kind != "alike"), SEEDS))
            lines += [_line(kind, name, [seed[name] for seed in found]) for name in ABSENCES]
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
