"""A round with each outer optimizer and tile: nanoseconds per parameter, on one thread."""

from collections.abc import Callable
from typing import Final

import click
import numpy as np

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, interleaved, summary
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.layout import Layout, Strategy, TensorSpec, build_layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import Version
from diloco_fleet.report.text import markdown_table
from synchronizer_server.fragments.merger import Merger

SIZE: Final = 1 << 21
WIDTHS: Final = (1024, 4096)
REPEATS: Final = 51
"""The planner takes the medians, which a few slow seconds of a shared machine must not move."""
RUNS: Final = {
    "nesterov": RunSettings.from_recipe(CLASSIC),
    "cgad": RunSettings.from_recipe(CLASSIC, outer_optimizer="cgad", outer_learning_rate=0.001),
    **{
        f"isoloco, tile {x}": RunSettings.from_recipe(
            CLASSIC, outer_optimizer="isoloco", outer_tile=x
        )
        for x in (8, 16, 32, 64, 128, 256)
    },
}


def round_of(layout: Layout, run: RunSettings, num_learners: int) -> Callable[[], bytes]:
    """Returns a job that validates pushes, merges them by RDA, and takes the outer step."""
    merger = Merger(layout, run, 1)
    codec = run.codec_up
    size = layout.num_parameters
    vectors = np.random.default_rng(0).standard_normal((3 + num_learners, size), dtype=np.float32)
    state = FragmentState(published=vectors[0], residual=vectors[1], momentum=vectors[2])
    payloads = [get_codec(codec).encode(x) for x in vectors[3:]]

    def job() -> bytes:
        for weight, payload in enumerate(payloads, start=1):
            merger.add(1, 0, merger.decode(codec, payload, 0)[0], weight)
        return merger.merge(1, 0, Version(1, 0, b""), state).state.digest()

    return job


def measure(width: int) -> dict[str, list[float]]:
    """Times rounds of two bf16 pushes to one matrix with this many columns, by repeat."""
    tensor = TensorSpec(name="w", shape=(SIZE // width, width), dtype="float32")
    layout = build_layout([tensor], strategy=Strategy.BALANCED, num_fragments=1, overlap=0)
    seconds = interleaved({name: round_of(layout, run, 2) for name, run in RUNS.items()}, REPEATS)
    return {name: [1e9 * x / SIZE for x in values] for name, values in seconds.items()}


@click.command(help=__doc__)
def main() -> None:
    """Measures and publishes."""
    tune_allocator()
    times = {f"{width} columns": measure(width) for width in WIDTHS}
    table = markdown_table(
        ["round", *(f"{x}, ns per parameter" for x in times)],
        ([name, *(summary(x[name]) for x in times.values())] for name in RUNS),
    )
    name, first = next(iter(times.items()))
    publish("outer", times, table, bars(f"ns per parameter, {name}", first), kind="bench")


if __name__ == "__main__":
    main()
