"""The time to a held-out loss on two sites, beside torchft, elastic DDP and one site alone.

It tunes every system with AdamW and with Muon, and then measures the situations that have a bar
first. It continues from the runs in results/training.jsonl. Delete that file to begin anew.
"""

import functools
import itertools
import math
import multiprocessing
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import FOLDERS
from benchmarks.harness.provenance import provenance
from benchmarks.harness.released import ROOT
from benchmarks.paper.training import ONE_LAYER
from benchmarks.peers.environments import environments_option
from benchmarks.peers.fleet import is_possible
from benchmarks.quality.corpora import write_pinned_corpora
from benchmarks.training import counted, plan
from benchmarks.training.ledger import Ledger, is_disturbed
from benchmarks.training.model import held_out_loss
from benchmarks.training.plan import SITUATIONS, SYSTEMS, Row
from benchmarks.training.ratio import enclose
from benchmarks.training.report import Report
from benchmarks.training.testbed import Testbed
from benchmarks.training.tuning import Values, starts_of, tune, tune_from
from learner_client.train.corpus import open_corpus

_DATA: Final = ROOT / "artifacts/training" / ONE_LAYER
_ATTEMPTS: Final = 3
_ORDER: Final = sorted(SYSTEMS, key=plan.OURS.__contains__)
"""Our budgets depend on the rivals' losses."""
_BARS_FIRST: Final = sorted(SITUATIONS, key=lambda x: x not in plan.BARS)


class _Runner:
    """Adds the runs that the ledger lacks, and ends the program instead once its time is up.

    Attributes:
        testbed: returns the testbed for timed runs. Trials need none.
    """

    testbed: Callable[[], Testbed]

    def __init__(self, ledger: Ledger, deadline: float) -> None:
        self._ledger = ledger
        self._deadline = deadline
        self._provenance = provenance()

    def loss_of(self, row: Row) -> float:
        for attempt in itertools.count():
            if lines := [x for x in self._ledger.find(row) if not is_disturbed(x)]:
                return float(lines[-1]["loss"])
            if attempt == _ATTEMPTS:
                break
            self._run(row)
        raise click.ClickException("the machine cannot keep the pace; idle it, or raise --slower")

    def search(self, system: str, start: Values, situations: Sequence[str]) -> None:
        """Runs the trials of one search. Several processes may do so at once."""
        for situation in situations:
            self.loss_of(tune_from(start, system, situation, self.loss_of))

    def measure(self, row: Row) -> None:
        """Runs a rival's budget, or enough of ours to enclose the best alternative's loss."""
        self.loss_of(row)
        targets = Report(self._ledger.lines()).best_of(plan.ALTERNATIVES, row.situation)
        if row.system in plan.OURS and (target := targets.get(row.seed)):
            enclose(target, lambda x: self.loss_of(replace(row, budget=round(x * row.budget))))

    def _run(self, row: Row) -> None:
        if time.monotonic() + row.budget * row.step_s >= self._deadline:
            raise click.ClickException("--minutes have passed; repeat the command to continue")
        if row.step_s:
            result = self.testbed().run(row)
        else:
            result = {"loss": held_out_loss(row, _DATA, counted.train(row, _DATA))}
        self._ledger.add(row, result | {"provenance": self._provenance})
        print(time.strftime("%X"), row, result, file=sys.stderr)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--system", type=click.Choice(_ORDER), multiple=True, default=_ORDER)
@click.option("--situation", type=click.Choice(_BARS_FIRST), multiple=True, default=_BARS_FIRST)
@click.option(
    "--seed",
    type=click.IntRange(1),
    multiple=True,
    help="0 tunes.  [default: 1 to 8 for the rows behind a bar, and fewer for the others]",
)
@click.option(
    "--only-tune", is_flag=True, help="Publish nothing. This needs no torchft and no idle machine."
)
@click.option(
    "--anew", is_flag=True, help="First delete the runs of these systems in these situations."
)
@click.option("--jobs", type=click.IntRange(1), default=2, help="Searches at once.")
@click.option("--slower", type=click.FloatRange(1), default=1.0, help="Factor on a step's time.")
@click.option("--minutes", type=click.FloatRange(0), default=math.inf, help="End runs by then.")
@environments_option
def main(
    *,
    system: Sequence[str],
    situation: Sequence[str],
    seed: Sequence[int],
    only_tune: bool,
    anew: bool,
    jobs: int,
    slower: float,
    minutes: float,
    environments: Path,
) -> None:
    """Tunes, measures and publishes."""
    peers = [] if set(system) <= set(plan.OURS) else ["torchft"]
    if not only_tune and not is_possible("training", environments, peers):
        return
    if not _DATA.exists():
        write_pinned_corpora(_DATA.parent, ())
    ledger = Ledger(FOLDERS["bench"] / "training.jsonl", open_corpus(_DATA).info.hash)
    runner = _Runner(ledger, time.monotonic() + 60 * minutes)
    # All seeds of the rivals come before ours, which aim at the rival with the best mean.
    cells = [(name, case) for case in situation for name in system if plan.is_measured(name, case)]
    if only_tune:
        _search_all(runner, cells, jobs)
        print(Report(ledger.lines()).best_trials())
        return
    if anew:
        ledger.forget(cells)
    with ExitStack() as stack:
        stack.callback(lambda: Report(ledger.lines()).publish())  # Also if time runs out.
        _search_all(runner, cells, jobs)
        runner.testbed = functools.cache(lambda: Testbed(stack, _DATA, environments / "torchft"))
        for name, case in cells:
            row = _row(name, plan.stand_in(name, case), slower, runner)
            for number in seed or plan.seeds_of(name, case):
                runner.measure(replace(row, seed=number))


def _search_all(runner: _Runner, cells: Sequence[tuple[str, str]], jobs: int) -> None:
    """Runs the trials of these systems in these situations, before any timed run could notice."""
    systems = sorted(dict(cells), key=lambda x: (x != plan.TUNED, x not in plan.STREAMING))
    searches = [  # The longest come first.
        (system, start, [case for name, case in cells if name == system])
        for system in systems
        for start in starts_of(system)
    ]
    if jobs == 1:
        for search in searches:
            runner.search(*search)
        return
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        list(pool.map(runner.search, *zip(*searches, strict=True)))


def _row(system: str, situation: str, slower: float, runner: _Runner) -> Row:
    step_s = 0.0 if plan.is_counted(system, situation) else slower * plan.STEP_S[situation]
    values = tune(system, situation, runner.loss_of)
    return Row(system, values, situation, budget=plan.BUDGETS[situation], step_s=step_s)


if __name__ == "__main__":
    main()
