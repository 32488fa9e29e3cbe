"""The share of a loop that `step` takes: on a fast, slow or dead link, and in an island."""

import math
import statistics
import tempfile
import time
from collections import Counter
from contextlib import AbstractContextManager, ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Final
from unittest import mock

import click
import torch

from benchmarks.harness.device_fleet import DeviceFleet
from benchmarks.harness.output import publish
from benchmarks.harness.process import spawned
from benchmarks.harness.released import LATEST, ROOT, built, starting_from
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed import island
from benchmarks.speed.measuring import bars, figures_table, ratios, summary
from benchmarks.speed.stand_in import StandIn
from decoupled_diloco.layout import Fragment
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.report.text import markdown_table
from learner_client import Learner, ModuleParameters

if TYPE_CHECKING:  # The release imports this module too, and keeps the class elsewhere.
    from learner_client.model.handles import HostCapture

MATRICES: Final = 96
WARM_UP_STEPS: Final = 2
FAST: Final = "loopback"
SLOW: Final = "100 Mbit/s, 100 ms round trip"
DOWN: Final = "synchronizer down"
TODAY: Final = "today"
MEAN_CALL: Final = "mean call, ms"
_COPIES: Final = Counter[int]()


Figures = dict[str, float]
Turns = list[dict[str, Figures]]
"""The figures under each condition, for each of a source's fleets."""


class Loop:
    """A training loop whose step keeps one core busy for ``step_s`` seconds."""

    def __init__(self, model: StandIn, learner: Learner, peer: Connection, step_s: float) -> None:
        self._model = model
        self._learner = learner
        self._peer = peer
        self._step_s = step_s

    def measure(self, steps: int) -> Figures:
        """Measures so many steps, after a few in which the link settles."""
        for _ in range(WARM_UP_STEPS):
            self._step()
        updates = self._learner.status.num_updates
        copies = _COPIES.total()
        began = time.perf_counter()
        calls_s = [self._step() for _ in range(steps)]
        return {
            "% of the loop": 100 * sum(calls_s) / (time.perf_counter() - began),
            MEAN_CALL: 1e3 * statistics.mean(calls_s),
            "longest call, ms": 1e3 * max(calls_s),
            "copies per step": (_COPIES.total() - copies) / steps,
            "updates per step": (self._learner.status.num_updates - updates) / steps,
        }

    def _step(self) -> float:
        until = time.perf_counter() + self._step_s
        while time.perf_counter() < until:
            for matrix in self._model.matrices:  # all, so that none stays in the cache
                torch.mv(matrix.detach(), matrix.detach()[0])
        self._model.train_a_step()
        began = time.perf_counter()
        self._learner.step(num_tokens=1)
        call_s = time.perf_counter() - began
        self._peer.send("step")
        return call_s


def _counting_copies() -> AbstractContextManager[object]:
    """Counts the copies of each fragment. A mock would keep them alive, and take time."""
    capture = ModuleParameters.capture

    def counted(parameters: ModuleParameters, fragment: Fragment, copy: HostCapture) -> None:
        _COPIES[fragment.index] += 1
        capture(parameters, fragment, copy)

    return mock.patch.object(ModuleParameters, "capture", counted)


def keep_pace(pipe: Connection, address: str, millions: float) -> None:
    """Runs the second learner, which steps when told to and leaves the cores free in between."""
    tune_allocator()
    model = StandIn(millions, MATRICES)
    with Learner(model, address=address, learner_id="peer") as learner:
        pipe.send("joined")
        while pipe.recv():
            model.train_a_step()
            learner.step(num_tokens=1)


def run_fleet(millions: float, steps: int, step_s: float, recipe: str) -> dict[str, Figures]:
    """Measures one of two learners on each link, and then after the synchronizer is killed."""
    tune_allocator()
    model = StandIn(millions, MATRICES)
    with tempfile.TemporaryDirectory() as folder, _counting_copies(), ExitStack() as stack:
        server = Synchronizer(stack, Path(folder), 2, f"--recipe={recipe}")
        peer = stack.enter_context(spawned(keep_pace, server.address, millions))
        peer.recv()
        link = stack.enter_context(Proxies()).link("learner", target=server.address)
        learner = stack.enter_context(Learner(model, address=link.address, learner_id="learner"))
        loop = Loop(model, learner, peer, step_s)
        loop.measure(steps)  # In its first sync, a learner makes more copies.
        figures = {FAST: loop.measure(steps)}
        link.delay(0.05)
        link.limit(100e6 / 8)
        figures[SLOW] = loop.measure(steps)
        server.kill()
        figures[DOWN] = loop.measure(math.ceil(steps / 4))
    return figures


def take_turns(release: Path, num_turns: int, *arguments: object) -> dict[str, Turns]:
    """Calls `run_fleet` with today's source and the release's in turns, in new processes."""
    turns: dict[str, Turns] = {TODAY: [], LATEST: []}
    with ExitStack() as stack:
        fleet = DeviceFleet(stack, device="cpu")
        order = [(TODAY, ROOT), (LATEST, release)]
        for _ in range(num_turns):
            for name, source in order:
                with starting_from(source):
                    turns[name] += fleet.run(run_fleet, *arguments)
            order.reverse()
    return turns


@click.command(help=__doc__)
@click.option("--millions", type=click.FloatRange(0.1), default=30.0, help="Parameters.")
@click.option("--steps", type=click.IntRange(1), default=24, help="Steps on each link.")
@click.option("--step-s", type=click.FloatRange(0.01), default=0.5, help="Seconds of a step.")
@click.option("--turns", "num_turns", type=click.IntRange(1), default=3, help="Fleets per source.")
@click.option("--recipe", type=click.Choice(["fast", "classic"]), default="fast")
def main(millions: float, steps: int, step_s: float, num_turns: int, recipe: str) -> None:
    """Measures and publishes."""
    with built(LATEST) as release:
        turns = take_turns(release, num_turns, millions, steps, step_s, recipe)

    def repeats(source: str, condition: str, label: str = MEAN_CALL) -> list[float]:
        return [turn[condition][label] for turn in turns[source]]

    labels = list(turns[TODAY][0][FAST])
    conditions = FAST, SLOW, DOWN
    rows = [
        [condition, source, *(summary(repeats(source, condition, x)) for x in labels)]
        for condition in conditions
        for source in turns
    ]
    over_release = {
        f"time in `step` over {LATEST}'s: {x}": ratios(repeats(TODAY, x), repeats(LATEST, x))
        for x in conditions
    }
    ranks = island.measure(island.OURS, 2, millions, Path(), step_s, recipe=recipe)
    in_island = max(x["per_cent"] for x in ranks)
    parts = [
        f"One of two learners, {millions:g}M parameters, recipe `{recipe}`, "
        f"{num_turns} x {steps} steps of {step_s:g} s.",
        markdown_table(["", "", *labels], rows),
        figures_table(over_release),
        f"An FSDP2 island of two ranks spends {in_island:.2f} % of its loop in `step`.",
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    data = {"millions": millions, "step_s": step_s, "island": ranks, **turns}
    shares = {x: repeats(TODAY, x, "% of the loop") for x in conditions}
    publish("stall", data, markdown, bars("% of the loop in learner.step", shares), kind="bench")


if __name__ == "__main__":
    main()
