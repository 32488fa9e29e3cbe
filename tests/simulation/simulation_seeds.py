"""Runs one block of the simulation's seeds; two test files share the blocks between two workers."""

from decoupled_diloco.recipes import CLASSIC, FAST
from tests.simulation.harness.run import SimulationOutcome, run_seed

NUM_SEEDS = 2000
NUM_BLOCKS = 40


def check_block(block: int) -> None:
    """Runs and checks the seeds of one block."""
    size = NUM_SEEDS // NUM_BLOCKS
    check_outcomes([run_seed(seed) for seed in range(block * size, (block + 1) * size)])


def check_outcomes(outcomes: list[SimulationOutcome]) -> None:
    """Checks that there were faults and failovers that could have broken an invariant."""
    size = len(outcomes)
    assert sum(x.num_rounds for x in outcomes) > 5 * size
    assert sum(x.num_terms for x in outcomes) > size, "hardly a failover"
    faults = sum(n for x in outcomes for k, n in x.counts.items() if "_at_" in k or "fault" in k)
    assert faults > size, "hardly a fault"
    assert {x.recipe for x in outcomes} == {FAST, CLASSIC}
    default = [x for x in outcomes if x.recipe == FAST]
    for name in ("matrices_flattened", "updates_that_kept_steps", "deltas_planned"):
        assert sum(x.counts[name] for x in default) > 3 * len(default), name
