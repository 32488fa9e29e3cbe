"""Checks that slow but healthy rounds change the leader no more often than in release 0.8.0.

A fleet of this tree and one of that release run side by side on busy cores. Each has a standby and
the default timeouts. Their script takes seconds per step, and now and then evaluates for many lease
timeouts. No fault is injected.
"""

import json
import os
import signal
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.process import Process, check_running, start_run, wait_while_running
from benchmarks.harness.released import LATEST, ROOT, built, starting_from
from benchmarks.soak import slow_train
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin.status import StatusClient, find_leader
from diloco_fleet.report.lineage import leaderships
from diloco_fleet.report.records import last_round, read_metrics
from diloco_fleet.report.text import markdown_table
from diloco_fleet.run_files import RunFiles, read_fleet

_RELEASE: Final = "0.8.0"
_FLAGS: Final = (
    *("--learners=2", "--standby", "--device=cpu"),
    *("--data-mode=leases", "--total-tokens=1B"),
)
_LOOK_S: Final = 1.0
_LONG_PAUSE_S: Final = 4 * RunSettings().lease_timeout_s
_MIN_BUSY_SHARE: Final = 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What one fleet did while it was observed.

    Attributes:
        changes_s: when each new term began, in seconds since the observation began.
        longest_pause_s: the longest time without a round.
        sync_s: the median time from the end of a round's grace window to its publication.
    """

    changes_s: list[int]
    num_rounds: int
    longest_pause_s: float
    sync_s: float
    num_restarts: int


class Fleet:
    """One `diloco run`, whose processes all import one source tree."""

    def __init__(self, stack: ExitStack, root: Path, source: Path) -> None:
        self.files = RunFiles(root)
        self._source = source
        with starting_from(source):
            self.process = start_run(
                stack, root, *_FLAGS, "--", sys.executable, slow_train.__file__
            )

    def is_whole(self) -> bool:
        """Whether it has merged a round, and its standby is in sync."""
        if not last_round(self.files.metrics):
            return False
        client = StatusClient(read_fleet(self.files.fleet).address)
        with closing(client), suppress(DilocoError):
            leader = find_leader(client.look())
            status = leader.status if leader is not None else None
            return status is not None and any(x.in_sync for x in status.replication.replicas)
        return False

    def outcome(self, begin: float, end: float) -> Outcome:
        """Reads what happened between two Unix times.

        Raises:
            ClickException: the script imported another tree.
        """
        if f"imported {self._source}/" not in self.files.log_of("learner-0").read_text():
            raise click.ClickException(f"{self.files.root.name} does not run {self._source}")
        terms = leaderships(read_metrics(self.files.metrics))
        rounds = [x for x in self._rounds() if begin <= x["time"] <= end]
        times = sorted([begin, *(x["time"] for x in rounds), end])
        return Outcome(
            changes_s=[round(x.time - begin) for x in terms if begin <= x.time <= end],
            num_rounds=len(rounds),
            longest_pause_s=max(later - earlier for earlier, later in pairwise(times)),
            sync_s=statistics.median([x["sync_s"] for x in rounds] or [0.0]),
            num_restarts=sum(x.restarts for x in read_fleet(self.files.fleet).processes),
        )

    def _rounds(self) -> list[dict[str, float]]:
        journals = self.files.metrics.glob("synchronizer-*.jsonl")
        lines = (line for path in journals for line in path.read_text().split("\n")[:-1])
        return [entry for entry in map(json.loads, lines) if entry["kind"] == "round"]


def cpu_ticks() -> tuple[int, int]:
    """Returns the idle and the total time of all cores since the machine started."""
    ticks = [int(x) for x in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)


def observe(processes: list[Process], seconds: float) -> float:
    """Waits while the processes run. Returns the share of that time in which the cores worked."""
    idle_before, total_before = cpu_ticks()
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        check_running(processes)
        time.sleep(_LOOK_S)
    idle, total = cpu_ticks()
    return 1 - (idle - idle_before) / (total - total_before)


def judge(today: Outcome, released: Outcome, busy_share: float) -> dict[str, bool]:
    """Returns each claim, and whether it holds. All but the first say that the test was hard."""
    ours, theirs = len(today.changes_s), len(released.changes_s)
    return {
        f"this tree changed its leader {ours} times, and {_RELEASE} {theirs} times": ours <= theirs,
        f"this tree merged {today.num_rounds} rounds, and {_RELEASE} {released.num_rounds}": (
            2 * today.num_rounds >= released.num_rounds > 0
        ),
        f"this tree went up to {today.longest_pause_s:.0f} s without a round, where "
        f"{_LONG_PAUSE_S:g} s are needed": today.longest_pause_s >= _LONG_PAUSE_S,
        f"the cores were busy for {busy_share:.0%} of the time": busy_share >= _MIN_BUSY_SHARE,
    }


def describe(outcomes: dict[str, Outcome]) -> str:
    """Returns a table with a row for each fleet."""
    header = ["fleet", "new terms at, s", "rounds", "longest pause, s", "merge, s", "restarts"]
    rows = [
        [
            name,
            ", ".join(map(str, x.changes_s)) or "none",
            str(x.num_rounds),
            f"{x.longest_pause_s:.1f}",
            f"{x.sync_s:.2f}",
            str(x.num_restarts),
        ]
        for name, x in outcomes.items()
    ]
    return markdown_table(header, rows)


@click.command(help=__doc__)
@click.option("--minutes", type=click.FloatRange(1, 480), default=20.0, show_default=True)
@click.option(
    "--busy-loops",
    type=click.IntRange(0, 256),
    default=os.cpu_count(),
    help="Processes that only burn CPU time; 0 if other work does that. [default: one per core]",
)
@click.option("--keep", type=click.Path(path_type=Path), help="A new folder for both runs.")
def main(minutes: float, busy_loops: int, keep: Path | None) -> None:
    """Runs the proof. Exits with 1 if a claim does not hold."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"{minutes:g} minutes beside {busy_loops} busy loops: diloco run {' '.join(_FLAGS)}\n")
    with ExitStack() as stack:
        folder = (keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        released = Fleet(stack, folder / "released", stack.enter_context(built(LATEST)))
        today = Fleet(stack, folder / "today", ROOT)
        processes = [today.process, released.process]
        for fleet in (today, released):
            wait_while_running(processes, fleet.is_whole, "a round and a standby in sync")
        spin = (sys.executable, "-IS", "-c", "while True: pass")
        processes += [Process(stack, spin, folder / f"busy-{x}") for x in range(busy_loops)]
        begin = time.time()
        busy_share = observe(processes, 60 * minutes)
        ours, theirs = (x.outcome(begin, begin + 60 * minutes) for x in (today, released))
    print(describe({"this tree": ours, _RELEASE: theirs}))
    claims = judge(ours, theirs, busy_share)
    for claim, holds in claims.items():
        print("holds: " if holds else "FAILS: ", claim)
    sys.exit(not all(claims.values()))


if __name__ == "__main__":
    main()
