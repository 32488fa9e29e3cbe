"""Two hundred learners, a tenth of them going and coming back every 10 s: the long form.

One synchronizer process as it ships, and learners without training in a few other processes: each
is the shipped library over gRPC, with a model of a few hundred numbers. Every --churn seconds a
tenth of them goes, half of them killed, and is started again under its id. Prints participation and
measured H, without which no figure here means anything; what was refused; the slope of the
synchronizer's memory, how late its event loop was, and its share of a core. Writes load.json beside
this file.

Exit code 1 if anything is not as promised: a call that ended with an error, or that the
synchronizer refused or held back; a push that was dropped or refused, or a pull that was not met,
for a reason that is not in `POLICY`; a learner that failed; memory that grows; an event loop that
is late. Missing pushes from a learner process that was itself stalled, as on a slow machine, are
reported separately and also fail the run.

    make proof-load
    make load                            # a minute of it, which writes nothing
"""

import json
import os
import platform
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import linear_regression

import click
import torch

from benchmarks.harness.synchronizer import Synchronizer, Values
from benchmarks.load.processes import stub_processes
from benchmarks.load.stubs import Plan, Tally
from decoupled_diloco.errors import EXIT_TERMINATED, Reason
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings

HERE = Path(__file__).parent
SAMPLE_S = 1.0
MIN_PARTICIPATION = 0.7
H_SHARE = 0.2
MAX_DELAY_S = 0.5
"""Lateness of the event loop that 99 of 100 looks stay below: half a heartbeat's interval, and a
tenth of what makes a learner count as silent."""
MAX_GROWTH_MB = 5.0
"""Maximum memory growth in the second half, by its slope: 1 MiB a minute in a ten-minute run. This
detects a leak of 10 KB per incarnation (a stream takes 42 KB), since 600 start in that time.
"""

DROPPED = {
    str(Reason.TOO_LATE): "the round did not wait any longer, or its learner was started again",
    str(Reason.NOT_READY): "no step since the last update",
    str(Reason.STALE_BASE): "away for longer than versions are retained",
    str(Reason.LEARNER_GONE): "its learner went meanwhile",
}
REFUSED = {str(Reason.ALREADY_MERGED): "its answer was lost when a connection was closed"}
NOT_MET = {str(Reason.NOT_READY): "just joined, or no step since the last update"}
POLICY = {"dropped": DROPPED, "refused": REFUSED, "not met": NOT_MET}
"""Why a push of a learner that does nothing wrong may be left out, and a pull not be met."""


@dataclass(slots=True)
class Measured:
    """Measurements of the synchronizer under learner churn.

    Attributes:
        before: its metrics when it began.
        after: its metrics at the end.
        memory: seconds and resident MiB.
        cpu_s: processor time that it used.
        window_s: how long it took.
        tally: what the learners count.
    """

    before: Values = field(default_factory=dict)
    after: Values = field(default_factory=dict)
    memory: list[tuple[float, float]] = field(default_factory=list)
    cpu_s: float = 0.0
    window_s: float = 0.0
    tally: Tally = field(default_factory=Tally)

    def grown(self, name: str, **labels: str) -> float:
        """By how much a counter went up."""
        key = name, tuple(sorted(labels.items()))
        return self.after.get(key, 0.0) - self.before.get(key, 0.0)

    def refused_calls(self) -> dict[str, float]:
        """Calls that the synchronizer refused or held back, by method and reason."""
        names = {
            "diloco_refused_calls_total": "{method} was refused, {reason}",
            "diloco_delayed_messages_total": "messages were held back",
        }
        grown = {
            names[name].format(**dict(labels)): self.grown(name, **dict(labels))
            for name, labels in self.after
            if name in names
        }
        return {what: number for what, number in grown.items() if number}

    def left_out(self) -> dict[str, Counter[str]]:
        """Pushes left out and pulls not met, by what became of them and reason."""
        tally = self.tally
        return {"dropped": tally.dropped, "refused": tally.refused, "not met": tally.declined}

    def figures(self) -> dict[str, float]:
        """The printed figures, by name."""
        live = self.grown("diloco_round_live_total")
        merges = self.grown("diloco_inner_steps_per_merge_count")
        half = [x for x in self.memory if x[0] >= self.window_s / 2] or self.memory
        slope = linear_regression(*zip(*half, strict=True)).slope if len(half) > 1 else 0.0
        return {
            "window_s": self.window_s,
            "rounds": self.grown("diloco_rounds_total"),
            "participation": self.grown("diloco_round_contributions_total") / max(live, 1.0),
            "measured_h": self.grown("diloco_inner_steps_per_merge_sum") / max(merges, 1.0),
            "pushes_accepted": self.tally.accepted,
            "loop_delay_p50_ms": 1e3 * self.delay_s(0.5),
            "loop_delay_p99_ms": 1e3 * self.delay_s(0.99),
            "memory_mb": self.memory[-1][1] if self.memory else 0.0,
            "memory_slope_mb_per_min": 60.0 * slope,
            "cores": self.cpu_s / max(self.window_s, 1e-9),
            "lives": self.tally.lives,
            "killed": self.tally.killed,
            "left": self.tally.left,
            "join_p99_s": quantile(self.tally.join_s, 0.99),
            "learners_late_s": self.tally.late_s,
        }

    def delay_s(self, share: float) -> float:
        """How late the event loop was at most, in that share of the looks; between two bounds."""
        name = "diloco_event_loop_delay_seconds_bucket"
        bounds = sorted(float(dict(labels)["le"]) for n, labels in self.after if n == name)
        counts = [self.grown(name, le=_le(self.after, name, x)) for x in bounds]
        wanted = share * (counts[-1] if counts else 0.0)
        low = 0.0
        below = 0.0
        for bound, count in zip(bounds, counts, strict=True):
            if count >= wanted:
                inside = (wanted - below) / max(count - below, 1e-9)
                return low if bound == float("inf") else low + inside * (bound - low)
            low = bound
            below = count
        return low


def _le(values: Values, name: str, bound: float) -> str:
    """A bound as it is written."""
    return next(
        text for n, labels in values if n == name and float(text := dict(labels)["le"]) == bound
    )


def quantile(values: Sequence[float], share: float) -> float:
    """The value that a share of all is not above; 0 of none."""
    ordered = sorted(values)
    return ordered[min(int(share * len(ordered)), len(ordered) - 1)] if ordered else 0.0


def measure(
    folder: Path, *, seconds: float, learners: int, processes: int, pace: float, churn: float,
    seed: int,
) -> tuple[Measured, list[str]]:  # fmt: skip
    """Runs a synchronizer and its learners; returns what was seen, and what went wrong in it."""
    stack = ExitStack()
    synchronizer = Synchronizer(stack, folder, learners)
    measured = Measured()
    shares = [learners // processes + (i < learners % processes) for i in range(processes)]
    plans = [
        Plan(
            address=synchronizer.address, first=sum(shares[:i]), number=number, pace_s=pace,
            churn_s=churn, seed=seed + i,
        )
        for i, number in enumerate(shares)
    ]  # fmt: skip
    found = []
    try:
        synchronizer.wait_until(synchronizer.scrape, "its metrics")
        with stub_processes(plans) as (go, stop, tallies):
            synchronizer.wait_until(lambda: _all_merge(synchronizer, learners), "all learners")
            measured.before, cpu_s = synchronizer.scrape(), synchronizer.cpu_s()
            began = time.monotonic()
            go.set()
            while time.monotonic() < began + seconds and not synchronizer.has_ended():
                measured.memory.append((time.monotonic() - began, synchronizer.memory_mb()))
                time.sleep(SAMPLE_S)
            measured.after = synchronizer.scrape()
            measured.window_s = time.monotonic() - began
            if synchronizer.has_ended():
                return measured, [f"the synchronizer ended: {synchronizer.warnings()[-5:]}"]
            measured.cpu_s = synchronizer.cpu_s() - cpu_s
            stop.set()
            for tally in tallies():
                measured.tally.add(tally)
    finally:
        stack.close()
        if (code := synchronizer.wait()) != EXIT_TERMINATED:
            found.append(f"the synchronizer ended with {code}")
    return measured, found


def _all_merge(synchronizer: Synchronizer, learners: int) -> bool:
    """Whether all are live and a few rounds are merged."""
    values = synchronizer.scrape()
    live = values.get(("diloco_learners", (("state", "live"),)), 0.0)
    return live >= learners and values.get(("diloco_rounds_total", ()), 0.0) >= 3


def problems(measured: Measured, figures: Mapping[str, float], sync_interval: int) -> list[str]:
    """Describes each violated guarantee."""
    tally = measured.tally
    found = [f"{number} x {what}" for what, number in sorted(tally.errors.items())]
    found += [f"{number:g} x {what}" for what, number in sorted(measured.refused_calls().items())]
    found += [
        f"{number} x {title}, {reason}, which is not policy"
        for title, counts in measured.left_out().items()
        for reason, number in sorted(counts.items())
        if reason not in POLICY[title]
    ]
    found += tally.failures[:10]
    if tally.digest_mismatches:
        found.append(f"{tally.digest_mismatches} updates were not what they claimed")
    checks = {
        f"participation is below {MIN_PARTICIPATION}": figures["participation"]
        >= MIN_PARTICIPATION,
        "measured H is not within 20 % of its setting": abs(
            figures["measured_h"] / sync_interval - 1.0
        )
        <= H_SHARE,
        f"the event loop was {MAX_DELAY_S:g} s late in more than 1 of 100 looks": figures[
            "loop_delay_p99_ms"
        ]
        <= 1e3 * MAX_DELAY_S,
        f"memory grew by more than {MAX_GROWTH_MB:g} MiB in the second half": figures[
            "memory_slope_mb_per_min"
        ]
        * measured.window_s
        / 120.0
        <= MAX_GROWTH_MB,
        "nobody came and went": tally.killed > 0 and tally.left > 0,
    }
    return found + [problem for problem, fine in checks.items() if not fine]


def show(measured: Measured, figures: Mapping[str, float]) -> None:
    for name, value in figures.items():
        print(f"{name:28}{value:>14.4g}")
    tally = measured.tally
    pushes = tally.accepted + tally.dropped.total() + tally.refused.total()
    for title, counts in measured.left_out().items():
        for reason in sorted(POLICY[title].keys() | counts.keys()):
            number = counts[reason]
            why = POLICY[title].get(reason, "NOT POLICY")
            share = f"({number / max(pushes, 1):.2%} of pushes)"
            print(f"{title + ', ' + reason:34}{number:>8}  {share}: {why}")


@click.command(help=__doc__)
@click.option("--seconds", default=600.0, show_default=True, help="with learners that go")
@click.option("--learners", default=200, show_default=True)
@click.option("--processes", default=2, show_default=True, help="that the learners share")
@click.option("--pace", default=2.0, show_default=True, help="inner step, seconds")
@click.option("--churn", default=10.0, show_default=True, help="a tenth goes that often, seconds")
@click.option("--seed", default=0, show_default=True, help="of who goes")
@click.option("--write/--no-write", default=True, help="write load.json")
def main(  # noqa: PLR0917 - click gives them by name
    seconds: float, learners: int, processes: int, pace: float, churn: float, seed: int,
    write: bool,
) -> None:  # fmt: skip
    about = (
        f"{learners} learners in {processes} processes, pace {pace:g} s, {seconds:g} s, a tenth "
        f"goes every {churn:g} s, {os.cpu_count()} cores, Python {platform.python_version()}, "
        f"torch {torch.__version__}"
    )
    print(about)
    with tempfile.TemporaryDirectory(prefix="proof-load-") as folder:
        measured, wrong = measure(
            Path(folder), seconds=seconds, learners=learners, processes=processes, pace=pace,
            churn=churn, seed=seed,
        )  # fmt: skip
    figures = measured.figures()
    show(measured, figures)
    if not wrong:
        wrong = problems(measured, figures, RunSettings.from_recipe(CLASSIC).sync_interval)
    if write:
        content = {
            "about": about,
            "figures": figures,
            "tally": asdict(measured.tally),
            "memory_mb": measured.memory,
            "problems": wrong,
        }
        (HERE / "load.json").write_text(json.dumps(content, indent=1) + "\n")
    print("\n" + ("\n".join(wrong) or "everything as promised"))
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    main()
