"""Results and costs with 1, 2 and 4 shards, and a full sync over one slow link per shard."""

from __future__ import annotations

import signal
import sys
import tempfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.harness.output import publish
from benchmarks.peers.fleet import write_option
from benchmarks.peers.network import refusal
from benchmarks.sharded.limits import check_room, prefer_for_oom_kill
from benchmarks.sharded.llama import llama, num_parameters
from benchmarks.sharded.measurements import LEARNERS, MBIT, Case, Costs, costs, shaped_seconds
from benchmarks.speed.measuring import bars, figures_table, ratios, summary
from diloco_fleet.report.text import markdown_table

SHARDS: Final = (1, 2, 4)
FRAGMENTS: Final = 10
"""Two fleets of 1B parameters do not fit into 24 GiB. 420M in so many have rounds as large."""
LINK_SYNCS: Final = 3
SMALLER: Final = 10
"""The costs are also measured with a model that is about this many times smaller."""
_MILLIONS: Final = click.FloatRange(1, 10_000)


@dataclass(slots=True)
class Report:
    """The tables, the comparisons and the raw figures."""

    parts: list[str] = field(default_factory=list)
    comparisons: dict[str, list[float]] = field(default_factory=dict)
    data: dict[str, Any] = field(default_factory=dict)

    def add_costs(self, size: int, found: dict[int, Costs]) -> None:
        """Compares the busiest shard of each fleet with the single process."""
        shares = {x: _shares(found[x]) for x in found}
        case = f"{size / 1e6:.0f}M"
        rows = [[name, *(summary(x[name]) for x in shares.values())] for name in shares[1]]
        rows += [
            ["all processes, CPU s per sync", *(summary(x.total_cpu_s) for x in found.values())],
            ["leader, peak MB", *(summary([x.leader_peak_bytes / 1e6]) for x in found.values())],
        ]
        self.parts += [
            f"The busiest shard, at {case} parameters, with {LEARNERS} light clients, int4, on "
            "loopback:",
            markdown_table(["", *(f"S = {x}" for x in found)], rows),
        ]
        for shards in sorted(found.keys() - {1}):
            pairs = zip(found[1].digests, found[shards].digests, strict=True)
            what = f"{case}, S = {shards} against 1"
            differing = f"{what}: rounds of {len(found[1].digests)} with other bits"
            self.comparisons[differing] = [sum(a != b for a, b in pairs)]
            for name, x in shares[shards].items():
                self.comparisons[f"{what}: {name}"] = ratios(x, shares[1][name])
        self.data[f"{case}, S = {max(found)}"] = {k: _raw(v) for k, v in found.items()}

    def add_leader(self, sizes: tuple[int, int], small: Costs, large: Costs) -> None:
        """Compares the leader's CPU time at two sizes."""
        names = [f"{x / 1e6:.0f}M" for x in sizes]
        rows = [
            ["leader, CPU ms per round", *(summary(x.leader_ms) for x in (small, large))],
            ["the same beyond idling", *(summary(x.leader_work_ms) for x in (small, large))],
        ]
        self.parts.append(markdown_table([f"S = {SHARDS[-1]}", *names], rows))
        what = f"leader's CPU per round beyond idling, {names[1]} over {names[0]}"
        self.comparisons[what] = ratios(large.leader_work_ms, small.leader_work_ms)

    def add_links(self, millions: float, single: list[float], sharded: list[float]) -> None:
        """Compares the seconds of full syncs over limited links, with 1 and 4 shards."""
        row = ["seconds per sync", summary(single), summary(sharded)]
        self.parts += [
            f"Each server behind its own {MBIT} Mbit/s link, at {millions:g}M parameters with "
            f"{LEARNERS} real learners, int4:",
            markdown_table(["", "S = 1", "S = 4"], [row]),
        ]
        what = f"{millions:g}M, S = 4 against 1: seconds at {MBIT} Mbit/s"
        self.comparisons[what] = ratios(sharded, single)
        self.data |= {"links": {"millions": millions, "seconds": [single, sharded]}}

    def markdown(self) -> str:
        """Returns all tables."""
        parts = *self.parts, figures_table(self.comparisons)
        return "\n\n".join(x.strip() for x in parts) + "\n"


def _shares(found: Costs) -> dict[str, list[float]]:
    """Returns the figures that shards divide among themselves."""
    return {
        "CPU s per sync": found.cpu_s,
        "peak MB": [found.peak_bytes / 1e6],
        "network MB per sync": [found.network_bytes / 1e6],
        "disk MB per sync": [found.disk_bytes / 1e6],
    }


def _raw(found: Costs) -> dict[str, Any]:
    return {**asdict(found), "digests": found.digests[-1:]}


def measure_costs(report: Report, millions: float, syncs: int) -> None:
    """Measures the shards and the leader with a large and a small model."""
    sizes = num_parameters(llama(millions / SMALLER)), num_parameters(llama(millions))
    check_room(4e9 + 34 * sum(sizes), 70 * sum(sizes), Path(tempfile.gettempdir()))
    large = {x: Case(x, millions, FRAGMENTS) for x in SHARDS}
    small = [Case(x, millions / SMALLER, FRAGMENTS) for x in (1, 4)]
    one, four, small_one, small_four = costs([large[1], large[4], *small], syncs)
    report.add_costs(sizes[1], {1: one, 4: four})
    one, two = costs([large[1], large[2]], syncs)
    report.add_costs(sizes[1], {1: one, 2: two})
    report.add_costs(sizes[0], {1: small_one, 4: small_four})
    report.add_leader(sizes, small_four, four)


def measure_links(report: Report, millions: float) -> None:
    """Measures one and four shards over limited links."""
    check_room(3e9 + 60e6 * millions, 25e6 * millions, Path(tempfile.gettempdir()))
    single, sharded = (shaped_seconds(Case(x, millions), LINK_SYNCS) for x in (1, 4))
    report.add_links(millions, single, sharded)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--part", type=click.Choice(["costs", "links"]), help="Only this; writes nothing.")
@click.option("--millions", type=_MILLIONS, default=420, help="Model of the costs.")
@click.option("--link-millions", type=_MILLIONS, default=250, help="Model over the slow links.")
@click.option("--syncs", type=click.IntRange(1), default=9, help="Full syncs of the costs.")
@write_option
def main(
    part: str | None, millions: float, link_millions: float, syncs: int, *, write: bool
) -> None:
    """Measures and publishes."""
    prefer_for_oom_kill()
    # SIGTERM must unwind the stacks too, because they remove gigabytes of stores.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = Report()
    if part != "links":
        measure_costs(report, millions, syncs)
        if part is None:  # an interruption of the links must not lose these figures
            print(report.markdown(), file=sys.stderr)
    if part != "costs" and (why := refusal()):
        print(f"the links are skipped, so nothing is written: {why}", file=sys.stderr)
        write = False
    elif part != "costs":
        measure_links(report, link_millions)
    if write and part is None:
        shares = {name: x for name, x in report.comparisons.items() if "other bits" not in name}
        figure = bars("ratio", shares)
        publish("sharding", report.data, report.markdown(), figure, kind="bench")
    else:
        print(report.markdown())


if __name__ == "__main__":
    main()
