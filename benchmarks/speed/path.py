"""The whole path of a fragment through a synchronizer process: 8 learners, bf16, by stage."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sysconfig
import tempfile
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import publish
from benchmarks.harness.timed_synchronizer import STAGES, read_stages
from benchmarks.load.processes import Synchronizer, Values
from benchmarks.speed.measuring import REPEATS, Goal, bars, goals_table, summary
from benchmarks.speed.stand_in import StandIn
from benchmarks.speed.streams import open_sender
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.local.plan import free_ports
from diloco_fleet.local.standby import write_key
from diloco_fleet.report.text import markdown_table
from learner_client import Learner

LEARNERS: Final = 8
FRAGMENTS: Final = 4
PAUSE_S_PER_MILLION: Final = 0.02
"""Between inner steps: well below a round, so that rounds follow each other as fast as they can."""
LOOK_S: Final = 0.25
IDLE_CORES: Final = 0.15
LIMIT_S: Final = 120.0
FLAGS: Final = (
    *("--quorum", str(LEARNERS), "--codec-up", "bf16", "--codec-down", "bf16"),
    *("--num-fragments", str(FRAGMENTS), "--sync-interval", str(FRAGMENTS)),
    *("--push-floor-s", "30", "--heartbeat-timeout-s", "30"),
)
SHARE: Final = "up + down, of the bare stream's rate"
REST: Final = "receive, publish, replicate: gRPC, protobuf, the rest"
LEADER: Final = "leader in all"

Figures = dict[str, float]


@dataclass(slots=True)
class Fleet:
    """Synchronizers by the file of their stages, and learners, which step only on request."""

    servers: dict[Path, Synchronizer]
    learners: list[tuple[StandIn, Learner]]
    pause_s: float

    async def run(self, rounds: int) -> None:
        """Steps until every learner has applied so many more rounds."""
        until = self._applied() + rounds
        async with asyncio.timeout(LIMIT_S):
            while self._applied() < until:
                await asyncio.sleep(self.pause_s)
                for model, learner in self.learners:
                    model.train_a_step()
                    learner.step(num_tokens=1)

    async def measure(self, rounds: int, bare_rate: float) -> Figures:
        """One repeat, with a flying start."""
        file = max(self.servers, key=lambda x: _total(self.servers[x].scrape(), "leader"))
        await self.run(FRAGMENTS)
        before, cpu_before, began = self._bytes(), self._cpu(file), time.monotonic()
        await self.run(rounds)
        after, cpu, ended = self._bytes(), self._cpu(file), time.monotonic()
        await self._settle()
        metrics = self.servers[file].scrape()  # up to a second old: too coarse for a rate
        possible = LEARNERS * max(_total(metrics, "rounds_total"), 1)
        gigabytes = (after - before) / 1e9
        rate = gigabytes / (ended - began)
        return {
            "participation": _total(metrics, "round_contributions_total") / possible,
            "standbys in sync": _total(metrics, "standbys_in_sync"),
            "bare gRPC stream, GB/s": bare_rate,
            "up + down, GB/s": rate,
            SHARE: rate / bare_rate,
            **{name: (cpu[name] - cpu_before[name]) / gigabytes for name in cpu},
        }

    async def _settle(self) -> None:
        """Waits for the rounds in flight, which would slow down what is measured next."""
        before = 0.0
        async with asyncio.timeout(LIMIT_S):
            while True:
                used = time.process_time() + sum(x.cpu_s() for x in self.servers.values())
                if used - before < IDLE_CORES * LOOK_S:
                    return
                before = used
                await asyncio.sleep(LOOK_S)

    def _bytes(self) -> int:
        return sum(x.status.bytes_up + x.status.bytes_down for _, x in self.learners)

    def _applied(self) -> int:
        return min(learner.global_step for _, learner in self.learners)

    def _cpu(self, leader: Path) -> Figures:
        stages, whole = read_stages(leader), self.servers[leader].cpu_s()
        return {
            **stages,
            REST: whole - sum(stages.values()),
            LEADER: whole,
            "standby in all": sum(x.cpu_s() for file, x in self.servers.items() if file != leader),
            "learners: step, encode, push, receive, apply": time.process_time(),
        }


def _total(values: Values, name: str) -> float:
    return sum(value for (key, _), value in values.items() if key == f"diloco_{name}")


def _start_redis(stack: AsyncExitStack, folder: Path, port: int) -> None:
    places = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
    program = shutil.which("redis-server", path=places)
    if program is None:
        raise click.ClickException("a standby needs a redis-server on PATH; install Redis")
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    redis = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL))
    stack.callback(redis.kill)


async def start_fleet(stack: AsyncExitStack, durability: str, millions: float) -> Fleet:
    """A fleet that has joined, with fragments of ``millions``; it ends with the stack."""
    root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    first, second, redis = free_ports(0, 0, 0)
    flags: dict[int, tuple[str, ...]] = {first: ()}
    if durability == "standby":
        _start_redis(stack, root, redis)
        write_key(root / "key")
        shared = ("--redis", f"redis://127.0.0.1:{redis}", "--key-file", str(root / "key"))
        pairs = (first, second), (second, first)
        flags = {port: (*shared, "--peers", f"127.0.0.1:{peer}") for port, peer in pairs}
    fleet = Fleet({}, [], PAUSE_S_PER_MILLION * millions)
    for port, more in flags.items():
        file = root / str(port) / "stages"
        file.parent.mkdir()
        program = ("benchmarks.harness.timed_synchronizer", str(file))
        given = (*FLAGS, *more, "--durability", durability)
        server = Synchronizer(file.parent, LEARNERS, *given, port=port, program=program)
        stack.callback(server.stop)
        fleet.servers[file] = server
    addresses = [x.address for x in fleet.servers.values()]
    for index in range(LEARNERS):
        model = StandIn(millions * FRAGMENTS, FRAGMENTS)
        learner = Learner(model, address=addresses, learner_id=f"l{index}", join_timeout_s=LIMIT_S)
        fleet.learners.append((model, await stack.enter_async_context(learner)))
    return fleet


async def measure(millions: float, rounds: int) -> dict[str, dict[str, list[float]]]:
    """The repeats of every figure, by durability."""
    async with AsyncExitStack() as stack:
        sender = await stack.enter_async_context(open_sender(16 << 20))
        fleets = {x: await start_fleet(stack, x, millions) for x in ("disk", "standby")}
        repeats: dict[str, list[Figures]] = {name: [] for name in fleets}
        for _ in range(1 + REPEATS):
            bare = await sender.measure(sender.bare, 4 * rounds)
            for name, fleet in fleets.items():
                repeats[name].append(await fleet.measure(rounds, bare.rate))
    return {name: {key: [x[key] for x in xs[1:]] for key in xs[0]} for name, xs in repeats.items()}


@click.command(help=__doc__)
@click.option("--millions", type=click.FloatRange(0.1), default=1.25, help="Parameters a fragment.")
@click.option("--rounds", type=click.IntRange(4), default=8, help="Rounds in a repeat.")
def main(millions: float, rounds: int) -> None:
    """Measures and publishes."""
    tune_allocator()
    found = asyncio.run(measure(millions, rounds))
    standby = found["standby"]
    rows = [[key, *(summary(x[key]) for x in found.values())] for key in standby]
    first_cpu = list(standby).index(SHARE) + 1
    goals = [
        Goal(f"standby: {SHARE}", standby[SHARE], 0.65, is_least=True),
        Goal("standby: CPU s/GB of the leader", standby[LEADER], 0.8),
    ]
    parts = [
        f"{LEARNERS} learners, fragments of {millions:g}M parameters, {rounds} rounds in a repeat.",
        markdown_table(["durability", *found], rows[:first_cpu]),
        markdown_table(["CPU s per GB up + down", *found], rows[first_cpu:]),
        goals_table(goals),
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    figure = bars("CPU s/GB of a leader with a standby", {x: standby[x] for x in (*STAGES, REST)})
    data = {"millions": millions, "rounds": rounds, **found}
    publish("path", data, markdown, figure, kind="bench")


if __name__ == "__main__":
    main()
