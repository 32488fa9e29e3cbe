"""Runs the fault simulation for many seeds, on all cores.

Each seed is a fleet of shipped synchronizers and learners in virtual time, whose invariants an
oracle checks (CONTRIBUTING.md). Prints the faults by kind and what became of
the rounds. If any seed fails, prints it and exits with code 1.

Progress is written to simulation.json beside this file; --shards and --relays add to that name.
A second call with the same code, Python and torch continues from there; any other starts again.

    make proof-simulation                                # 20,000 seeds, about 0.3 s each
    make proof-simulation ARGS="--seeds 2000 --first 7"
    make proof-simulation ARGS="--shards --seeds 2000"   # with shards and their faults
    make proof-simulation ARGS="--relays --seeds 2000"   # with relays and theirs
"""

from __future__ import annotations

import hashlib
import json
import multiprocessing
import os
import platform
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, fields
from pathlib import Path

import click
import torch

from diloco_fleet.simulation.faults import Profile
from diloco_fleet.simulation.run import SimulationOutcome, run_seed

CHUNK = 100
MOST_FAILURES = 20

ROOT = Path(__file__).parents[2]
STATE = Path(__file__).with_suffix(".json")
CODE = (
    "decoupled_diloco",
    "synchronizer_server",
    "learner_client",
    "diloco_fleet/relay",
    "diloco_fleet/simulation",
)
"""The sources of the simulated fleets. Any change to them starts a new proof."""


@dataclass(slots=True)
class Sums:
    """Sums over fleets.

    Attributes:
        chunks: by first seed, how many fleets of each chunk have held.
        fleets: number by kind.
        counts: faults and outcomes, by name.
        rounds: published.
        terms: led.
        lost: versions held by a learner and lost, by mode of replication.
        participation: sum over fleets and their number, by kind.
        measured_h: the same of measured H over its setting.
        longest_gap_s: longest time without a merge, virtual seconds, by kind.
        seconds: that the processes worked.
    """

    chunks: dict[str, int] = field(default_factory=dict)
    fleets: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    rounds: int = 0
    terms: int = 0
    lost: Counter[str] = field(default_factory=Counter)
    participation: dict[str, tuple[float, int]] = field(default_factory=dict)
    measured_h: dict[str, tuple[float, int]] = field(default_factory=dict)
    longest_gap_s: dict[str, float] = field(default_factory=dict)
    seconds: float = 0.0

    def add(self, outcome: SimulationOutcome) -> None:
        """Takes a fleet."""
        kind = str(outcome.profile)
        self.fleets[kind] += 1
        self.counts += outcome.counts
        self.rounds += outcome.num_rounds
        self.terms += outcome.num_terms
        self.lost[outcome.replication] += outcome.rounds_lost
        self.longest_gap_s[kind] = max(self.longest_gap_s.get(kind, 0.0), outcome.longest_gap_s)
        _add(self.participation, kind, outcome.participation)
        _add(self.measured_h, kind, outcome.measured_h)

    def to_json(self, code: str) -> str:
        """Serializes the state from which a later call resumes."""
        sums = {each.name: getattr(self, each.name) for each in fields(self)}
        return json.dumps({"code": code, "sums": sums}, indent=1, sort_keys=True) + "\n"

    @classmethod
    def from_json(cls, text: str, code: str) -> Sums:
        """Loads the results of an earlier call; empty if the code has changed."""
        kept = json.loads(text) if text else {}
        if kept.get("code") != code:
            return cls()
        sums = cls(**kept["sums"])
        for name in ("fleets", "counts", "lost"):
            setattr(sums, name, Counter(getattr(sums, name)))
        return sums


def _add(sums: dict[str, tuple[float, int]], kind: str, value: float) -> None:
    if value:
        total, number = sums.get(kind, (0.0, 0))
        sums[kind] = (total + value, number + 1)


def code_digest() -> str:
    """Names the code, the Python and the torch that the fleets run on."""
    digest = hashlib.sha256(f"{platform.python_version()} {torch.__version__}".encode())
    for folder in CODE:
        for path in sorted((ROOT / folder).rglob("*.py")):
            digest.update(f"{path.relative_to(ROOT)}\n".encode() + path.read_bytes())
    return digest.hexdigest()


def state_path(*, has_shards: bool, has_relays: bool) -> Path:
    """Returns the file with a proof's progress. Shards or relays make a seed a different fleet."""
    return STATE.with_stem(STATE.stem + "-shards" * has_shards + "-relays" * has_relays)


def run_chunk(
    first: int, number: int, kind: dict[str, bool]
) -> tuple[list[SimulationOutcome], list[str], float]:
    """Runs some seeds; returns what became of them, what failed, and the seconds it took."""
    began, outcomes, failures = time.monotonic(), [], []
    for seed in range(first, first + number):
        try:
            outcomes.append(run_seed(seed, **kind))
        except Exception as error:
            notes = "\n".join(getattr(error, "__notes__", ()))
            failures.append(f"{type(error).__name__}: {error}\n{notes}")
    return outcomes, failures, time.monotonic() - began


def run_all(sums: Sums, first: int, seeds: int, code: str, kind: dict[str, bool]) -> Iterator[str]:
    """Runs what is missing, and yields what fails; ``sums`` and the state grow meanwhile."""
    numbers = {at: min(CHUNK, first + seeds - at) for at in range(first, first + seeds, CHUNK)}
    due = {at: number for at, number in numbers.items() if sums.chunks.get(str(at)) != number}
    began, total, done, num_failed = time.monotonic(), sum(due.values()), 0, 0
    # Workers are not forked, because the caller may have gRPC's threads.
    with ProcessPoolExecutor(os.cpu_count(), multiprocessing.get_context("spawn")) as pool:
        # Last first: what a proof that was cut short has not come to.
        work = {at: pool.submit(run_chunk, at, due[at], kind) for at in reversed(due)}
        for at, chunk in work.items():
            outcomes, failures, seconds = chunk.result()
            yield from failures
            num_failed += len(failures)
            if num_failed >= MOST_FAILURES:
                pool.shutdown(cancel_futures=True)
                return
            if not failures:
                for outcome in outcomes:
                    sums.add(outcome)
                sums.chunks[str(at)], sums.seconds = due[at], sums.seconds + seconds
                state_path(**kind).write_text(sums.to_json(code))
            done += due[at]
            rest_s = (time.monotonic() - began) * (total - done) / done
            print(f"{done} of {total}, {num_failed} failed, {rest_s:.0f} s to go", file=sys.stderr)


def mean(total: tuple[float, int]) -> float:
    """A sum over its number; 0 of none."""
    return total[0] / total[1] if total[1] else 0.0


def show(sums: Sums) -> None:
    """Prints the sums."""
    number = sum(sums.fleets.values())
    print(f"{number} fleets, {sums.seconds:.0f} s of one core")
    print(f"rounds published: {sums.rounds}; terms led: {sums.terms}")
    for mode in ("one", "off", "one-or-degrade"):
        print(f"  versions held by a learner and lost, replication {mode}: {sums.lost[mode]}")
    print("by kind of fleet: participation, measured H over its setting, longest time, virtual")
    print("seconds, without a merge (calm fleets have no fault at all)")
    for kind in Profile:
        if sums.fleets[kind]:
            print(
                f"  {kind:20} {sums.fleets[kind]:7} fleets"
                f"  {mean(sums.participation.get(kind, (0.0, 0))):.3f}"
                f"  {mean(sums.measured_h.get(kind, (0.0, 0))):.3f}"
                f"  {sums.longest_gap_s.get(kind, 0.0):6.2f}"
            )
    print("faults and outcomes:")
    for name, count in sorted(sums.counts.items()):
        print(f"  {name:48} {count}")


@click.command()
@click.option("--seeds", default=20_000, show_default=True, help="how many")
@click.option("--first", default=1_000_000, show_default=True, help="the first one")
@click.option("--shards", is_flag=True, help="give each synchronizer shards, with their faults")
@click.option("--relays", is_flag=True, help="put learners in sites with relays, and their faults")
def main(seeds: int, first: int, *, shards: bool, relays: bool) -> None:
    """Simulates the fleet of each seed. Exits with code 1 if any breaks an invariant."""
    kind = {"has_shards": shards, "has_relays": relays}
    code, state = code_digest(), state_path(**kind)
    sums = Sums.from_json(state.read_text() if state.exists() else "", code)
    kept = {str(at) for at in range(first, first + seeds, CHUNK)}
    if not set(sums.chunks) <= kept:
        sums = Sums()  # of other seeds
    num_failed = 0
    for failure in run_all(sums, first, seeds, code, kind):
        num_failed += 1
        print(f"\n{failure}", flush=True)
    show(sums)
    print(f"code {code[:16]}, Python {platform.python_version()}, torch {torch.__version__}")
    if num_failed:
        raise SystemExit(f"{num_failed} fleets failed")
    print("no invariant was broken")


if __name__ == "__main__":
    main()
