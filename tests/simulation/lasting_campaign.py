"""Runs every case of faults that never heal in the fault simulation, on all cores.

An oracle decides whether each fleet could merge safely. If it could, it must, and otherwise its
status must say why not (CONTRIBUTING.md). Prints each case with its seed and its outcome, and a
summary by kind of fault. Exits with code 1 if any case fails.

    make proof-lasting                        # about 20 minutes of one core
    make proof-lasting ARGS="--seed 7"        # with other timing
    make proof-lasting ARGS="--only shard"    # the cases whose names match a pattern
"""

import multiprocessing
import re
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from statistics import median

import click

from tests.simulation.harness.lasting.cases import Case, all_cases
from tests.simulation.harness.lasting.run import Outcome, run_case


def run_one(case: Case, seed: int) -> tuple[Outcome | str, float]:
    """Returns a case's outcome or the text of its broken invariant, and its CPU seconds."""
    began = time.process_time()
    outcome: Outcome | str
    try:
        outcome = run_case(case, seed)
    except Exception as error:
        outcome = f"{case} {seed}: FAILED: {error!r}"
    return outcome, time.process_time() - began


def summarize(outcomes: Sequence[Outcome]) -> None:
    """Prints a row for each kind of fault. Pauses are those of the fleets that could merge."""
    by_kind: dict[str, list[Outcome]] = defaultdict(list)
    for outcome in outcomes:
        by_kind[outcome.case.kind].append(outcome)
    print("kind of fault      cases  cannot merge  failovers  median pause  longest pause  failed")
    for kind, own in (*sorted(by_kind.items()), ("all", outcomes)):
        pauses_s = [x.pause_s for x in own if not x.obstacles] or [0.0]
        print(
            f"{kind:18} {len(own):5} {sum(bool(x.obstacles) for x in own):13}"
            f" {sum(x.has_failed_over for x in own):10} {median(pauses_s):11.1f} s"
            f" {max(pauses_s):12.1f} s {sum(bool(x.problems) for x in own):7}"
        )


@click.command()
@click.option("--seed", default=0, show_default=True, help="decides the timing")
@click.option("--only", default="", metavar="PATTERN", help="the cases whose names match")
@click.option("--processes", type=click.IntRange(1), help="how many; by default one per core")
def main(seed: int, only: str, processes: int | None) -> None:
    """Simulates each case of lasting faults. Exits with code 1 if any fails."""
    cases = [x for x in all_cases() if re.search(only, str(x))]
    if not cases:
        raise click.UsageError(f"no case matches {only!r}; lasting.txt lists their names")
    outcomes = []
    cpu_s = 0.0
    # Workers are not forked, because the caller may have gRPC's threads.
    with ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")) as pool:
        for outcome, seconds in pool.map(partial(run_one, seed=seed), cases):
            print(outcome)
            cpu_s += seconds
            if isinstance(outcome, Outcome):
                outcomes.append(outcome)
    print(f"\n{len(cases)} cases, {cpu_s:.0f} s of one core")
    summarize(outcomes)
    lost_share = sum(x.num_lost for x in outcomes) / max(sum(x.num_steps for x in outcomes), 1)
    print(f"{1 - lost_share:.2%} of the surviving learners' steps are in the model or still kept")
    if num_failed := len(cases) - sum(not x.problems for x in outcomes):
        repeat = "python -m tests.simulation.harness --lasting CASE SEED"
        raise SystemExit(f"{num_failed} cases failed; repeat one with `{repeat}`")
    print("every fleet merged if it safely could, and otherwise named the cause")


if __name__ == "__main__":
    main()
