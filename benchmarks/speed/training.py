"""The time to a fixed held-out loss on two sites, beside torchft, DDP and one site alone.

It continues from the runs in results/training.jsonl. Delete that file to tune and measure anew.
"""

from __future__ import annotations

import functools
import itertools
import math
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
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
from benchmarks.training.ledger import Ledger
from benchmarks.training.plan import ALONE, EQUAL, LIMIT_STEPS, SITUATIONS, SYSTEMS, Row, is_counted
from benchmarks.training.report import Report
from benchmarks.training.testbed import Testbed
from benchmarks.training.tuning import length_of, tune
from learner_client.train.corpus import open_corpus

_DATA: Final = ROOT / "artifacts/training" / ONE_LAYER
_EVALUATION_PERIOD: Final = 100


class _Runner:
    """Adds runs to the ledger, and ends the program instead once its time is up."""

    def __init__(self, ledger: Ledger, start: Callable[[], Testbed], minutes: float) -> None:
        self._ledger, self._testbed = ledger, functools.cache(start)
        self._deadline, self._provenance = time.monotonic() + 60 * minutes, provenance()

    def run(self, row: Row, period: int, limit: int, target: float = 0.0) -> None:
        if time.monotonic() >= self._deadline:
            raise click.ClickException("--minutes have passed; repeat the command to continue")
        result = self._testbed().run(row, period=period, limit=limit, target=target)
        self._ledger.add(row, result | {"provenance": self._provenance})
        print(time.strftime("%X"), row, result | {"curve": result["curve"][-1]}, file=sys.stderr)

    def trial_loss(self, row: Row) -> float:
        if not self._ledger.find(row):
            self.run(row, length_of(row.system), length_of(row.system))
        return float(self._ledger.find(row)[-1]["curve"][-1][1])


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--system", type=click.Choice(list(SYSTEMS)), multiple=True, default=list(SYSTEMS))
@click.option(
    "--situation", type=click.Choice(list(SITUATIONS)), multiple=True, default=list(SITUATIONS)
)
@click.option("--seed", type=click.IntRange(1), multiple=True, default=(1, 2, 3), help="0 tunes.")
@click.option("--step-s", type=click.FloatRange(0.01), default=0.03, help="Seconds of a step.")
@click.option("--again", is_flag=True, help="Repeat the chosen rows. The newest run counts.")
@click.option("--minutes", type=click.FloatRange(0), default=math.inf, help="Begin no run later.")
@environments_option
def main(
    *,
    system: Sequence[str],
    situation: Sequence[str],
    seed: Sequence[int],
    step_s: float,
    again: bool,
    minutes: float,
    environments: Path,
) -> None:
    """Tunes, measures and publishes."""
    if not is_possible("training", environments, ["torchft"]):
        return
    if not _DATA.exists():
        write_pinned_corpora(_DATA.parent, ())
    ledger = Ledger(FOLDERS["bench"] / "training.jsonl", open_corpus(_DATA).info.hash)
    with ExitStack() as stack:
        runner = _Runner(ledger, lambda: Testbed(stack, _DATA, environments / "torchft"), minutes)
        tuned = {name: tune(name, runner.trial_loss) for name in (ALONE, *system)}
        target = runner.trial_loss(Row(ALONE, tuned[ALONE]))
        stack.callback(lambda: Report(ledger.lines(), target).publish())  # Also if time runs out.
        for number, name in itertools.product(seed, system):
            for case in (EQUAL,) if name == ALONE else situation:
                row = Row(name, tuned[name], case, number, 0 if is_counted(name, case) else step_s)
                if again or not ledger.find(row):
                    runner.run(row, _EVALUATION_PERIOD, LIMIT_STEPS, target)


if __name__ == "__main__":
    main()
