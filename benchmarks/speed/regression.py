"""The time of a full sync, today and in the previous release."""

from __future__ import annotations

import signal
import statistics
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from benchmarks.cost.fleet import running
from benchmarks.cost.measurements import LEARNERS
from benchmarks.harness.released import LATEST, ROOT, built
from benchmarks.speed.measuring import summary
from diloco_fleet.report.text import markdown_table

CODECS: Final = ("bf16", "int4")
_SYNCS_PER_TURN: Final = 4


def sync_seconds(
    sources: Sequence[Path], millions: float, codec: str, turns: int
) -> list[list[float]]:
    """Returns the wall time of each sync of each source's fleet, after one that warms up.

    The fleets take turns, because the speed of a shared machine drifts within a minute.
    """
    seconds: list[list[float]] = [[] for _ in sources]
    with ExitStack() as stack:
        fleets = [stack.enter_context(running(x, millions, codec, LEARNERS)) for x in sources]
        for fleet in fleets:
            fleet.join_all()
            fleet.synchronise()
            fleet.settle()
        order = list(zip(fleets, seconds, strict=True))
        for _ in range(turns):
            for fleet, own in order:
                own.extend(fleet.synchronise().seconds for _ in range(_SYNCS_PER_TURN))
                fleet.settle()
            order.reverse()
    return seconds


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--codec", "codecs", type=click.Choice(CODECS), multiple=True, default=CODECS)
@click.option("--millions", type=click.FloatRange(0.1), default=100, help="Size of the model.")
@click.option(
    "--turns", type=click.IntRange(1), default=4, help=f"Turns of {_SYNCS_PER_TURN} syncs each."
)
@click.option(
    "--released",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help=f"A checkout of {LATEST} with its kernels compiled [default: one is built].",
)
def main(codecs: Sequence[str], millions: float, turns: int, released: Path | None) -> None:
    """Measures and prints."""
    if released is not None and not any(released.glob("decoupled_diloco/kernels/*.so")):
        raise click.ClickException(f"{released} has no C kernels; run `make kernels` there")
    rows = []
    with ExitStack() as stack:
        # SIGTERM must unwind the stacks too, because they remove gigabytes of stores.
        previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGTERM, previous)
        sources = ROOT, released or stack.enter_context(built(LATEST))
        for codec in codecs:
            case = f"{millions:g}M x {LEARNERS}, {codec}"
            today, before = sync_seconds(sources, millions, codec, turns)
            ratio = statistics.median(today) / statistics.median(before)
            rows.append([case, summary(today), summary(before), f"{ratio:.2f}"])
    print(markdown_table(["full sync, s", "today", LATEST, "ratio"], rows))


if __name__ == "__main__":
    main()
