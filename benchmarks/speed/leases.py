"""The time of a step with leased data at a distant site, beside that with fixed shards."""

import itertools
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import publish
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed.measuring import bars
from benchmarks.speed.stand_in import StandIn
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.report.text import markdown_table
from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler

BATCH: Final = 8192
ROUND_TRIP_S: Final = 0.15
MOST_RATIO: Final = 1.05
WARM_UP_STEPS: Final = 2
DATA: Final[dict[str, int | dict[str, int]]] = {
    "one data set": 5_000_000,
    "three sources": {"web": 10**9, "code": 3 * 10**8, "books": 10**8},
}


def measure(data_mode: str, num_steps: int, step_s: float) -> dict[str, list[float]]:
    """Returns the seconds of each step, with the drawing of its batch, for each kind of data."""
    model = StandIn(0.1, 12)
    seconds = {}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        server = Synchronizer(stack, Path(folder), 1, "--recipe=fast", f"--data-mode={data_mode}")
        link = stack.enter_context(Proxies()).link("learner", target=server.address)
        link.delay(ROUND_TRIP_S / 2)
        learner = Learner(model, address=link.address, learner_id="far")
        stack.enter_context(learner)
        for name, data in DATA.items():
            ends = []
            for _ in itertools.islice(
                FleetBatchSampler(learner, data, BATCH), WARM_UP_STEPS + num_steps
            ):
                time.sleep(step_s)
                model.train_a_step()
                learner.step(num_tokens=BATCH)
                ends.append(time.perf_counter())
            seconds[name] = [end - start for start, end in itertools.pairwise(ends)][-num_steps:]
    return seconds


@click.command(help=__doc__)
@click.option("--steps", type=click.IntRange(1), default=30, help="Steps of each measurement.")
@click.option("--step-s", type=click.FloatRange(0.01), default=0.4, help="Seconds of a step.")
def main(steps: int, step_s: float) -> None:
    """Measures and publishes."""
    seconds = {mode: measure(mode, steps, step_s) for mode in ("shards", "leases")}
    rows = []
    ratios = {}
    for name in DATA:
        sharded, leased = (statistics.fmean(own[name]) for own in seconds.values())
        ratios[name] = leased / sharded
        rows.append([name, f"{sharded:.3f}", f"{leased:.3f}", f"{ratios[name]:.3f}"])
    markdown = (
        f"Batches of {BATCH:,}, a round trip of {1e3 * ROUND_TRIP_S:.0f} ms, and the mean of "
        f"{steps} steps that sleep for {step_s:g} s.\n\n"
    ) + markdown_table(["", "fixed shards, s", "leases, s", "ratio"], rows)
    figures = {f"{name}, {mode}": x for mode, own in seconds.items() for name, x in own.items()}
    publish("leases", seconds, markdown, bars("seconds per step", figures), kind="bench")
    if max(ratios.values()) > MOST_RATIO:
        raise click.ClickException(f"a leased step takes more than {MOST_RATIO} of the time")


if __name__ == "__main__":
    main()
