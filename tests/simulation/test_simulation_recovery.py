"""Snapshots, restores and recoveries from peers break no invariant under drawn faults."""

from collections import Counter

import pytest

from tests.simulation.recovery_faults import run_recovery_seed

EVENTS = ("recovered_from_peer", "checkpoints_in_snapshots", "snapshots_restored", "resumed")


def too_rare(counts: Counter[str], least: int) -> list[str]:
    rare = [event for event in EVENTS if counts[event] < least]
    if not any("_at_Recover" in name for name in counts):
        rare.append("a fault during a recovery")
    return rare


@pytest.mark.integration
def test_no_invariant_is_broken(tmp_path):
    """Stops at the first seed with which every event has occurred twice."""
    counts = Counter()
    # Few seeds hit a recovery. The first two suffice until a change shifts their timing.
    for seed in (0, *range(12, 42)):
        counts += run_recovery_seed(seed, tmp_path / str(seed))
        if not too_rare(counts, 2):
            break
    assert not too_rare(counts, 2)


@pytest.mark.release
@pytest.mark.parametrize("seeds", [range(x, x + 42) for x in range(0, 210, 42)], ids=str)
def test_no_invariant_is_broken_in_many_seeds(seeds, tmp_path):
    counts = sum((run_recovery_seed(seed, tmp_path / str(seed)) for seed in seeds), Counter())
    assert not too_rare(counts, len(seeds) // 5)
