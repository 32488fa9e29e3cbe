"""Measures what faults do to the held-out loss of `micro`, with and without their remedies.

Each fault strikes a fork of a fleet that has trained for 50 syncs at a constant rate. A second
table shows how sick and healthy sites are judged.
benchmarks/README.md describes the method. It needs a C compiler.
"""

import itertools
import json
import math
import multiprocessing
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
import torch

from benchmarks.harness.lockstep_fleet import LockstepFleet
from benchmarks.harness.output import SEEDS
from benchmarks.harness.site_trials import Trial, site_report, try_sites
from benchmarks.harness.sites import Site, random_bytes
from benchmarks.paper.training import SEQUENCE_LENGTH
from benchmarks.quality.corpora import write_corpora
from benchmarks.quality.report import table_of
from benchmarks.quality.runs import DENSE
from decoupled_diloco.files import write_atomically
from decoupled_diloco.recipes import CLASSIC, FAST
from decoupled_diloco.settings import RunSettings
from learner_client.model.parameters import ModuleParameters
from learner_client.services.replaced_weights import ReplacedWeights
from learner_client.train.corpus import Corpus, open_corpus
from learner_client.train.model_config import config_for
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup

H = 24
P = 12
DELAY = 2
SYNCS_BEFORE = 50
SYNCS_AFTER = 20
MAX_RISE = 0.15
MAX_EXCESS = 0.02
OUTAGES: Final = (5, 20, 100)
_RUNS: Final = {
    FAST: RunSettings.from_recipe(FAST),
    "nesterov": RunSettings.from_recipe(CLASSIC, num_fragments=P),
}
_HELD_OUT_TOKENS: Final = 16_384
_CONTROL = "none"
_SHRINK = "8 learners become 1"
_NOISE = "a learner trains on random bytes"


class Cell(NamedTuple):
    """A fleet that is trained once, and then forked for each fault."""

    optimizer: str
    seed: int
    num_learners: int = 4


CELLS: Final = (
    *(Cell(x, SEEDS[0], count) for count in (4, 8) for x in _RUNS),
    *(Cell(x, seed) for seed in SEEDS[1:] for x in _RUNS),
)
SITE_CELLS: Final = tuple(Cell(FAST, seed) for seed in SEEDS)


class Harm(NamedTuple):
    """The effect of one fault, in nats per byte.

    Attributes:
        rise: the highest loss after the fault, above the loss before it.
        excess: the loss `SYNCS_AFTER` syncs later, above that of the undisturbed fleet.
    """

    fault: str
    is_guarded: bool
    rise: float
    excess: float
    num_damped: int
    num_quarantined: int

    @property
    def holds(self) -> bool:
        """Whether it is within the bounds. Those of lost learners leave out their missing data."""
        if self.fault == _CONTROL:
            return not (self.excess or self.num_damped or self.num_quarantined)
        loses_data = self.fault in {_SHRINK, _NOISE}
        return not self.is_guarded or (
            self.rise <= MAX_RISE
            and (loses_data or self.excess <= MAX_EXCESS)
            and self.num_quarantined == (self.fault == _NOISE)
        )


def fleet_for(cell: Cell, corpus: Corpus) -> LockstepFleet:
    """Returns the untrained fleet of a cell."""
    run = replace(_RUNS[cell.optimizer], num_learners=cell.num_learners)
    trainer = TrainSettings(
        preset=DENSE,
        sequence_length=SEQUENCE_LENGTH,
        batch_size=8,
        min_learning_rate_ratio=1.0,
        num_shards=cell.num_learners,
        seed=cell.seed,
    )
    config = config_for(trainer, corpus.info)
    return LockstepFleet(Setup(run=run, trainer=trainer, corpus=corpus, config=config), DELAY)


def _shrink(fleet: LockstepFleet) -> None:
    for name in list(fleet.members)[1:]:
        fleet.remove(name)


def _read_noise(fleet: LockstepFleet) -> None:
    fleet.members["learner-0"].site = Site(batch=random_bytes)


def _load_checkpoint(fleet: LockstepFleet) -> None:
    """One learner restarts and loads the initial weights. Its check may restore the fleet's."""
    member = fleet.members["learner-0"]
    initial = fleet.setup.build_model().parameters()
    weights = member.trainee.weights
    model = torch.nn.ParameterList([weights])  # It shares their memory.
    check = ReplacedWeights(ModuleParameters(model), warn=lambda *_: None, protects=True)
    check.on_join(is_trained=True)
    weights.copy_(torch.nn.utils.parameters_to_vector(initial).detach())
    fleet.train()
    if fleet.is_guarded and check.on_step():
        for fragment in range(P):
            fleet.apply(member, fragment)


def _restart(fleet: LockstepFleet) -> None:
    """All processes start again from the published model. The remedy keeps AdamW's state."""
    fleet.start_leader()
    for member in fleet.members.values():
        if not fleet.is_guarded:
            member.trainee.restore({name: 0 * x for name, x in member.trainee.capture().items()})
        for fragment in range(P):
            fleet.apply(member, fragment)


_FAULTS: Final[dict[str, Callable[[LockstepFleet], None]]] = {
    _CONTROL: lambda _: None,
    _NOISE: _read_noise,
    "checkpoint loaded after joining": _load_checkpoint,
    "restart, optimizer state kept or lost": _restart,
}


def _disturbed(cell: Cell, fleet: LockstepFleet) -> Iterator[tuple[str, LockstepFleet]]:
    """Yields a fork just after each fault. Later seeds repeat only the remedied outages."""
    is_first = cell.seed == SEEDS[0]
    is_large = cell.num_learners == 8
    guards = (True, False) if is_first else (True,)
    for name, strike in ({_SHRINK: _shrink} if is_large else _FAULTS).items():
        for is_guarded in guards if is_first or name == _CONTROL else ():
            strike(fork := fleet.fork(is_guarded=is_guarded))
            yield name, fork
    offline = fleet.fork()
    for length in () if is_large else OUTAGES:
        while offline.local_step < fleet.local_step + length * H:
            offline.train()
        for is_guarded in guards:
            fork = offline.fork(is_guarded=is_guarded)
            fork.start_leader()
            yield f"outage of {length * H} steps", fork


def measure(cell: Cell, corpus: Corpus) -> Iterator[Harm]:
    """Trains a cell. It evaluates every round of the first sync after a fault, then every sync."""
    fleet = fleet_for(cell, corpus)
    fleet.run_rounds(SYNCS_BEFORE * P)
    control = fleet.fork(is_guarded=False)
    control.run_rounds(SYNCS_AFTER * P)
    before, undisturbed = (x.held_out_loss(_HELD_OUT_TOKENS) for x in (fleet, control))
    for fault, fork in _disturbed(cell, fleet):
        losses = []
        for count in [1] * P + [P] * (SYNCS_AFTER - 1):
            fork.run_rounds(count)
            losses.append(fork.held_out_loss(_HELD_OUT_TOKENS))
        rise = max(losses) - before
        excess = losses[-1] - undisturbed
        yield Harm(fault, fork.is_guarded, rise, excess, fork.num_damped, len(fork.quarantined))


def _measure_once(
    data: Path, folder: Path, deadline: float, kind: str, cell: Cell
) -> list[list[Any]]:
    """Returns the stored ``sites`` or ``faults`` of a cell, or measures them if there is time."""
    path = folder / f"{kind}-{cell.optimizer}-{cell.num_learners}-{cell.seed}.json"
    if not path.exists():
        if time.time() > deadline:
            return []
        torch.set_num_threads(1)
        corpus = open_corpus(data)
        found = try_sites(fleet_for(cell, corpus)) if kind == "sites" else measure(cell, corpus)
        text = json.dumps(list(found))
        write_atomically(path, lambda temporary: temporary.write_text(text, encoding="utf-8"))
    rows: list[list[Any]] = json.loads(path.read_text(encoding="utf-8"))
    return rows


def _line(optimizer: str, fault: str, harms: Sequence[Harm]) -> dict[str, str]:
    def each(name: str, form: str, *, is_guarded: bool = True) -> str:
        return " ".join(format(getattr(x, name), form) for x in harms if x.is_guarded == is_guarded)

    return {
        "optimizer": optimizer,
        "fault": fault,
        "rise": each("rise", "+.3f"),
        "excess": each("excess", "+.3f"),
        "damped rounds": each("num_damped", "d"),
        "quarantined": each("num_quarantined", "d"),
        "rise, no remedy": each("rise", "+.3f", is_guarded=False),
        "excess, no remedy": each("excess", "+.3f", is_guarded=False),
        "verdict": "holds" if all(x.holds for x in harms) else "FAILS",
    }


def report(results: Mapping[Cell, Sequence[Harm]]) -> str:
    """Returns a table with one line per optimizer and fault."""
    lines = defaultdict(list)
    for cell, harms in sorted(results.items()):
        for harm in harms:
            lines[cell.optimizer, harm.fault].append(harm)
    return (
        f"Held-out nats per byte of {DENSE}, one figure per seed. H is {H}, or 12 under the "
        f"recipe {FAST}. Updates arrive after {DELAY} steps.\n"
        f"Rise: the highest loss after the fault, above the loss before it. At most {MAX_RISE}.\n"
        f"Excess: the loss {SYNCS_AFTER} syncs later, above an undisturbed fleet without remedies. "
        f"At most {MAX_EXCESS}, unless learners are lost.\n\n"
    ) + table_of([_line(*key, harms) for key, harms in lines.items()])


@click.command(help=__doc__)
@click.option(
    "--results",
    type=click.Path(path_type=Path, file_okay=False),
    help="folder that keeps finished cells, from which a later call resumes",
)
@click.option(
    "--minutes", type=click.FloatRange(min=0), default=math.inf, help="start no cell after this"
)
@click.option("--jobs", type=click.IntRange(min=1), default=2, help="cells at once  [default: 2]")
def main(results: Path | None, minutes: float, jobs: int) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="harm-") as scratch,
        ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool,
    ):
        data = write_corpora(Path(scratch), ())[DENSE].folder
        folder = results or Path(scratch)
        folder.mkdir(parents=True, exist_ok=True)
        work = partial(_measure_once, data, folder, time.time() + 60 * minutes)
        of_sites = pool.map(partial(work, "sites"), SITE_CELLS)
        of_faults = pool.map(partial(work, "faults"), CELLS)
        sites = [[Trial(*row) for row in x] for x in of_sites if x]
        found = {c: [Harm(*row) for row in x] for c, x in zip(CELLS, of_faults, strict=True) if x}
    trials = list(itertools.chain(*sites))
    if found:
        print(report(found), end="\n\n")
    if trials:
        print(site_report(trials))
    if (done := len(found) + len(sites)) < (total := len(CELLS) + len(SITE_CELLS)):
        sys.exit(f"{done} of {total} cells are done; --results keeps and resumes them")
    if not all(x.holds for harms in found.values() for x in harms):
        sys.exit("a fault harmed the model beyond its bound")
    if not all(x.holds for x in trials):
        sys.exit("a site was judged wrongly")


if __name__ == "__main__":
    main()
