"""Shards under the default recipe: their costs beside the plan's, and a sync over slow links."""

import signal
import sys
import tempfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.cost.planned import PLAN_FOR_70B, cores_for_70b
from benchmarks.harness.output import publish
from benchmarks.harness.released import LATEST, ROOT, built
from benchmarks.peers.fleet import write_option
from benchmarks.peers.network import refusal
from benchmarks.sharded.limits import check_room, prefer_for_oom_kill
from benchmarks.sharded.llama import LAYER_OF_8B
from benchmarks.sharded.measurements import LEARNERS, MBIT, Case, Costs, costs, shaped_seconds
from benchmarks.speed.measuring import bars, figures_table, ratios, summary
from decoupled_diloco.recipes import FINETUNE
from diloco_fleet.report.text import markdown_table

SHARDS: Final = (1, 2, 4)
FRAGMENTS: Final = 3
"""Of the large model. In more, its matrices would be cut."""
MANY_LEARNERS: Final = 8
LINK_SYNCS: Final = 3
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

    def add_planned(self, found: dict[Case, Costs]) -> None:
        """Puts the figures of `diloco plan` beside those of some fleets."""
        rows = []
        for case, x in found.items():
            planned = case.planned()
            size = case.size
            name = f"{size / 1e6:.0f}M x {case.num_learners}, {case.recipe}, S = {case.num_shards}"
            cpu_ns = [1e9 * cpu_s / size for cpu_s in x.total_cpu_s]
            pairs = {
                "all processes, CPU ns per parameter and sync": (planned.hub_ns, cpu_ns),
                "a shard's peak MB": (planned.peak_bytes / 1e6, [x.peak_bytes / 1e6]),
                "its network MB per sync": (planned.network_bytes / 1e6, [x.network_bytes / 1e6]),
            }
            rows += [[name, what, summary([a]), summary(b)] for what, (a, b) in pairs.items()]
            self.data[name] = pairs
        self.parts.append(markdown_table(["", "", "planned", "measured"], rows))

    def add_cores(self, today: int, released: int) -> None:
        """Compares the cores of a large plan with those that the last release asked for."""
        command = f"`diloco {PLAN_FOR_70B}`"
        self.parts.append(f"{command} asks for {today:,} cores, and for {released:,} at {LATEST}.")
        self.comparisons[f"cores in the plan for 70B over {LATEST}'s"] = [today / released]
        self.data["cores for 70B"] = {"today": today, LATEST: released}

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


def measure_costs(report: Report, model: str, small_millions: float, syncs: int) -> None:
    """Measures the shards and the leader with a large and a small model."""
    large = [Case(x, model, FRAGMENTS) for x in (1, 4)]
    small = [Case(x, str(small_millions)) for x in SHARDS]
    # The cost of the learners decides the number of shards, and flattening would hide it.
    crowded = Case(4, model, FRAGMENTS, MANY_LEARNERS, FINETUNE)
    size = crowded.size
    check_room(3e9 + 55 * size, 70 * size, Path(tempfile.gettempdir()))
    found: dict[Case, Costs] = {}
    for cases in (large, [crowded], small):
        found.update(zip(cases, costs(cases, syncs), strict=True))
    for cases in (large, small):
        report.add_costs(cases[0].size, {x.num_shards: found[x] for x in cases})
    report.add_leader((small[0].size, size), found[small[-1]], found[large[-1]])
    report.add_planned(found)


def measure_links(report: Report, millions: float) -> None:
    """Measures one and four shards over limited links."""
    check_room(3e9 + 60e6 * millions, 25e6 * millions, Path(tempfile.gettempdir()))
    single, sharded = (shaped_seconds(Case(x, str(millions)), LINK_SYNCS) for x in (1, 4))
    report.add_links(round(Case(1, str(millions)).size / 1e6), single, sharded)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option(
    "--part", type=click.Choice(["plan", "costs", "links"]), help="Only this; writes nothing."
)
@click.option("--millions", type=_MILLIONS, help="Large model [default: a layer of Llama 3 8B].")
@click.option("--small-millions", type=_MILLIONS, default=24, help="Small model of the costs.")
@click.option("--link-millions", type=_MILLIONS, default=100, help="Model over the slow links.")
@click.option("--syncs", type=click.IntRange(1), default=3, help="Full syncs of the costs.")
@write_option
def main(
    *,
    part: str | None,
    millions: float | None,
    small_millions: float,
    link_millions: float,
    syncs: int,
    write: bool,
) -> None:
    """Measures and publishes."""
    prefer_for_oom_kill()
    # SIGTERM must unwind the stacks too, because they remove gigabytes of stores.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    report = Report()
    if part in (None, "plan"):
        with built(LATEST) as released:
            report.add_cores(cores_for_70b(ROOT), cores_for_70b(released))
    if part in (None, "costs"):
        measure_costs(report, str(millions or LAYER_OF_8B), small_millions, syncs)
        if part is None:  # an interruption of the links must not lose these figures
            print(report.markdown(), file=sys.stderr)
    if part in (None, "links") and (why := refusal()):
        print(f"the links are skipped, so nothing is written: {why}", file=sys.stderr)
        write = False
    elif part in (None, "links"):
        measure_links(report, link_millions)
    if write and part is None:
        shares = {name: x for name, x in report.comparisons.items() if "other bits" not in name}
        figure = bars("ratio", shares)
        publish("sharding", report.data, report.markdown(), figure, kind="bench")
    else:
        print(report.markdown())


if __name__ == "__main__":
    main()
