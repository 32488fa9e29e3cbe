"""Up to 1,000 learner stubs on a synchronizer process, each with a report a second."""

from __future__ import annotations

import asyncio
import gc
import resource
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.latency_synchronizer import p99_ms, read_delays
from benchmarks.harness.output import publish
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.proofs.load import Measured
from benchmarks.speed.measuring import bars, figures_table, ratios, summary
from benchmarks.speed.wire_stubs import PATIENT, Crowd, equal_tensors, until
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.rpc.event_loop import loop_factory
from diloco_fleet.report.text import markdown_table

PACE_S: Final = 1.0
REPEATS: Final = 3
WINDOW_S: Final = 4.0
FRAGMENTS: Final = 4
"""Of runs with rounds, and their H: a round per step as by default, and H is soon measured."""
SMALL: Final = 16_000
LARGE: Final = 4_000_000
"""Parameters of a fragment."""
CORES, BARE_CORES = "% of a core", "% of a core, bare"
MEMORY, BARE_MEMORY = "MiB more than with one stub", "MiB more than with one stub, bare"
PUSH: Final = "CPU ms per push, all included"
DELAY: Final = "heartbeat p99, ms"

Figures = dict[str, float]
Repeats = dict[str, list[float]]


@dataclass(frozen=True, slots=True)
class Served:
    """A server process, its stubs, and the file of their reports' delays."""

    server: Synchronizer
    crowd: Crowd
    delays: Path


async def start(
    stack: AsyncExitStack, program: str, most: int, shape: tuple[int, int], sync_interval: int
) -> Served:
    """A server with its first stub, past the rounds that do not know the pace yet."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    flags = ("--num-fragments", str(shape[0]), "--sync-interval", str(sync_interval))
    command = (f"benchmarks.harness.{program}_synchronizer", str(folder / "delays"))
    server = Synchronizer(
        stack, folder, most, *flags, *PATIENT, "--startup-wait-s", "1", program=command
    )
    crowd = Crowd(server.address, equal_tensors(*shape), PACE_S)
    await stack.enter_async_context(crowd.running())
    await crowd.grow(1)
    await until(lambda: crowd.stubs[0].local_step > 4)
    return Served(server, crowd, folder / "delays")


async def measure_reports(sizes: Sequence[int]) -> dict[str, Repeats]:
    """No rounds; synchronizer and bare server side by side. By number of stubs."""
    found = {}
    async with AsyncExitStack() as stack:
        both = [await start(stack, x, max(sizes), (24, SMALL), 10**6) for x in ("latency", "bare")]
        ours, bare = both
        ours_mb, bare_mb = (x.server.memory_mb() for x in both)
        for size in sizes:
            for served in both:
                await served.crowd.grow(size)
            await asyncio.sleep(2 * PACE_S)
            repeats = [await _window(ours, bare.server) for _ in range(REPEATS)]
            found[f"{size} stubs"] = _by_figure(repeats) | {
                MEMORY: [ours.server.memory_mb() - ours_mb],
                BARE_MEMORY: [bare.server.memory_mb() - bare_mb],
            }
    return found


async def _window(ours: Served, bare: Synchronizer) -> Figures:
    before, began = read_delays(ours.delays), time.monotonic()
    ours_s, bare_s = ours.server.cpu_s(), bare.cpu_s()
    await asyncio.sleep(WINDOW_S)
    delays, seconds = read_delays(ours.delays) - before, time.monotonic() - began
    return {
        "reports per stub and second": int(delays.sum()) / seconds / len(ours.crowd.stubs),
        CORES: 100 * (ours.server.cpu_s() - ours_s) / seconds,
        BARE_CORES: 100 * (bare.cpu_s() - bare_s) / seconds,
        DELAY: p99_ms(delays),
    }


async def measure_rounds(sizes: Sequence[int], parameters: int) -> dict[str, Repeats]:
    """Every stub is asked for every round, and gets every update. By stubs and bytes of a push."""
    found = {}
    async with AsyncExitStack() as stack:
        served = await start(stack, "latency", max(sizes), (FRAGMENTS, parameters), FRAGMENTS)
        for size in sizes:
            await served.crowd.grow(size)
            await served.crowd.rounds(FRAGMENTS)
            seen = Measured(before=await asyncio.to_thread(served.server.scrape))
            await served.crowd.rounds(1)
            repeats = [await _cycle(served) for _ in range(REPEATS)]
            seen.after = await asyncio.to_thread(served.server.scrape)
            figures = seen.figures()
            found[f"{size} x {2 * parameters / 1e3:g} kB"] = _by_figure(repeats) | {
                "participation": [figures["participation"]],
                f"measured H (set: {FRAGMENTS})": [figures["measured_h"]],
                "resident MiB": [served.server.memory_mb()],
            }
    return found


async def _cycle(served: Served) -> Figures:
    server, crowd = served.server, served.crowd
    before, began, own_s = read_delays(served.delays), time.monotonic(), time.process_time()
    cpu_s, pushes, step = server.cpu_s(), crowd.answers[""], crowd.global_step
    await crowd.rounds(FRAGMENTS)
    cpu_s, seconds = server.cpu_s() - cpu_s, time.monotonic() - began
    return {
        "rounds per second": (crowd.global_step - step) / seconds,
        CORES: 100 * cpu_s / seconds,
        f"{CORES}, the stubs": 100 * (time.process_time() - own_s) / seconds,
        PUSH: 1e3 * cpu_s / (crowd.answers[""] - pushes),
        DELAY: p99_ms(read_delays(served.delays) - before),
    }


def _by_figure(repeats: Sequence[Figures]) -> Repeats:
    return {key: [x[key] for x in repeats] for key in repeats[0]}


def _table(title: str, found: dict[str, Repeats]) -> str:
    keys = next(iter(found.values()))
    rows = [[key, *(summary(x[key]) for x in found.values())] for key in keys]
    return markdown_table([title, *found], rows)


def _comparisons(
    sizes: Sequence[int], reports: dict[str, Repeats], rounds: dict[str, Repeats]
) -> dict[str, list[float]]:
    *fewer, most = reports.values()
    *fewer_rounds, most_rounds, _ = rounds.values()
    found = {
        "reports alone: CPU, x bare streams'": ratios(most[CORES], most[BARE_CORES]),
        "reports alone: memory, x bare streams'": ratios(most[MEMORY], most[BARE_MEMORY]),
    }
    for size, few, few_rounds in zip(sizes[:-1], fewer, fewer_rounds, strict=True):
        what = f"at {sizes[-1]} stubs, x that at {size}"
        found[f"CPU per report {what}"] = ratios(most[CORES], few[CORES], size / sizes[-1])
        found[f"CPU per push {what}"] = ratios(most_rounds[PUSH], few_rounds[PUSH])
    return found


def _allow_files(number: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, number), hard))
    except ValueError:
        message = f"this takes {number} open files; raise `ulimit -Hn`, or lower --learners"
        raise click.ClickException(message) from None


@click.command(help=__doc__)
@click.option("--learners", type=click.IntRange(200), default=1000, help="The most stubs.")
def main(learners: int) -> None:
    """Measures and publishes."""
    tune_allocator()
    gc.freeze()
    _allow_files(5 * learners)
    sizes = (learners // 100, learners // 10, learners)
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        reports = runner.run(measure_reports(sizes))
        small = runner.run(measure_rounds(sizes, SMALL))
        rounds = small | runner.run(measure_rounds(sizes[:1], LARGE))
    parts = [
        _table("reports alone", reports),
        _table("with rounds: stubs x push", rounds),
        figures_table(_comparisons(sizes, reports, rounds)),
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    shares = {f"{name}, bare": x[BARE_CORES] for name, x in reports.items()}
    shares |= {f"{name}, reports alone": x[CORES] for name, x in reports.items()}
    shares |= {f"{name}, rounds": x[CORES] for name, x in small.items()}
    data = {"reports": reports, "rounds": rounds}
    publish("load", data, markdown, bars(CORES, shares), kind="bench")


if __name__ == "__main__":
    main()
