"""How much of the work of unequal sites reaches the model, read from marks in the final weights."""

from __future__ import annotations

from typing import Final, NamedTuple

import click

from benchmarks.harness.marking import FRAGMENTS, PUSH_BYTES, SAMPLES, TOKENS_PER_STEP, MarkingFleet
from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars
from decoupled_diloco.errors import Reason
from diloco_fleet.chaos.network.proxy import CutKind, Way
from diloco_fleet.report.text import markdown_table

SLOWDOWN: Final = 3
PUSH_STEPS: Final = 2.4
CONGESTED_PUSH_STEPS: Final = 16
PLANNED_STEPS: Final = 360
_MERGED: Final = "its steps in the model, %"


class Result(NamedTuple):
    """One figure of one fleet."""

    fleet: str
    figure: str
    value: float


def slower_site(step_s: float, quorum: int) -> list[Result]:
    """One of two sites takes `SLOWDOWN` times as long for a step."""
    steps_s = [step_s, SLOWDOWN * step_s]
    with MarkingFleet(steps_s, quorum=quorum, total_global_steps=8 * FRAGMENTS) as fleet:
        marks = fleet.finish()
    fast, slow = (x.samples_between(1, 6) for x in fleet.sites)
    shares = 100 * marks[:, slow].float().mean(dim=1)
    name = f"One of two sites is {SLOWDOWN} times slower, K = {quorum}"
    return [
        Result(name, _MERGED, shares.mean().item()),
        Result(name, "the same in its worst fragment, %", shares.min().item()),
        Result(name, "the faster site's steps per sync, over H", len(fast) / (5 * FRAGMENTS)),
    ]


def slow_link(step_s: float, quorum: int, num_syncs: int) -> list[Result]:
    """A push or an update of one learner in five takes `PUSH_STEPS` steps."""
    length = num_syncs * FRAGMENTS
    with MarkingFleet([step_s] * 5, quorum=quorum, total_global_steps=length) as fleet:
        fleet.run_to(1)
        fleet.link.limit(PUSH_BYTES / (PUSH_STEPS * step_s))
        marks = fleet.finish()
        warnings = fleet.journal("warning")
    warned = {x["subject"] for x in warnings if x["reason"] == Reason.WORK_DISCARDED}
    # The far site's own global step lags, but it takes its steps in time with the near one.
    first, last = (len(fleet.sites[0].samples_between(0, x)) for x in (2, num_syncs - 1))
    *near, far = (100 * marks[:, x.samples[first:last]].float().mean().item() for x in fleet.sites)
    name = f"A push of one learner in five takes {PUSH_STEPS} steps, K = {quorum}"
    return [
        Result(name, _MERGED, far),
        Result(name, "the same for the worst of the others, %", min(near)),
        Result(name, "steps per sync, over H", (last - first) / (length - 3 * FRAGMENTS)),
        Result(name, "learners that `WORK_DISCARDED` names", len(warned)),
    ]


def token_budget(step_s: float, *, is_lost: bool) -> list[Result]:
    """After the first sync, one of two sites is lost, or its link becomes slow."""
    with MarkingFleet([step_s] * 2, total_tokens=PLANNED_STEPS * TOKENS_PER_STEP) as fleet:
        fleet.run_to(1)
        if is_lost:
            fleet.link.cut(CutKind.RESET)
            fleet.sites[-1].is_lost.set()
        else:
            fleet.link.limit(PUSH_BYTES / (PUSH_STEPS * step_s))
        fleet.finish()
    name = f"One of two sites {'is lost' if is_lost else 'has that link'}"
    num_steps = sum(len(x.samples) for x in fleet.sites)
    return [Result(name, "tokens trained, over `total_tokens`", num_steps / PLANNED_STEPS)]


def congested_leases(step_s: float) -> list[Result]:
    """With leased data, the uplink of one of two sites is congested for three syncs."""
    data = {"data_mode": "leases", "data_length": SAMPLES, "data_lease_length": 8}
    with MarkingFleet([step_s] * 2, total_global_steps=9 * FRAGMENTS, **data) as fleet:
        fleet.run_to(1)
        fleet.link.limit(PUSH_BYTES / (CONGESTED_PUSH_STEPS * step_s), Way.UP)
        fleet.run_to(4)
        fleet.link.heal()
        is_in_model = fleet.finish().any(dim=0)
        rounds = [line["data"] for line in fleet.journal("round")]
    merged = {
        sample for x in rounds for _, start, stop in x["ranges"] for sample in range(start, stop)
    }
    listed = sorted(merged.intersection(fleet.sites[-1].samples))
    name = "One of two sites is congested, with data leases"
    return [
        Result(name, "its samples listed as merged", len(listed)),
        Result(name, "of these, in no fragment", int((~is_in_model[listed]).sum())),
        Result(name, "samples returned to be leased again", rounds[-1]["returned"]),
    ]


@click.command(help=__doc__)
@click.option("--step-s", type=click.FloatRange(0.01), default=0.1, help="Seconds of a fast step.")
def main(step_s: float) -> None:
    """Measures and publishes."""
    results = [
        *slower_site(step_s, quorum=1),
        *slower_site(step_s, quorum=2),
        *slow_link(step_s, quorum=1, num_syncs=10),
        *slow_link(step_s, quorum=5, num_syncs=5),
        *token_budget(step_s, is_lost=False),
        *token_budget(step_s, is_lost=True),
        *congested_leases(step_s),
    ]
    rows = [[x.fleet, x.figure, f"{x.value:.3g}"] for x in results]
    table = markdown_table(["fleet", "figure", "measured"], rows)
    markdown = f"H = P = {FRAGMENTS}, steps of {step_s:g} s, one run of each fleet.\n\n{table}"
    figure = bars(_MERGED, {x.fleet: [x.value] for x in results if x.figure == _MERGED})
    publish("unequal", [x._asdict() for x in results], markdown, figure, kind="bench")


if __name__ == "__main__":
    main()
