"""Processor time of each of 1, 2 and 4 synchronizer processes; then one of them is killed."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import publish
from benchmarks.harness.process import cpu_s_of
from benchmarks.load.processes import ROOT, Synchronizer
from benchmarks.proofs.load import Measured
from benchmarks.speed.measuring import Goal, bars, goals_table, ratios, summary
from benchmarks.speed.wire_stubs import PATIENT, Crowd, until
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.local.standby import write_key
from diloco_fleet.report.text import markdown_table

PROCESSES: Final = (1, 2, 4)
FRAGMENTS: Final = 4
REPEATS: Final = 3
PACE_S_PER_MILLION: Final = 0.04
"""An inner step, by the parameters that all learners push in a round: more than the round takes."""
LEADER: Final = "leader, CPU ms per round"


@dataclass(slots=True)
class Fleet:
    """A leader with its journal, its owners, and stubs that step only on request."""

    leader: Synchronizer
    journal: Path
    owners: list[subprocess.Popen[bytes]]
    crowd: Crowd

    def step(self, *, on: bool) -> None:
        """Lets the stubs step, or rest."""
        for stub in self.crowd.stubs:
            stub.is_stepping = on

    def events(self, kind: str) -> list[dict[str, object]]:
        """The journal's lines of one kind."""
        lines = map(json.loads, self.journal.read_text().split("\n")[:-1])
        return [x for x in lines if x["kind"] == kind]

    async def measure(self) -> dict[str, float]:
        """One round of every fragment, with a flying start."""
        processes = [self.leader.process, *self.owners]
        self.step(on=True)
        await self.crowd.rounds(1)
        before = [cpu_s_of(x.pid) for x in processes]
        await self.crowd.rounds(FRAGMENTS)
        pairs = zip(processes, before, strict=True)
        ms = [1e3 * (cpu_s_of(x.pid) - s) / FRAGMENTS for x, s in pairs]
        self.step(on=False)
        return {LEADER: ms[0], "busiest owner": max(ms[1:], default=0), "all together": sum(ms)}

    async def kill_one(self) -> dict[str, float]:
        """SIGKILL for the only owner, as the first push of a round sets out for it."""
        crowd, clock = self.crowd, asyncio.get_running_loop().time
        self.step(on=True)
        await crowd.rounds(1)
        crowd.on_pull = lambda pull: self.owners[0].kill() if pull.owner else None
        times = [clock()]
        for _ in range(FRAGMENTS + 1):
            await crowd.rounds(1)
            times.append(clock())
        self.step(on=False)
        seen = set(crowd.versions)
        metrics = await asyncio.to_thread(self.leader.scrape)
        lineage = {x["global_step"]: x["digest"] for x in self.events("round")}
        return {
            "rounds lost": sum(t > 0 and lineage.get(t) != digest.hex() for t, digest in seen),
            "rounds that collected again": metrics["diloco_sums_lost_total", ()],
            "longest gap, inner steps": max(b - a for a, b in pairwise(times)) / crowd.pace_s,
        }


async def start(stack: AsyncExitStack, processes: int, learners: int, millions: float) -> Fleet:
    """Starts a fleet and waits until all have joined. It ends with the stack."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    write_key(folder / "key")
    key, journal = ("--key-file", str(folder / "key")), folder / "journal"
    flags = ("--num-fragments", str(FRAGMENTS), "--sync-interval", str(FRAGMENTS), *PATIENT)
    flags += ("--quorum", str(learners), "--journal", str(journal))
    leader = Synchronizer(folder, learners, *key, *flags)
    stack.callback(leader.stop)
    command = [sys.executable, "-m", "synchronizer_server.cli", "own", *key]
    command += ["--peers", leader.address, "--address", "127.0.0.1:0"]
    owners = [_spawn(stack, command) for _ in range(processes - 1)]
    shape = FRAGMENTS, round(millions * 1e6)
    crowd = Crowd(leader.address, shape, max(PACE_S_PER_MILLION * millions * learners, 0.1))
    await stack.enter_async_context(crowd.running())
    await crowd.grow(learners)
    fleet = Fleet(leader, journal, owners, crowd)
    fleet.step(on=False)
    await until(lambda: len(fleet.events("owner")) >= len(owners))
    return fleet


def _spawn(stack: AsyncExitStack, command: list[str]) -> subprocess.Popen[bytes]:
    process = stack.enter_context(subprocess.Popen(command, cwd=ROOT, stderr=subprocess.DEVNULL))
    stack.callback(process.kill)
    return process


async def measure(
    learners: int, millions: float
) -> tuple[dict[int, dict[str, list[float]]], dict[str, float]]:
    """The repeats of every figure by the number of processes, and what the kill did."""
    async with AsyncExitStack() as stack:
        fleets = {n: await start(stack, n, learners, millions) for n in PROCESSES}
        turns = [{n: await x.measure() for n, x in fleets.items()} for _ in range(1 + REPEATS)]
        found = {n: {key: [x[n][key] for x in turns[1:]] for key in turns[0][n]} for n in fleets}
        for n, fleet in fleets.items():
            seen = Measured(after=await asyncio.to_thread(fleet.leader.scrape)).figures()
            found[n] |= {
                "leader, of one alone": ratios(found[n][LEADER], found[1][LEADER]),
                "participation": [seen["participation"]],
                f"measured H (set: {FRAGMENTS})": [seen["measured_h"]],
            }
        return found, await fleets[2].kill_one()


@click.command(help=__doc__)
@click.option("--millions", type=click.FloatRange(0.01), default=1.0, help="Parameters a fragment.")
@click.option("--learners", type=click.IntRange(1), default=32, help="Stubs.")
def main(millions: float, learners: int) -> None:
    """Measures and publishes."""
    tune_allocator()
    found, kill = asyncio.run(measure(learners, millions))
    rows = [[key, *(summary(x[key]) for x in found.values())] for key in found[1]]
    parts = [
        f"{learners} learners, fragments of {millions:g}M parameters, bf16.",
        markdown_table(["processes", *map(str, found)], rows),
        markdown_table(["one of two is killed", ""], [[k, summary([x])] for k, x in kill.items()]),
        goals_table([Goal("rounds lost", [kill["rounds lost"]], 0)]),
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    figure = bars(LEADER, {f"processes: {n}": x[LEADER] for n, x in found.items()})
    data = {"millions": millions, "learners": learners, "processes": found, "kill": kill}
    publish("sharding", data, markdown, figure, kind="bench")


if __name__ == "__main__":
    main()
