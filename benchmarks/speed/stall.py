"""The share of a loop that `step` takes: on a fast, slow or dead link, and in an island."""

from __future__ import annotations

import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import click
import numpy as np
import torch

from benchmarks.harness.output import publish
from benchmarks.harness.process import spawned
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed import island
from benchmarks.speed.measuring import bars, figures_table
from benchmarks.speed.stand_in import StandIn
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.report.text import markdown_table
from learner_client import Learner

MATRICES: Final = 96
TURNS: Final = 3
WARM_UP_STEPS: Final = 2
FAST, SLOW, DOWN = "loopback", "100 Mbit/s, 100 ms round trip", "synchronizer down"


@dataclass(slots=True)
class Seen:
    """Under one condition: seconds of each call, per cent of the loop in each turn, updates."""

    calls_s: list[float] = field(default_factory=list)
    per_cent: list[float] = field(default_factory=list)
    updates: int = 0


@dataclass(frozen=True, slots=True)
class Loop:
    """A training loop whose step keeps one core busy for ``step_s`` seconds."""

    model: StandIn
    learner: Learner
    peer: Connection
    step_s: float

    def turn(self, steps: int, seen: Seen) -> None:
        """Measures so many steps, after a few in which the link settles."""
        for _ in range(WARM_UP_STEPS):
            self._step()
        updates = self.learner.status.num_updates
        began = time.perf_counter()
        calls_s = [self._step() for _ in range(steps)]
        seen.per_cent.append(100 * sum(calls_s) / (time.perf_counter() - began))
        seen.calls_s += calls_s
        seen.updates += self.learner.status.num_updates - updates

    def _step(self) -> float:
        until = time.perf_counter() + self.step_s
        while time.perf_counter() < until:
            for matrix in self.model.matrices:  # all, so that none stays in the cache
                torch.mv(matrix.detach(), matrix.detach()[0])
        self.model.train_a_step()
        began = time.perf_counter()
        self.learner.step(num_tokens=1)
        call_s = time.perf_counter() - began
        self.peer.send("step")
        return call_s


def keep_pace(pipe: Connection, address: str, millions: float) -> None:
    """Runs the second learner, which steps when told to and leaves the cores free in between."""
    tune_allocator()
    model = StandIn(millions, MATRICES)
    with Learner(model, address=address, learner_id="peer") as learner:
        pipe.send("joined")
        while pipe.recv():
            model.train_a_step()
            learner.step(num_tokens=1)


def measure(server: Synchronizer, millions: float, steps: int, step_s: float) -> dict[str, Seen]:
    """The two links in turns; then kills the synchronizer."""
    seen = {name: Seen() for name in (FAST, SLOW, DOWN)}
    model = StandIn(millions, MATRICES)
    with Proxies() as proxies, spawned(keep_pace, server.address, millions) as peer:
        peer.recv()
        link = proxies.link("learner", target=server.address)
        with Learner(model, address=link.address, learner_id="learner") as learner:
            loop = Loop(model, learner, peer, step_s)
            loop.turn(steps, Seen())  # In its first sync, a learner makes more copies.
            for _ in range(TURNS):
                link.heal()
                loop.turn(steps, seen[FAST])
                link.delay(0.05)
                link.limit(100e6 / 8)
                loop.turn(steps, seen[SLOW])
            server.kill()
            for _ in range(TURNS):
                loop.turn(steps, seen[DOWN])
    return seen


@click.command(help=__doc__)
@click.option("--millions", type=click.FloatRange(0.1), default=30.0, help="Parameters.")
@click.option("--steps", type=click.IntRange(1), default=24, help="Steps in a turn.")
@click.option("--step-s", type=click.FloatRange(0.01), default=0.5, help="Seconds of a step.")
@click.option("--recipe", type=click.Choice(["fast", "classic"]), default="fast")
def main(millions: float, steps: int, step_s: float, recipe: str) -> None:
    """Measures and publishes."""
    tune_allocator()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        server = Synchronizer(stack, Path(folder), 2, f"--recipe={recipe}")
        seen = measure(server, millions, steps, step_s)
    rows = [
        [
            name,
            *(f"{1e3 * seconds:.3g}" for seconds in np.quantile(x.calls_s, [0.5, 0.99])),
            f"{x.updates / len(x.calls_s):.2f}",
        ]
        for name, x in seen.items()
    ]
    shares = {name: x.per_cent for name, x in seen.items()}
    ranks = island.measure(island.OURS, 2, millions, Path(), step_s, recipe=recipe)
    in_island = max(x["per_cent"] for x in ranks)
    parts = [
        f"One of two learners, {millions:g}M parameters, recipe `{recipe}`, "
        f"{TURNS} x {steps} steps of {step_s:g} s.",
        markdown_table(["", "median call, ms", "p99, ms", "updates per step"], rows),
        figures_table({f"% of the loop: {name}": x for name, x in shares.items()}),
        f"An FSDP2 island of two ranks spends {in_island:.2f} % of its loop in `step`.",
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    data = {"millions": millions, "step_s": step_s, **{k: asdict(x) for k, x in seen.items()}}
    data["island"] = ranks
    publish("stall", data, markdown, bars("% of the loop in learner.step", shares), kind="bench")


if __name__ == "__main__":
    main()
