"""Runs the fault simulation for many seeds, on all cores.

Each seed is a fleet of shipped synchronizers and learners in virtual time, whose invariants an
oracle checks (CONTRIBUTING.md). Prints the faults by kind and what became of
the rounds. If any seed fails, prints it and exits with code 1.

Each seed that passes is noted in benchmarks/proofs/simulation.json. --recipe, --shards and --relays
add to that name. A second call with the same code, Python and torch runs only the other seeds.

    make proof-simulation                                # 20,000 seeds, about 1 s each
    make proof-simulation ARGS="--seeds 2000 --first 7"
    make proof-simulation ARGS="--recipe fast"           # the default recipe instead of both
    make proof-simulation ARGS="--shards --seeds 2000"   # with shards and their faults
    make proof-simulation ARGS="--relays --seeds 2000"   # with relays and theirs
"""

import hashlib
import json
import multiprocessing
import os
import platform
import sys
import time
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import NamedTuple

import click
import torch

from decoupled_diloco.recipes import RECIPES
from tests.simulation.harness.faults import Profile
from tests.simulation.harness.run import SimulationOutcome, run_seed

PROGRESS_EVERY = 100
MOST_FAILURES = 20

ROOT = Path(__file__).parents[2]
STATE = ROOT / "benchmarks/proofs/simulation.json"
CODE = (
    "decoupled_diloco",
    "synchronizer_server",
    "learner_client",
    "diloco_fleet/relay",
    "tests/simulation/harness",
)
"""The sources of the simulated fleets. Any change to them starts a new proof."""


@dataclass(slots=True)
class Sums:
    """Sums over fleets.

    Attributes:
        seeds: those that have passed.
        recipes: number of fleets by recipe.
        fleets: number by kind.
        counts: faults and outcomes, by name.
        rounds: published.
        terms: led.
        lost: versions held by a learner and lost, by mode of replication.
        participation: sum over fleets and their number, by kind.
        measured_h: the same of measured H over its setting.
        longest_gap_s: longest time without a merge, virtual seconds, by kind.
        seconds: their CPU time.
    """

    seeds: list[int] = field(default_factory=list)
    recipes: Counter[str] = field(default_factory=Counter)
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
        self.seeds.append(outcome.seed)
        self.recipes[outcome.recipe] += 1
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
        return json.dumps({"code": code, "sums": sums}, sort_keys=True) + "\n"

    @classmethod
    def from_json(cls, text: str, code: str) -> Sums:
        """Loads the results of an earlier call; empty if the code has changed."""
        kept = json.loads(text) if text else {}
        if kept.get("code") != code:
            return cls()
        sums = cls(**kept["sums"])
        for name in ("recipes", "fleets", "counts", "lost"):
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


Result = tuple[SimulationOutcome | str, float]
"""The outcome of a seed or the text of its failure, and the CPU seconds that it took."""


class Campaign(NamedTuple):
    """The arguments of `run_seed` that make a seed a different fleet."""

    recipe: str | None
    has_shards: bool
    has_relays: bool

    @property
    def state_path(self) -> Path:
        """The file with its progress."""
        parts = (STATE.stem, self.recipe, "shards" * self.has_shards, "relays" * self.has_relays)
        return STATE.with_stem("-".join(filter(None, parts)))

    def run_one(self, seed: int) -> Result:
        """Runs a seed."""
        began = time.process_time()
        outcome: SimulationOutcome | str
        try:
            outcome = run_seed(seed, **self._asdict())
        except Exception as error:
            notes = "\n".join(getattr(error, "__notes__", ()))
            outcome = f"{type(error).__name__}: {error}\n{notes}"
        return outcome, time.process_time() - began

    def run(self, seeds: Sequence[int], num_processes: int) -> Generator[Result]:
        """Yields the results of seeds in their order."""
        if num_processes == 1:
            yield from map(self.run_one, seeds)
            return
        # Workers are not forked, because the caller may have gRPC's threads.
        with ProcessPoolExecutor(num_processes, multiprocessing.get_context("spawn")) as pool:
            yield from pool.map(self.run_one, seeds)


def record(results: Iterator[Result], total: int, sums: Sums, code: str, state: Path) -> int:
    """Adds each result to ``sums`` and the state, or prints it. Returns the number of failures."""
    began = time.monotonic()
    num_failed = 0
    for done, (outcome, seconds) in enumerate(results, 1):
        if isinstance(outcome, str):
            print(f"\n{outcome}", flush=True)
            num_failed += 1
            if num_failed == MOST_FAILURES:
                break
        else:
            sums.add(outcome)
            sums.seconds += seconds
            # A kill in the middle of the write must not cost the earlier seeds.
            partial = state.with_suffix(".partial.json")
            partial.write_text(sums.to_json(code))
            partial.replace(state)
        if done % PROGRESS_EVERY == 0:
            rest_s = (time.monotonic() - began) * (total - done) / done
            print(f"{done} of {total}, {num_failed} failed, {rest_s:.0f} s to go", file=sys.stderr)
    return num_failed


def mean(total: tuple[float, int]) -> float:
    """A sum over its number; 0 of none."""
    return total[0] / total[1] if total[1] else 0.0


def show(sums: Sums) -> None:
    """Prints the sums."""
    number = sum(sums.fleets.values())
    print(f"{number} fleets, {sums.seconds:.0f} s of one core")
    for recipe, count in sorted(sums.recipes.items()):
        print(f"  with recipe {recipe}: {count}")
    print(f"rounds published: {sums.rounds}; terms led: {sums.terms}")
    for mode in ("one", "off", "one-or-degrade"):
        print(f"  versions held by a learner and lost, replication {mode}: {sums.lost[mode]}")
    lost_share = sums.counts["steps_of_survivors_lost"] / max(sums.counts["steps_of_survivors"], 1)
    print(f"{1 - lost_share:.2%} of the surviving learners' steps are in the model or still kept")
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
@click.option("--recipe", type=click.Choice(list(RECIPES)), help="replace the drawn recipes")
@click.option("--processes", type=click.IntRange(1), help="how many; by default one per core")
@click.option("--shards", is_flag=True, help="give each synchronizer shards, with their faults")
@click.option("--relays", is_flag=True, help="put learners in sites with relays, and their faults")
def main(
    seeds: int, first: int, recipe: str | None, processes: int | None, *, shards: bool, relays: bool
) -> None:
    """Simulates the fleet of each seed. Exits with code 1 if any breaks an invariant."""
    campaign = Campaign(recipe, has_shards=shards, has_relays=relays)
    code = code_digest()
    state = campaign.state_path
    sums = Sums.from_json(state.read_text() if state.exists() else "", code)
    wanted = set(range(first, first + seeds))
    if not wanted.issuperset(sums.seeds):
        sums = Sums()  # of other seeds
    due = sorted(wanted.difference(sums.seeds))
    with closing(campaign.run(due, processes or os.cpu_count() or 1)) as results:
        num_failed = record(results, len(due), sums, code, state)
    print(f"seeds {first} to {first + seeds - 1}")
    show(sums)
    print(f"code {code[:16]}, Python {platform.python_version()}, torch {torch.__version__}")
    if num_failed:
        raise SystemExit(f"{num_failed} fleets failed")
    print("no invariant was broken")


if __name__ == "__main__":
    main()
