"""The fixed CPU time of ``learner.step`` on a tiny model with leases, compared with 0.8.0."""

import itertools
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click
import torch

from benchmarks.harness.output import publish
from benchmarks.harness.process import Process
from benchmarks.harness.released import LATEST, ROOT, built, starting_from
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed.measuring import REPEATS, bars, figures_table, ratios
from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler

BATCH: Final = 256
NUM_SAMPLES: Final = 5_000_000
PAUSES_S: Final = {"in a tight loop": 0.0, "after a pause": 0.02}
"""A pause stands for a GPU's work. It lets the rounds keep up, and leaves the caches cold."""


def train(answers: str) -> None:
    """Runs the steps that each line of input asks for, and appends their CPU times to a file."""
    model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4)))
    optimizer = torch.optim.AdamW(model.parameters())
    clock: list[float] = []

    def read_clock(*_: object) -> None:
        clock.append(time.thread_time())

    # Hooks run in their order, so these two enclose the one in which the learner ends its step.
    optimizer.register_step_post_hook(read_clock)
    with Learner(model, optimizer, tokens_per_step=BATCH) as learner:
        optimizer.register_step_post_hook(read_clock)
        batches = learner.batches(FleetBatchSampler(learner, NUM_SAMPLES, BATCH))
        for line in sys.stdin:
            num_steps, pause_s = json.loads(line)
            seconds = []
            for _ in itertools.islice(batches, num_steps):
                if pause_s:
                    time.sleep(pause_s)
                optimizer.zero_grad()
                loss = model(torch.randn(4, 8)).square().mean()
                loss.backward()
                learner.record_loss(loss)
                optimizer.step()
                seconds.append(clock[-1] - clock[-2])
            with Path(answers).open("a") as file:
                file.write(json.dumps({"seconds": seconds}) + "\n")


def start_learner(stack: ExitStack, source: Path) -> Process:
    """Starts a synchronizer and one learner of a source tree."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    flags = "--recipe=fast", "--data-mode=leases", "--total-tokens=1B"
    script = "import sys; from benchmarks.speed.step import train; train(sys.argv[1])"
    with starting_from(source):
        server = Synchronizer(stack, folder, 1, *flags)
        command = sys.executable, "-c", script, folder / "learner.jsonl"
        variables = {"DILOCO_ADDRESS": server.address, "DILOCO_LEARNER_ID": "a"}
        return Process(stack, command, folder / "learner", variables)


def measure(learner: Process, num_steps: int, pause_s: float) -> float:
    """Returns the median microseconds of the learner's next steps."""
    learner.order(json.dumps([num_steps, pause_s]))
    [answer] = learner.wait_until(learner.answers, "the steps")
    return 1e6 * float(statistics.median(answer["seconds"]))


@click.command(help=__doc__)
@click.option("--steps", type=click.IntRange(1), default=100, help="Steps of each turn.")
def main(steps: int) -> None:
    """Measures and publishes."""
    times: dict[str, Sequence[float]] = {}
    figures: dict[str, Sequence[float]] = {}
    with built(LATEST) as old, ExitStack() as stack:
        learners = [start_learner(stack, source) for source in (old, ROOT)]
        for case, pause_s in PAUSES_S.items():
            turns = [[measure(x, steps, pause_s) for x in learners] for _ in range(1 + REPEATS)]
            before, today = zip(*turns[1:], strict=True)  # The first turn warms up.
            times |= {f"{case}, 0.8.0, µs": before, f"{case}, today, µs": today}
            figures |= times | {f"{case}, ratio": ratios(today, before)}
    markdown = (
        f"CPU time of the training thread in `learner.step`, with leased batches of {BATCH}. Each "
        f"figure is the median of {steps} steps, and the two learners take {REPEATS} turns.\n\n"
    ) + figures_table(figures)
    publish("step", figures, markdown, bars("CPU µs per step", times), kind="bench")


if __name__ == "__main__":
    main()
