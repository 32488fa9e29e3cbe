"""How fast the simulator is, and that skipping rounds changes nothing: `make proof-scale`."""

import platform
import resource
from dataclasses import replace

from decoupled_diloco.config.spellings import DAY_S
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.simulate import Mode, ScaleOutcome, simulate

MODEL = FleetModel(chips=2.4e6)
SHARED_SEEDS = (0, 1)


def show(what: str, model: FleetModel, mode: Mode, num_learners: int = 16) -> ScaleOutcome:
    outcome = simulate(
        model, RunSettings.from_recipe(CLASSIC, num_learners=num_learners), mode=mode
    )
    merging = outcome.merging
    cpu_s = outcome.effort.cpu_s
    print(
        f"{what}, M = {num_learners}, {mode}: {cpu_s:.1f} s, {outcome.num_steps / cpu_s:,.0f} "
        f"learner steps/s, {outcome.effort.num_events / cpu_s:,.0f} events/s\n"
        f"  {merging.num_rounds:,} rounds, {merging.num_contributions:,} contributions, goodput "
        f"{outcome.availability.goodput:.4f}, participation {merging.participation:.4f}, "
        f"measured H {merging.measured_h:.2f}, decisions {merging.digest[:16]}"
    )
    return outcome


def main() -> int:
    print(f"2.4m chips; processor time of one core, Python {platform.python_version()}")
    month = show("30 days", replace(MODEL, duration=30 * DAY_S), "skip")
    exact, skipped = (
        [show(f"a day, seed {seed}", replace(MODEL, seed=seed), mode) for seed in SHARED_SEEDS]
        for mode in ("exact", "skip")
    )
    many = show("a minute", replace(MODEL, duration=60.0), "exact", 1000)
    speed = sum(x.num_steps for x in exact) / sum(x.effort.cpu_s for x in exact)
    memory_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
    promises = {
        "skipping gives the decisions and totals of the exact mode": exact == skipped,
        f"exact: {speed:,.0f} learner steps/s, at least 20,000": speed >= 20_000,
        f"30 days in {month.effort.cpu_s:.0f} s, under 60": month.effort.cpu_s < 60,
        f"{memory_mb:.0f} MB of memory at most, under 1,000": memory_mb < 1000,
        "1,000 learners take part": many.merging.participation > 0.95,
    }
    for words, holds in promises.items():
        print("holds: " if holds else "FAILS: ", words)
    return int(not all(promises.values()))


if __name__ == "__main__":
    raise SystemExit(main())
