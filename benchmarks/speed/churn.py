"""One of two workers is killed again and again, beside torchft: gaps between merges, steps done."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.harness.output import publish
from benchmarks.peers.environments import environments_option, version_of
from benchmarks.peers.fleet import OURS, Fleet, is_possible, write_option
from benchmarks.peers.job import MOST_LIVES, STREAMED_FRAGMENTS, SYNC_INTERVAL, Job
from benchmarks.speed.measuring import bars, figures_table, summary
from diloco_fleet.report.text import markdown_table

SYSTEMS: Final = {OURS: (OURS, 5.0), "torchft": ("torchft", 5.0), "torchft-1s": ("torchft", 1.0)}
"""The systems and their heartbeat timeouts. Both default to 5 s."""
PEERS: Final = tuple(x for x in SYSTEMS if x != OURS)
WORKERS: Final = 2
STEP_S: Final = 0.25
_CHECK_EVERY_S: Final = 0.05
MERGE_S: Final = STEP_S * SYNC_INTERVAL / STREAMED_FRAGMENTS
GAP: Final = "survivor's longest gap between merges after a kill, s"
CALM_GAP: Final = "the same, undisturbed"
BACK: Final = "kill until the new process's work is in the survivor's model, s"
SHARE: Final = "steps of both, of the undisturbed run's"

Steps = Sequence[Mapping[str, Any]]
"""One process's output after each step; see `benchmarks.peers.worker.training`."""
Figures = dict[str, list[float]]


def longest_gap(times: Sequence[float], begin: float, end: float) -> float:
    """Between two of the times, from the last one before ``begin``; one still open counts."""
    first = max((x for x in times if x <= begin), default=begin)
    return max(b - a for a, b in pairwise([first, *(x for x in times if begin < x < end), end]))


def figures(
    calm: Sequence[Steps],
    rough: Sequence[Steps],
    began: float,
    kills: Sequence[float],
    ended: float,
) -> Figures:
    """Computes figures from both fleets' processes, survivor first: one per run or per kill."""

    def count(lives: Sequence[Steps]) -> int:
        return sum(began < x["at"] <= ended for steps in lives for x in steps)

    def gaps(times: Sequence[float]) -> list[float]:
        return [longest_gap(times, *window) for window in pairwise([*kills, ended])]

    def merges(steps: Steps) -> list[float]:
        return [b["at"] for a, b in pairwise(steps) if b["merge"] > a["merge"]]

    survivor = rough[0]
    back = [
        arrived[0] - kill
        for life, kill in enumerate(kills, WORKERS)
        if (arrived := [x["at"] for x in survivor if life in x["lives"]])
    ]
    return {
        GAP: gaps(merges(survivor)),
        CALM_GAP: gaps(merges(calm[0])),
        "survivor's longest step after a kill, s": gaps([x["at"] for x in survivor]),
        BACK: back,
        "new processes whose work never got there": [len(kills) - len(back)],
        "steps of both, undisturbed": [count(calm)],
        SHARE: [count(rough) / max(count(calm), 1)],
        "steps of the survivor, of the undisturbed run's": [
            count(rough[:1]) / max(count(calm[:1]), 1)
        ],
    }


def _has_averaged(fleet: Fleet) -> bool:
    return all(any(len(x["lives"]) == WORKERS for x in w.answers()) for w in fleet.workers)


def measure(calm: Fleet, rough: Fleet, num_kills: int, every_s: float) -> Figures:
    """Both fleets side by side, from when each worker holds work of the other."""

    def run_until(moment: float) -> float:
        while (now := time.monotonic()) < moment:
            calm.check()
            rough.check()
            time.sleep(min(_CHECK_EVERY_S, moment - now))
        return now

    calm.wait_until(lambda: _has_averaged(calm))
    rough.wait_until(lambda: _has_averaged(rough))
    began, kills = run_until(time.monotonic() + 4 * MERGE_S), []
    for index in range(num_kills):
        phase_s = MERGE_S * index / num_kills  # or every kill would meet a round at the same point
        kills.append(run_until(began + index * every_s + phase_s))
        rough.restart(1)
    ended = run_until(began + num_kills * every_s)
    lives = [[x.answers() for x in fleet.lives] for fleet in (calm, rough)]
    return figures(lives[0], lives[1], began, kills, ended)


def tables(found: Mapping[str, Figures]) -> list[str]:
    """The figures, as Markdown."""
    rows = [
        [key, *(summary(x[key]) if x[key] else "never" for x in found.values())]
        for key in found[OURS]
    ]
    # Merges are applied between steps, so a gap is a whole number of those.
    longer = round((max(found[OURS][GAP]) - max(found[OURS][CALM_GAP])) / STEP_S)
    excess = {"ours: longest gap beyond the undisturbed run's, inner steps": [longer]}
    return [markdown_table(["", *found], rows), figures_table(excess)]


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--peer", "peers", type=click.Choice(PEERS), multiple=True, default=PEERS)
@click.option("--millions", type=click.FloatRange(1), default=10.0, help="Parameters.")
@click.option("--kills", type=click.IntRange(1, MOST_LIVES - WORKERS), default=6)
@click.option("--every-s", type=click.FloatRange(1), default=20.0, help="Seconds after each kill.")
@environments_option
@write_option
def main(
    *,
    peers: Sequence[str],
    millions: float,
    kills: int,
    every_s: float,
    environments: Path,
    write: bool,
) -> None:
    """Measures and publishes."""
    if not is_possible("churn", environments, ["torchft"]):
        return
    found, notes = {}, ""
    for name in (OURS, *peers):
        system, timeout_s = SYSTEMS[name]
        job = Job(
            system=system,
            millions=millions,
            workers=WORKERS,
            step_s=STEP_S,
            heartbeat_timeout_s=timeout_s,
        )
        with ExitStack() as stack:
            calm, rough = Fleet(stack, job, environments), Fleet(stack, job, environments)
            found[name] = measure(calm, rough, kills, every_s)
            if name == OURS:
                notes = f"- Ours undisturbed: {calm.rounds()}.\n- With kills: {rough.rounds()}."
        print(f"{time.strftime('%X')} {name}: {GAP}: {summary(found[name][GAP])}", file=sys.stderr)
    heading = (
        f"{millions:g}M parameters, H = {SYNC_INTERVAL}, P = {STREAMED_FRAGMENTS}, steps of "
        f"{STEP_S:g} s; {kills * every_s:g} s with a kill every {every_s:g} s; "
        f"{version_of('torchft')}."
    )
    markdown = "\n\n".join(x.strip() for x in (heading, *tables(found), notes)) + "\n"
    if write:
        data = {"millions": millions, "kills": kills, "every_s": every_s, **found}
        figure = bars(GAP, {name: x[GAP] for name, x in found.items()})
        publish("churn", data, markdown, figure, kind="bench")
    else:
        print(markdown)


if __name__ == "__main__":
    main()
