"""A round with each outer optimizer and tile: nanoseconds per parameter, on one thread."""

from __future__ import annotations

from typing import Final

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, interleaved, summary
from benchmarks.speed.merge import round_of
from decoupled_diloco.layout import Strategy, TensorSpec, build_layout
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.settings import RunSettings
from diloco_fleet.report.text import markdown_table

SIZE: Final = 1 << 21
WIDTHS: Final = (1024, 4096)
RUNS: Final = {
    "nesterov": RunSettings(),
    "cgad": RunSettings(outer_optimizer="cgad", outer_learning_rate=0.001),
    **{
        f"isoloco, tile {x}": RunSettings(outer_optimizer="isoloco", outer_tile=x)
        for x in (8, 16, 32, 64, 128, 256)
    },
}


def measure(width: int) -> dict[str, list[float]]:
    """Times rounds of two bf16 pushes to one matrix with this many columns, by repeat."""
    tensor = TensorSpec(name="w", shape=(SIZE // width, width), dtype="float32")
    layout = build_layout([tensor], strategy=Strategy.BALANCED, num_fragments=1, overlap=0)
    seconds = interleaved({name: round_of(layout, run, 2) for name, run in RUNS.items()})
    return {name: [1e9 * x / SIZE for x in values] for name, values in seconds.items()}


def main() -> None:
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
