"""One full outer synchronisation beside torchft and hivemind: seconds, standstill, bytes."""

import re
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import publish
from benchmarks.peers.environments import PEERS, environments_option, version_of
from benchmarks.peers.fleet import OURS, Fleet, is_possible, write_option
from benchmarks.peers.job import Job
from benchmarks.peers.network import Network, TwoSites
from benchmarks.peers.worker import LEAST_COSINE, LEAST_COSINE_OF_INT2, least_cosine
from benchmarks.speed.measuring import bars, figures_table, ratios, summary
from diloco_fleet.report.text import markdown_table

CELLS: Final = ("100x2", "100x4", "100x2+2", "100x4s")
LAYOUTS: Final = {
    "": "The synchronizer's link is as fast as that of one worker.",
    "-sites": "Only the link between the sites is limited. The second site has our relay.",
    "-shards": "Each worker shares its link with one of our shards, and the first with our leader.",
}
"""By the suffix of their files of results. Each can therefore be measured again alone."""
LINKS = "0,1000,100"
SITE_LINKS = "100"
SECONDS = "seconds"
STILL = "standstill, s"
BYTES = "MB sent"
UP = "MB to the hub's site"
DOWN = "MB from it"
PLAIN_TCP: Final = "plain TCP for these bytes, s"
DISCARDED: Final = "tries that did not average"
ATTEMPTS: Final = 4
WARM_UPS: Final = 4
"""Unmeasured syncs of every system. After so many, our retained updates have stopped growing."""
RESULTS: Final = {"int2": "peers-int2"}
"""The codecs whose results have files of their own."""
OUTPACED_FACTOR: Final = 2
"""A peer that takes this many times as long as the other on a link is not repeated there."""
SITE_WARM_UPS, SITE_OUTPACED_FACTOR = 1, 1
"""The same two for peers across sites, where each of their syncs may take a minute."""
WORKER_MB: Final = {OURS: (350, 30), "torchft": (300, 24), "hivemind": (500, 30)}
"""Memory of a worker with its share of the hub: fixed, and for each million parameters."""
RELAY_MB: Final = 10
"""For each million parameters."""

Repeats = dict[str, list[float]]
Found = dict[str, dict[str, Repeats]]
"""By cell and link, then by system."""


@dataclass(frozen=True, slots=True)
class Cell:
    """Millions of parameters, workers, and the links to measure: Mbit/s, 0 for no limit.

    If some of the workers are in a second site, only the link between the sites is limited. See
    `Job` for ``has_site_shards``.
    """

    millions: int
    workers: int
    links: tuple[int, ...]
    far_workers: int = 0
    has_site_shards: bool = False

    @classmethod
    def parse(cls, text: str) -> Cell:
        """From ``25x2``, ``25x2:0,1000``, ``25x2+2`` or ``25x4s``; raises ValueError."""
        match = re.fullmatch(r"([1-9]\d*)x([2-8])(?:\+([2-8])|(s))?(?::(\d+(?:,\d+)*))?", text)
        if match is None:
            raise ValueError(
                f"{text}; write 25x2, 25x2:0,1000, 25x2+2 for two sites, or 25x4s for a shard "
                "beside each worker, with counts of 2 to 8"
            )
        far = int(match[3] or 0)
        has_shards = bool(match[4])
        links = match[5] or (SITE_LINKS if far or has_shards else LINKS)
        mbits = tuple(map(int, links.split(",")))
        return cls(int(match[1]), int(match[2]) + far, mbits, far, has_shards)

    def __str__(self) -> str:
        far = self.far_workers
        return f"{self.millions}M x {f'({self.workers - far} + {far})' if far else self.workers}"

    @property
    def layout(self) -> str:
        """Its key in `LAYOUTS`."""
        if self.has_site_shards:
            return "-shards"
        return "-sites" if self.far_workers else ""

    @property
    def outpaced_factor(self) -> int:
        """See `OUTPACED_FACTOR`."""
        return SITE_OUTPACED_FACTOR if self.layout else OUTPACED_FACTOR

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
            if system == OURS and self.far_workers:
                needed_mb += RELAY_MB * self.millions
            if needed_mb > free_mb:
                break
            if needed_mb > left_mb:
                groups.append([])
                left_mb = free_mb
            groups[-1].append(system)
            left_mb -= needed_mb
        return groups


def _megabytes(network: Network) -> dict[str, float]:
    counts = {BYTES: network.bytes_sent()}
    if isinstance(network, TwoSites):
        counts[UP], counts[DOWN] = network.bytes_across()
    return {key: x / 1e6 for key, x in counts.items()}


def synchronise(fleet: Fleet) -> dict[str, float]:
    """One repeat, from rest to rest; raises ClickException where the system does not average.

    A peer may try again: hivemind now and then reports success with a part left out.
    """
    system = fleet.job.system
    least = LEAST_COSINE_OF_INT2 if (system, fleet.job.codec) == (OURS, "int2") else LEAST_COSINE
    for attempt in range(1 if system == OURS else ATTEMPTS):
        fleet.ask(fleet.workers)
        before = _megabytes(fleet.network)
        times = fleet.ask(fleet.workers)
        sent = {key: x - before[key] for key, x in _megabytes(fleet.network).items()}
        if (cosine := least_cosine(fleet.ask(fleet.workers))) >= least:
            return {
                SECONDS: max(x["ended"] for x in times) - min(x["began"] for x in times),
                STILL: statistics.fmean(x["still_s"] for x in times),
                **sent,
                "cosine": cosine,
                DISCARDED: attempt,
            }
    raise click.ClickException(f"{system} did not average: cosine {cosine:.3f} with the mean")


def is_outpaced(system: str, systems: Mapping[str, Repeats], factor: int) -> bool:
    """Whether a peer's best time on a link exceeds ``factor`` times the other's median."""
    peers = {name: x[SECONDS] for name, x in systems.items() if name != OURS}
    return system in peers and any(
        min(peers[system]) > factor * statistics.median(x) for x in peers.values()
    )


def measure(cell: Cell, fleets: Mapping[str, Fleet], repeats: int, found: Found) -> None:
    """Adds the systems to ``found``, in turns on each link, after syncs that warm up."""
    for system, fleet in fleets.items():
        for _ in range(SITE_WARM_UPS if cell.layout and system != OURS else WARM_UPS):
            synchronise(fleet)
        fleet.settle()
    for mbit in cell.links:
        name = cell.name_on(mbit)
        for _ in range(repeats):
            for system, fleet in fleets.items():
                if is_outpaced(system, found.get(name, {}), cell.outpaced_factor):
                    continue
                fleet.network.shape(mbit)
                figures = synchronise(fleet)
                fleet.settle()
                if system == OURS and isinstance(fleet.network, TwoSites):
                    up, down = (round(1e6 * figures[key]) for key in (UP, DOWN))
                    figures[PLAIN_TCP] = fleet.network.plain_tcp_s(up, down)
                repeated = found.setdefault(name, {}).setdefault(system, {})
                for key, value in figures.items():
                    repeated.setdefault(key, []).append(value)
                said = "; ".join(f"{key} {value:.3g}" for key, value in figures.items())
                print(f"{time.strftime('%X')} {name}, {system}: {said}", file=sys.stderr)


def against_rival(name: str, mbit: int, systems: Mapping[str, Repeats]) -> dict[str, list[float]]:
    """Our seconds over torchft's on an unlimited link, and otherwise over the faster peer's.

    Returns one figure by its label, or none if a system is missing.
    """
    rivals = [x for x in (PEERS if mbit else ("torchft",)) if x in systems]
    if OURS not in systems or not rivals:
        return {}
    rival = min(rivals, key=lambda x: statistics.median(systems[x][SECONDS]))
    ours = systems[OURS][SECONDS]
    theirs = systems[rival][SECONDS]
    if len(theirs) != len(ours):
        theirs = [statistics.median(theirs)] * len(ours)
    alone = ", the only peer measured" if mbit and len(rivals) == 1 else ""
    return {f"{SECONDS} over {rival}'s{alone}: {name}": ratios(ours, theirs)}


def outpaced_notes(found: Found, repeats: int, factor: int = OUTPACED_FACTOR) -> list[str]:
    """A Markdown line for each peer whose repeats on a link were cut short."""
    longer = f"more than {factor} times as long as" if factor > 1 else "longer than"
    return [
        f"- {name}: {system} ran {len(x[SECONDS])} of {repeats} repeats, because it took {longer} "
        "the other peer."
        for name, systems in found.items()
        for system, x in systems.items()
        if len(x[SECONDS]) < repeats and is_outpaced(system, systems, factor)
    ]


def tables(cells: Sequence[Cell], found: Found) -> list[str]:
    """Figures and ratios, as Markdown."""

    def median(values: list[float]) -> str:
        return f"{statistics.median(values):.1f}"

    columns: dict[str, Callable[[list[float]], str]] = {SECONDS: summary, STILL: summary}
    columns |= {BYTES: median, DISCARDED: lambda values: f"{sum(values):g}"}
    if any(cell.far_workers for cell in cells):
        columns |= {UP: median, DOWN: median, PLAIN_TCP: summary}
    rows = [
        [name, system, *(text(x[key]) if key in x else "-" for key, text in columns.items())]
        for name, systems in found.items()
        for system, x in systems.items()
    ]
    links = {cell.name_on(mbit): mbit for cell in cells for mbit in cell.links}
    compared: dict[str, list[float]] = {}
    for name, systems in found.items():
        compared |= against_rival(name, links[name], systems)
    return [markdown_table(["", "", *columns], rows), figures_table(compared)]


def _free_mb() -> float:
    return int(Path("/proc/meminfo").read_text().partition("MemAvailable:")[2].split()[0]) / 976.6


def compare(
    cells: Sequence[Cell],
    *,
    peers: Sequence[str],
    codec: str,
    repeats: int,
    environments: Path,
    write: bool,
) -> list[str]:
    """Measures and publishes cells of one layout. Returns their failures."""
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
            far_workers=cell.far_workers,
            has_site_shards=cell.has_site_shards,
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
    heading = f"Ours with {codec}, {', '.join(map(version_of, peers))}; {repeats} repeats. "
    heading += LAYOUTS[cells[0].layout]
    name = RESULTS.get(codec, "peers") + cells[0].layout
    notes += outpaced_notes(found, repeats, cells[0].outpaced_factor)
    parts = [heading, *tables(cells, found), "\n".join(notes + failures)]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    seconds = {f"{row}: {k}": x[SECONDS] for row, xs in found.items() for k, x in xs.items()}
    if write:
        figure = bars("seconds of one full synchronisation", seconds)
        data = {"codec": codec}
        publish(name, {**data, **found}, markdown, figure, kind="bench")
    else:
        print(markdown)
    return failures


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option(
    "--cell",
    "cells",
    type=Cell.parse,
    metavar="MILLIONSxWORKERS[+WORKERS|s][:MBIT,...]",
    multiple=True,
    default=CELLS,
    help="What to measure; + adds a second site, and s makes each worker a site with a shard. "
    f"Links are {LINKS} unless given, and {SITE_LINKS} between sites; 0 has no limit.",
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
    kinds = ([x for x in cells if x.layout == layout] for layout in LAYOUTS)
    compare_kind = partial(
        compare, peers=peers, codec=codec, repeats=repeats, environments=environments, write=write
    )
    failures = [failure for kind in kinds if kind for failure in compare_kind(kind)]
    if failures:
        sys.exit(1)


if __name__ == "__main__":
    main()
