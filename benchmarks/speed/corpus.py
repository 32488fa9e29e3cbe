"""A learner's start by the size of its corpus, and the cost of shuffling by number of samples."""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import click
import numpy as np

from benchmarks.harness.output import publish
from benchmarks.harness.process import DILOCO, SYNCHRONIZER, Process, spawned
from benchmarks.speed.measuring import bars, summary
from diloco_fleet.local.plan import free_ports
from diloco_fleet.report.text import markdown_table
from learner_client.data.order import SampleOrder

SHARD_TOKENS: Final = 1 << 24
NUM_SHARDS: Final = (4, 400)
NUM_SAMPLES: Final = (50_000_000, 250_000_000, 5_000_000_000)
MAX_GROWTH: Final = 1.5
MAX_SHUFFLE_MB: Final = 100
START: Final = ("first step, s", "CPU until then, s", "peak memory, MB")


def prepare(run: Path, source: str, num_learners: int) -> None:
    """Prepares a run of the default model on an indexed corpus."""
    command = [
        *DILOCO,
        "prepare",
        f"--run-dir={run}",
        f"--data={source}",
        "--corpus-format=indexed",
    ]
    variables = {"DILOCO_NUM_LEARNERS": str(num_learners), "DILOCO_SEQUENCE_LENGTH": "32"}
    variables["DILOCO_RECIPE"] = "classic"
    with ExitStack() as stack:
        Process(stack, command, run, variables).finish()


def start_fleet(stack: ExitStack, run: Path, num_learners: int, *flags: str) -> list[Process]:
    """Starts a synchronizer on a new store, and learners with these flags; returns the learners."""
    folder, address = Path(tempfile.mkdtemp(dir=run)), f"--address=127.0.0.1:{free_ports(0)[0]}"
    settings = [f"--config={run}/synchronizer.toml", f"--trainer-json-file={run}/trainer.json"]
    serve = [*SYNCHRONIZER, "serve", address, f"--store={folder}/store", *settings]
    Process(stack, serve, folder / "synchronizer")
    train = [sys.executable, "-m", "learner_client.cli", "train", address, f"--run-dir={run}"]
    return [
        Process(stack, [*train, f"--learner-id={x.name}", f"--journal={x}.jsonl", *flags], x)
        for x in (folder / f"learner-{number}" for number in range(num_learners))
    ]


def losses_of(learner: Process) -> list[float]:
    """Returns the loss of each inner step so far."""
    return [x["loss"] for x in learner.answers() if "step_s" in x]


def write_shards(folder: Path, count: int) -> None:
    """Writes sparse files, which only begin with ids other than 0."""
    folder.mkdir()
    for number in range(count):
        with (folder / f"train-{number:05}.bin").open("wb") as file:
            file.write(np.random.default_rng(number).integers(256, size=4096, dtype="<u2").data)
            file.truncate(2 * SHARD_TOKENS)


def measure_start(run: Path) -> tuple[float, float, float]:
    """Returns the figures of `START`. Memory is read later, when the cache has read ahead."""
    with ExitStack() as stack:
        began = time.monotonic()
        (learner,) = start_fleet(stack, run, 1)
        learner.wait_until(lambda: bool(losses_of(learner)))
        first_s, cpu_s = time.monotonic() - began, learner.cpu_s()
        learner.wait_until(lambda: len(losses_of(learner)) >= 30)
    return first_s, cpu_s, learner.peak_bytes / 1e6


def shuffle(pipe: Connection, length: int) -> None:
    """Sends the CPU seconds until the first sample, and the MB that 50,000 samples add."""
    Path("/proc/self/clear_refs").write_text("5")  # Resets the high-water mark.
    before, began = _peak_mb(), time.process_time()
    order = SampleOrder(length, epoch=0, seed=0)
    samples = np.full(50_000, order[0])
    first_s = time.process_time() - began
    for position in range(len(samples)):
        samples[position] = order[position]
    pipe.send((first_s, _peak_mb() - before))


def _peak_mb() -> float:
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6


@click.command()
@click.option("--repeats", default=3, help="starts of a learner on each corpus")
def main(repeats: int) -> None:
    starts: dict[int, dict[str, list[float]]] = {x: {y: [] for y in START} for x in NUM_SHARDS}
    with tempfile.TemporaryDirectory() as scratch:
        for count in NUM_SHARDS:
            write_shards(source := Path(scratch, f"shards-{count}"), count)
            prepare(Path(scratch, f"run-{count}"), str(source), 1)
        for count in NUM_SHARDS * repeats:
            for name, value in zip(
                START, measure_start(Path(scratch, f"run-{count}")), strict=True
            ):
                starts[count][name].append(value)
    shuffles = {}
    for length in NUM_SAMPLES:
        with spawned(shuffle, length) as pipe:
            shuffles[length] = pipe.recv()
    small, large = starts.values()
    growth = [statistics.median(large[x]) / statistics.median(small[x]) for x in START]
    rows = [[f"{x} of {SHARD_TOKENS:,} tokens", *map(summary, starts[x].values())] for x in starts]
    text = markdown_table(["shards", *START], [*rows, ["ratio", *(f"{x:.2f}" for x in growth)]])
    text += "\n" + markdown_table(
        ["shuffled samples", "CPU until the first, s", "added memory, MB"],
        ([f"{x:,}", f"{seconds:.2f}", f"{mb:.0f}"] for x, (seconds, mb) in shuffles.items()),
    )
    figure = bars(START[0], {f"{x} shards": starts[x][START[0]] for x in starts})
    publish("corpus", {"starts": starts, "shuffles": shuffles}, text, figure, kind="bench")
    if max(growth) > MAX_GROWTH or max(mb for _, mb in shuffles.values()) > MAX_SHUFFLE_MB:
        raise click.ClickException(
            f"a ratio exceeds {MAX_GROWTH}, or a shuffle {MAX_SHUFFLE_MB} MB"
        )


if __name__ == "__main__":
    main()
