"""CPU, traffic, memory, first join, failover and scaling of real synchronizer processes."""

import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.cost import measurements
from benchmarks.cost.measurements import LARGE_CODEC, LEARNERS
from benchmarks.cost.planned import planned_costs
from benchmarks.cost.report import Report
from benchmarks.harness.output import publish
from benchmarks.harness.released import LATEST, ROOT, built
from benchmarks.peers.fleet import write_option
from benchmarks.speed.measuring import bars
from benchmarks.speed.stand_in import WIDTH
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.recipes import CLASSIC, FAST
from decoupled_diloco.settings import RunSettings

ROWS: Final = ("cpu", "bytes", "memory", "join", "failover", "scaling")
CODECS: Final = {FAST: ("int4",), CLASSIC: ("bf16", "int4")}
RESULTS: Final = {FAST: "cost", CLASSIC: "cost-classic"}
SCALING_SYNCS: Final = 4
_MILLIONS: Final = click.FloatRange(0.1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The options that select and size the measurements; see ``--help``."""

    recipe: str
    rows: Sequence[str]
    codecs: Sequence[str]
    syncs: int
    millions: float
    large_millions: float
    scaling_millions: tuple[float, float]
    large_learners: int


class Benchmark:
    """Runs a plan. ``released`` is the source tree of the released commit, or None to skip it."""

    def __init__(self, plan: Plan, released: Path | None) -> None:
        self._plan = plan
        self._released = released
        self._report = Report()

    def run(self) -> Report:
        """Measures the selected rows. A row that fails is reported, and the others still run."""
        steps: dict[tuple[str, ...], Callable[[], None]] = {
            ("cpu",): self._cpu,
            ("bytes", "memory"): self._footprint,
            ("join",): self._join,
            ("failover",): self._failover,
            ("scaling",): self._scaling,
        }
        for rows, step in steps.items():
            if name := " and ".join(x for x in rows if x in self._plan.rows):
                print(f"{time.strftime('%X')} measuring {name}", file=sys.stderr)
                try:
                    step()
                except (click.ClickException, DilocoError, FileNotFoundError) as error:
                    print(f"error: {error}", file=sys.stderr)
                    self._report.failures.append(f"{name} failed: {str(error).splitlines()[0]}")
        return self._report

    def _cpu(self) -> None:
        plan = self._plan
        for codec in plan.codecs:
            today, released = measurements.cpu(
                self._released, plan.millions, codec, plan.syncs, plan.recipe
            )
            case = _case(plan.millions, LEARNERS, codec)
            self._report.add_cpu(case, today, released)
            run = RunSettings.from_recipe(
                plan.recipe, num_learners=LEARNERS, codec_up=codec, codec_down=codec
            )
            self._report.add_planned(case, planned_costs(run, 1e6 * plan.millions, WIDTH))

    def _footprint(self) -> None:
        plan = self._plan
        for codec in plan.codecs:
            found = measurements.footprint(plan.millions, codec, plan.syncs, plan.recipe)
            case = _case(plan.millions, LEARNERS, codec)
            if "bytes" in plan.rows:
                self._report.add_traffic(case, found)
            if "memory" in plan.rows:
                self._report.add_memory(case, found)

    def _join(self) -> None:
        millions = self._plan.large_millions
        today_s = measurements.first_join_s(ROOT, millions, self._plan.recipe)
        released_s = None
        if self._released is not None:
            released_s = measurements.first_join_s(self._released, millions, self._plan.recipe)
        self._report.add_join(f"{millions:g}M", today_s, released_s)

    def _failover(self) -> None:
        size = self._plan.large_millions, self._plan.large_learners
        self._report.add_failover(_case(*size), measurements.failover(*size, self._plan.recipe))

    def _scaling(self) -> None:
        (small, large), learners = self._plan.scaling_millions, self._plan.large_learners
        self._report.add_scaling(
            _case(small, learners),
            measurements.sync_ns(small, learners, SCALING_SYNCS, self._plan.recipe),
            _case(large, learners),
            measurements.sync_ns(large, learners, SCALING_SYNCS, self._plan.recipe),
        )


def _case(millions: float, learners: int, codec: str = LARGE_CODEC) -> str:
    return f"{millions:g}M x {learners}, {codec}"


def _released_source(stack: ExitStack) -> Path:
    try:
        return stack.enter_context(built(LATEST))
    except click.ClickException as error:
        raise click.ClickException(f"{error.message}, or pass --no-released") from error


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--recipe", type=click.Choice(list(RESULTS)), default=FAST)
@click.option("--row", "rows", type=click.Choice(ROWS), multiple=True, default=ROWS)
@click.option(
    "--codec",
    "codecs",
    type=click.Choice(CODECS[CLASSIC]),
    multiple=True,
    help="Codecs of cpu, bytes and memory [default: int4; under classic also bf16].",
)
@click.option(
    "--syncs",
    type=click.IntRange(1),
    default=16,
    help="Full syncs of cpu, bytes and memory. Use a multiple of the checkpoint interval.",
)
@click.option("--millions", type=_MILLIONS, default=100, help="Model of cpu, bytes and memory.")
@click.option("--large-millions", type=_MILLIONS, default=300, help="Model of join and failover.")
@click.option(
    "--scaling-millions", type=_MILLIONS, nargs=2, default=(30, 300), help="Models of scaling."
)
@click.option(
    "--large-learners",
    type=click.IntRange(1),
    default=1,
    help="Learners of failover and scaling. Two need more than 24 GiB at the default sizes.",
)
@click.option("--released/--no-released", default=True, help=f"Compare cpu and join with {LATEST}.")
@write_option
def main(*, released: bool, write: bool, **options: Any) -> None:  # noqa: ANN401 - the fields of Plan
    """Measures and publishes. Exits with 1 if a row could not be measured."""
    options["codecs"] = options["codecs"] or CODECS[options["recipe"]]
    plan = Plan(**options)
    with ExitStack() as stack:
        # SIGTERM must unwind the stacks too, because they remove gigabytes of stores.
        previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGTERM, previous)
        is_compared = released and not {"cpu", "join"}.isdisjoint(plan.rows)
        report = Benchmark(plan, _released_source(stack) if is_compared else None).run()
    if write and report.figures:
        sizes = {name: x for name, x in report.figures.items() if "bytes per parameter" in name}
        data = {**asdict(plan), **asdict(report)}
        publish(
            RESULTS[plan.recipe],
            data,
            report.markdown(),
            bars("bytes per parameter", sizes),
            kind="bench",
        )
    else:
        print(report.markdown())
    if report.failures:
        sys.exit(1)


if __name__ == "__main__":
    main()
