"""The time of a full sync, of the hub and of `learner.step`, today and in the previous release."""

import signal
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from statistics import mean
from typing import Final

import click

from benchmarks.cost.fleet import Fleet, running
from benchmarks.cost.measurements import LEARNERS
from benchmarks.harness.released import LATEST, ROOT, built
from benchmarks.speed import stall
from benchmarks.speed.measuring import ratios, summary
from decoupled_diloco.kernels import this_platform
from decoupled_diloco.recipes import FAST
from diloco_fleet.report.text import markdown_table

CODECS: Final = ("bf16", "int4")
_SYNCS_PER_TURN: Final = 2
_LONG_TURN: Final = 4
"""A turn of the hub or of the step takes about as long as so many turns of syncs."""
_WARM_UP_SYNCS: Final = 6
"""The hub's memory grows for four syncs, and its first automatic snapshot follows the fifth."""
_WIDE: Final = 2048
_STALL: Final = (30.0, 32, 0.2, FAST)
"""Millions of parameters, steps, seconds per step and recipe, for `stall.run_fleet`."""


def sync_seconds(
    sources: Sequence[Path], millions: float, codec: str, turns: int
) -> list[list[float]]:
    """Returns the mean wall time of a sync in each turn of each source's fleet, under Nesterov."""

    def measure(fleet: Fleet) -> float:
        return mean(fleet.synchronise().seconds for _ in range(_SYNCS_PER_TURN))

    fleets = [running(x, millions, codec, LEARNERS) for x in sources]
    return _in_turns(fleets, measure, turns, _WARM_UP_SYNCS)


def hub_seconds(sources: Sequence[Path], millions: float, turns: int) -> list[list[float]]:
    """Returns the CPU time of each source's synchronizer in each sync of a wide model."""

    def measure(fleet: Fleet) -> float:
        began = fleet.leader.process.cpu_s()
        fleet.synchronise()
        fleet.settle()
        return fleet.leader.process.cpu_s() - began

    fleets = [running(x, millions, "int4", LEARNERS, recipe=FAST, width=_WIDE) for x in sources]
    return _in_turns(fleets, measure, turns, 1)


def step_seconds(released: Path, turns: int) -> list[list[float]]:
    """Returns the mean time in `learner.step` in each fleet of today and of the release."""
    found = stall.take_turns(released, turns, *_STALL)
    return [[x[stall.FAST][stall.MEAN_CALL] / 1e3 for x in own] for own in found.values()]


def _in_turns(
    starts: Sequence[AbstractContextManager[Fleet]],
    measure: Callable[[Fleet], float],
    turns: int,
    warm_up_syncs: int,
) -> list[list[float]]:
    """Measures each fleet, after some syncs that warm up.

    The fleets take turns, because the speed of a shared machine drifts within a minute.
    """
    seconds: list[list[float]] = [[] for _ in starts]
    with ExitStack() as stack:
        fleets = [stack.enter_context(x) for x in starts]
        for fleet in fleets:
            fleet.join_all()
            for _ in range(warm_up_syncs):
                fleet.synchronise()
            fleet.settle()
        order = list(zip(fleets, seconds, strict=True))
        for _ in range(turns):
            for fleet, own in order:
                own.append(measure(fleet))
                fleet.settle()
            order.reverse()
    return seconds


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--codec", "codecs", type=click.Choice(CODECS), multiple=True, default=CODECS)
@click.option("--millions", type=click.FloatRange(0.1), default=100, help="Size of the model.")
@click.option(
    "--turns", type=click.IntRange(1), default=16, help=f"Turns of {_SYNCS_PER_TURN} syncs each."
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
    times = {}
    with ExitStack() as stack:
        # SIGTERM must unwind the stacks too, because they remove gigabytes of stores.
        previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGTERM, previous)
        released = released or stack.enter_context(built(LATEST))
        sources = ROOT, released
        model = f"{millions:g}M x {LEARNERS}"
        for codec in codecs:
            times[f"full sync, {model}, {codec}"] = sync_seconds(sources, millions, codec, turns)
        few = -(-turns // _LONG_TURN)
        times[f"hub's CPU in a sync, {model}, {_WIDE} wide"] = hub_seconds(sources, millions, few)
        times[f"`learner.step`, {_STALL[0]:g}M x 2"] = step_seconds(released, few)
    rows = [
        [
            case,
            *map(summary, (today, before, ratios(today, before))),
            f"{sum(today) / sum(before):.2f}",
        ]
        for case, (today, before) in times.items()
    ]
    print(markdown_table(["seconds", "today", LATEST, "ratio in a turn", "ratio of totals"], rows))
    print(f"Today's hub flattens with {this_platform().kernels}.")


if __name__ == "__main__":
    main()
