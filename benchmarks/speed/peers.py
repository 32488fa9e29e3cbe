"""One full outer synchronisation beside torchft and hivemind: seconds, standstill, bytes."""

from __future__ import annotations

import re
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import publish
from benchmarks.peers.environments import PEERS, environments_option, version_of
from benchmarks.peers.fleet import OURS, Fleet, is_possible, write_option
from benchmarks.peers.job import Job
from benchmarks.peers.worker import LEAST_COSINE, LEAST_COSINE_OF_INT2, least_cosine
from benchmarks.speed.measuring import Goal, bars, goals_table, ratios, summary
from diloco_fleet.report.text import markdown_table

CELLS: Final = ("100x2", "100x4")
LINKS: Final = "0,1000,100"
SECONDS, STILL, BYTES = "seconds", "standstill, s", "MB sent"
DISCARDED: Final = "tries that did not average"
ATTEMPTS: Final = 4
WARM_UPS: Final = 4
"""Unmeasured syncs of every system. After so many, our retained updates have stopped growing."""
MOST_RATIO: Final = {0: 1.0, 1000: 0.7, 100: 1.0}
"""Our seconds over a peer's, by link: torchft's without a limit, else the faster peer's."""
MOST_RATIO_OF_INT2: Final = {100: 0.65}
RESULTS: Final = {"int2": "peers-int2"}
"""The codecs whose results have files of their own."""
OUTPACED_FACTOR: Final = 2
"""A peer that takes this many times as long as the other on a link is not repeated there."""
WORKER_MB: Final = {OURS: (350, 30), "torchft": (300, 24), "hivemind": (500, 30)}
"""Memory of a worker with its share of the hub: fixed, and for each million parameters."""

Repeats = dict[str, list[float]]
Found = dict[str, dict[str, Repeats]]
"""By cell and link, then by system."""


@dataclass(frozen=True, slots=True)
class Cell:
    """Millions of parameters, workers, and the links to measure: Mbit/s, 0 for no limit."""

    millions: int
    workers: int
    links: tuple[int, ...]

    @classmethod
    def parse(cls, text: str) -> Cell:
        """From ``25x2`` or ``25x2:0,1000``; raises ValueError."""
        match = re.fullmatch(r"([1-9]\d*)x([2-8])(?::(\d+(?:,\d+)*))?", text)
        if match is None:
            raise ValueError(f"{text}; write 25x2 or 25x2:0,1000, with 2 to 8 workers")
        return cls(int(match[1]), int(match[2]), tuple(map(int, (match[3] or LINKS).split(","))))

    def __str__(self) -> str:
        return f"{self.millions}M x {self.workers}"

    def name_on(self, mbit: int) -> str:
        """The name of this cell on one link, as in `Found`."""
        return f"{self}, {f'{mbit} Mbit/s' if mbit else 'no limit'}"

    def sittings(self, systems: Sequence[str], free_mb: float) -> list[list[str]]:
        """The systems in groups that fit into memory side by side, up to one that fits in none."""
        groups: list[list[str]] = []
        left_mb = 0.0
        for system in systems:
            fixed, per_million = WORKER_MB[system]
            needed_mb = self.workers * (fixed + per_million * self.millions)
            if needed_mb > free_mb:
                break
            if needed_mb > left_mb:
                groups.append([])
                left_mb = free_mb
            groups[-1].append(system)
            left_mb -= needed_mb
        return groups


def synchronise(fleet: Fleet) -> dict[str, float]:
    """One repeat, from rest to rest; raises ClickException where the system does not average.

    A peer may try again: hivemind now and then reports success with a part left out.
    """
    system = fleet.job.system
    least = LEAST_COSINE_OF_INT2 if (system, fleet.job.codec) == (OURS, "int2") else LEAST_COSINE
    for attempt in range(1 if system == OURS else ATTEMPTS):
        fleet.ask()
        before = fleet.network.bytes_sent()
        times = fleet.ask()
        sent = fleet.network.bytes_sent() - before
        if (cosine := least_cosine(fleet.ask())) >= least:
            return {
                SECONDS: max(x["ended"] for x in times) - min(x["began"] for x in times),
                STILL: statistics.fmean(x["still_s"] for x in times),
                BYTES: sent / 1e6,
                "cosine": cosine,
                DISCARDED: attempt,
            }
    raise click.ClickException(f"{system} did not average: cosine {cosine:.3f} with the mean")


def is_outpaced(system: str, systems: Mapping[str, Repeats]) -> bool:
    """Whether a peer's best time on a link exceeds `OUTPACED_FACTOR` times the other's median."""
    peers = {name: x[SECONDS] for name, x in systems.items() if name != OURS}
    return system in peers and any(
        min(peers[system]) > OUTPACED_FACTOR * statistics.median(x) for x in peers.values()
    )


def measure(cell: Cell, fleets: Mapping[str, Fleet], repeats: int, found: Found) -> None:
    """Adds the systems to ``found``, in turns on each link, after syncs that warm up."""
    for fleet in fleets.values():
        for _ in range(WARM_UPS):
            synchronise(fleet)
        fleet.settle()
    for mbit in cell.links:
        name = cell.name_on(mbit)
        for _ in range(repeats):
            for system, fleet in fleets.items():
                if is_outpaced(system, found.get(name, {})):
                    continue
                fleet.network.shape(mbit)
                figures = synchronise(fleet)
                fleet.settle()
                repeated = found.setdefault(name, {}).setdefault(system, {})
                for key, value in figures.items():
                    repeated.setdefault(key, []).append(value)
                said = "; ".join(f"{key} {value:.3g}" for key, value in figures.items())
                print(f"{time.strftime('%X')} {name}, {system}: {said}", file=sys.stderr)


def goal_of(
    name: str, mbit: int, systems: Mapping[str, Repeats], most: Mapping[int, float] = MOST_RATIO
) -> Goal | None:
    """The goal of one cell on one link; None if the link has none or a system is missing."""
    rivals = [x for x in (PEERS if mbit else ("torchft",)) if x in systems]
    if mbit not in most or OURS not in systems or not rivals:
        return None
    rival = min(rivals, key=lambda x: statistics.median(systems[x][SECONDS]))
    ours, theirs = systems[OURS][SECONDS], systems[rival][SECONDS]
    if len(theirs) != len(ours):
        theirs = [statistics.median(theirs)] * len(ours)
    alone = ", the only peer measured" if mbit and len(rivals) == 1 else ""
    return Goal(f"{SECONDS} over {rival}'s{alone}: {name}", ratios(ours, theirs), most[mbit])


def outpaced_notes(found: Found, repeats: int) -> list[str]:
    """A Markdown line for each peer whose repeats on a link were cut short."""
    return [
        f"- {name}: {system} ran {len(x[SECONDS])} of {repeats} repeats, because it took more "
        f"than {OUTPACED_FACTOR} times as long as the other peer."
        for name, systems in found.items()
        for system, x in systems.items()
        if len(x[SECONDS]) < repeats and is_outpaced(system, systems)
    ]


def tables(
    cells: Sequence[Cell], found: Found, most: Mapping[int, float] = MOST_RATIO
) -> list[str]:
    """Figures and goals, as Markdown."""
    rows = [
        [
            name,
            system,
            summary(x[SECONDS]),
            summary(x[STILL]),
            f"{statistics.median(x[BYTES]):.1f}",
            f"{sum(x[DISCARDED]):g}",
        ]
        for name, systems in found.items()
        for system, x in systems.items()
    ]
    links = {cell.name_on(mbit): mbit for cell in cells for mbit in cell.links}
    goals = [goal for name, x in found.items() if (goal := goal_of(name, links[name], x, most))]
    return [markdown_table(["", "", SECONDS, STILL, BYTES, DISCARDED], rows), goals_table(goals)]


def _free_mb() -> float:
    return int(Path("/proc/meminfo").read_text().partition("MemAvailable:")[2].split()[0]) / 976.6


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option(
    "--cell",
    "cells",
    type=Cell.parse,
    metavar="MILLIONSxWORKERS[:MBIT,...]",
    multiple=True,
    default=CELLS,
    help=f"What to measure. Links are {LINKS} unless given; 0 has no limit.",
)
@click.option("--peer", "peers", type=click.Choice(PEERS), multiple=True, default=PEERS)
@click.option(
    "--codec", type=click.Choice(["int2", "int4", "int4+zstd", "int8", "bf16"]), default="int4+zstd"
)
@click.option("--repeats", type=click.IntRange(1), default=3)
@environments_option
@write_option
def main(
    *,
    cells: Sequence[Cell],
    peers: Sequence[str],
    codec: str,
    repeats: int,
    environments: Path,
    write: bool,
) -> None:
    """Measures and publishes; a cell that fails is named, and costs no other."""
    if not is_possible("peers", environments, peers):
        return
    found: Found = {}
    # hivemind goes first: if memory separates the peers, its times can still cut torchft's short.
    wanted = [OURS, *sorted(set(peers))]
    notes, failures, free_mb = [], [], _free_mb()
    for cell in cells:
        sittings = cell.sittings(wanted, free_mb)
        if left_out := wanted[sum(map(len, sittings)) :]:
            notes.append(f"- {cell}: too little memory for {', '.join(left_out)}.")
        if len(sittings) > 1:
            order = ", then ".join(" and ".join(x) for x in sittings)
            notes.append(f"- {cell}: too little memory to take turns; {order}.")
        job = Job(
            system=OURS,
            millions=cell.millions,
            workers=cell.workers,
            codec=codec,
            heartbeat_timeout_s=60,
        )
        try:
            for group in sittings:
                with ExitStack() as stack:
                    fleets = {x: Fleet(stack, replace(job, system=x), environments) for x in group}
                    measure(cell, fleets, repeats, found)
                    if OURS in fleets:
                        notes.append(f"- {cell}, ours: {fleets[OURS].rounds()}.")
        except click.ClickException as error:
            error.show()
            failures.append(f"- {cell} failed: {error.message.splitlines()[0]}.")
    if not found:
        raise click.ClickException("\n".join(["nothing was measured", *notes, *failures]))
    heading = (
        f"Ours with {codec}, {', '.join(map(version_of, peers))}; {repeats} repeats. "
        "The synchronizer's link is as fast as that of one worker."
    )
    parts = [
        heading,
        *tables(cells, found, MOST_RATIO_OF_INT2 if codec == "int2" else MOST_RATIO),
        "\n".join(notes + outpaced_notes(found, repeats) + failures),
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    seconds = {f"{name}: {k}": x[SECONDS] for name, xs in found.items() for k, x in xs.items()}
    if write:
        figure, data = bars("seconds of one full synchronisation", seconds), {"codec": codec}
        publish(RESULTS.get(codec, "peers"), {**data, **found}, markdown, figure, kind="bench")
    else:
        print(markdown)
    if failures:
        sys.exit(1)


if __name__ == "__main__":
    main()
