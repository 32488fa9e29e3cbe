"""The form of `make quality` with two unequal sites. All of its runs take the same time."""

import math
import tempfile
from collections.abc import Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.harness.output import spread
from benchmarks.harness.provenance import provenance
from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.paper.small_model import Array
from benchmarks.paper.training import SEQUENCE_LENGTH
from benchmarks.quality.corpora import torch_files, write_text
from benchmarks.quality.optimizers import SEEDS
from benchmarks.quality.runs import DENSE
from decoupled_diloco.recipes import FAST
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.simulate import simulate
from diloco_fleet.planning.timeline import Timeline, make_timeline
from diloco_fleet.replay.run import replay
from diloco_fleet.replay.trainer import ShippedTrainer
from diloco_fleet.report.text import markdown_table
from learner_client.train.corpus import Corpus, open_corpus
from learner_client.train.evaluate import evaluate
from learner_client.train.model import Model
from learner_client.train.model_config import config_for
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.synthetic import SyntheticTape

MAIN = "main"
OTHER = "other"
ONE_JOB: Final = "one AdamW job"
_RUN: Final = RunSettings.from_recipe(FAST)
_HELD_OUT_TOKENS: Final = 1 << 16


class Site(NamedTuple):
    """A learner: the sequences of each text in its batch, and the duration of its step."""

    batch: tuple[tuple[str, int], ...]
    slowdown: int = 1


LARGE: Final = Site(((MAIN, 24),))
SLOW: Final = LARGE._replace(slowdown=3)
SMALL: Final = Site(((MAIN, 8),))
FOREIGN: Final = Site(((OTHER, 8),))
SLOW_FOREIGN: Final = Site(((OTHER, 24),), slowdown=3)


@dataclass(frozen=True, slots=True)
class SiteRun:
    """A run of ``steps`` inner steps of the large site. ``merge`` is a method or `ONE_JOB`."""

    sites: tuple[Site, ...]
    merge: str = _RUN.merge
    weighting: str = _RUN.weighting
    steps: int = 1200
    seed: int = 0


class Losses(NamedTuple):
    """Held-out nats per byte: on the texts in the shares of their tokens, and on each text."""

    mixture: float
    by_text: dict[str, float]


class SiteTrainee(FusedTrainee):
    """Trains as the site that its shard names. Sites read different parts of one shuffled text."""

    def __init__(self, setup: Setup, run: SiteRun, corpora: Mapping[str, Corpus]) -> None:
        super().__init__(setup)
        self._run = run
        self._texts = {name: np.asarray(corpus.train) for name, corpus in corpora.items()}
        self._orders = {
            name: np.random.default_rng(run.seed).permutation((len(text) - 1) // SEQUENCE_LENGTH)
            for name, text in self._texts.items()
        }
        self._shard = self._position = 0

    def follow(self, entry: TraceEntry) -> None:
        """See `Trainee`."""
        if entry.HasField("shard"):
            self._shard = entry.shard.shard

    def next_batch(self) -> Array:
        """See `FusedTrainee`."""
        rows = []
        for name, size in self._run.sites[self._shard].batch:
            own = np.array_split(self._orders[name], len(self._run.sites))[self._shard]
            starts = SEQUENCE_LENGTH * own[self._position * size + np.arange(size)]
            rows.append(self._texts[name][starts[:, None] + np.arange(SEQUENCE_LENGTH + 1)])
        self._position += 1
        return np.concatenate(rows).astype(np.int64)


def record(run: SiteRun, path: Path) -> int:
    """Writes the tape of a fleet in virtual time, and returns its number of rounds."""

    def timeline_of(model: FleetModel, index: int, count: int) -> Timeline:
        site = run.sites[index]
        size = sum(size for _, size in site.batch)
        own = replace(model, batch_size=size, step=site.slowdown * model.step)
        return make_timeline(own, index, count)

    settings = replace(_RUN, num_learners=len(run.sites), merge=run.merge, weighting=run.weighting)
    fleet = FleetModel(params=2e9, mtbi=math.inf, sequence_length=SEQUENCE_LENGTH, seed=run.seed)
    fleet = replace(fleet, duration=run.steps * fleet.step)
    tape = SyntheticTape()
    with patch("diloco_fleet.planning.simulate.make_timeline", timeline_of):
        outcome = simulate(fleet, settings, tape=tape)
    tape.write(path)
    return outcome.merging.num_rounds


def _setup(run: SiteRun, corpus: Corpus, num_rounds: int) -> Setup:
    trainer = TrainSettings(
        preset=DENSE,
        sequence_length=SEQUENCE_LENGTH,
        learning_rate=0.01,
        warmup_steps=num_rounds // 20,
        total_global_steps=num_rounds,
        seed=run.seed,
    )
    config = config_for(trainer, corpus.info)
    return Setup(run=_RUN, trainer=trainer, corpus=corpus, config=config)


def _trained_model(run: SiteRun, corpora: Mapping[str, Corpus]) -> Model:
    if run.merge == ONE_JOB:
        setup = _setup(run, corpora[MAIN], run.steps)
        trainee = SiteTrainee(setup, run, corpora)
        for step in range(run.steps):
            trainee.step(step)
        model = setup.build_model()
        torch.nn.utils.vector_to_parameters(trainee.weights, model.parameters())
        return model
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "sites.tape"
        setup = _setup(run, corpora[MAIN], record(run, path))
        replayed = replay(Tape(path), partial(SiteTrainee, setup, run, corpora))
    return ShippedTrainer(setup).model_of(replayed)


def perform(run: SiteRun, folders: Mapping[str, Path]) -> Losses:
    """Trains a run on the corpora in these folders, by the names of their texts."""
    corpora = {name: open_corpus(folder) for name, folder in folders.items()}
    measure = partial(
        evaluate,
        _trained_model(run, corpora),
        sequence_length=SEQUENCE_LENGTH,
        max_tokens=_HELD_OUT_TOKENS,
        batch_size=128,
    )
    parts = ((name, size / site.slowdown) for site in run.sites for name, size in site.batch)
    names, sizes = zip(*parts, strict=True)
    by_text = {name: measure(corpora[name].held_out).loss for name in set(names)}
    return Losses(float(np.average([by_text[x] for x in names], weights=sizes)), by_text)


def comparisons() -> dict[str, list[tuple[str, SiteRun, SiteRun]]]:
    """Returns the lines of each table: a name, a run, and the run that it is compared with."""
    job = SiteRun((Site(LARGE.batch + FOREIGN.batch),), ONE_JOB)
    alone = SiteRun((LARGE,), steps=2400)
    different = [("both texts in one batch", job, job)]
    added = [
        ("none", alone, alone),
        ("a third of the speed", replace(alone, sites=(LARGE, SLOW)), alone),
        ("a third of the batch", replace(alone, sites=(LARGE, SMALL)), alone),
    ]
    for name, site in {
        "a third of the batch": FOREIGN,
        "a third of the speed": SLOW_FOREIGN,
    }.items():
        different.append((name, SiteRun((LARGE, site)), job))
        different.append(
            (f"{name}, `weighting = paper`", SiteRun((LARGE, site), "rda", "paper"), job)
        )
    return {
        "The same text, 200 syncs, against the large site alone": added,
        "Another text in the second site, 100 syncs, against one job on the mixture": different,
    }


def _row(name: str, run: SiteRun, against: SiteRun, results: Mapping[SiteRun, Losses]) -> list[str]:
    ours, theirs = ([results[replace(x, seed=seed)] for seed in SEEDS] for x in (run, against))
    gaps = [100 * (a.mixture / b.mixture - 1) for a, b in zip(ours, theirs, strict=True)]
    other = [x.by_text[OTHER] for x in ours if OTHER in x.by_text]
    return [
        run.merge,
        name,
        spread((x.mixture for x in ours), 3),
        "-" if run == against else spread(gaps, 2),
        "-" if run == against else ", ".join(f"{x:.2f}" for x in gaps),
        *([spread(other, 3)] if other else []),
    ]


def measure_sites(main: Corpus, scratch: Path, pool: Executor) -> str:
    """Trains all runs, with PyTorch's C++ headers as the other text, and returns the tables."""
    made_with = provenance()
    other = write_text(torch_files("*.h", "include/c10"), scratch / OTHER, 0.05)
    folders = {MAIN: main.folder, OTHER: other.folder}
    tables = comparisons()
    runs = [
        replace(x, seed=seed) for lines in tables.values() for _, x, _ in lines for seed in SEEDS
    ]
    results = {}
    for run, losses in zip(runs, pool.map(partial(perform, folders=folders), runs), strict=True):
        print(f"{run}: {losses.mixture:.4f}")
        results[run] = losses
    seeds = ", ".join(map(str, SEEDS))
    parts = [
        "# Quality, sites form",
        f"Held-out nats per byte at equal time; mean and standard deviation over seeds {seeds}.",
    ]
    header = ("merge", "second site", "loss", "% above", "by seed", "loss on the other text")
    for title, lines in tables.items():
        rows = [_row(*line, results) for line in lines]
        parts += [f"## {title}", markdown_table(header[: len(rows[0])], rows).strip()]
    return "\n\n".join([*parts, made_with]) + "\n"
