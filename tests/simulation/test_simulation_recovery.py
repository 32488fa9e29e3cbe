"""Snapshots, restores and recoveries from peers break no invariant under drawn faults."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.recovery_faults import run_recovery_seed

BLOCKS = [pytest.param(range(x, x + 50), marks=pytest.mark.release) for x in range(10, 210, 50)]


@pytest.mark.parametrize("seeds", [range(10), *BLOCKS], ids=str)
def test_no_invariant_is_broken(seeds, tmp_path):
    counts = sum((run_recovery_seed(seed, tmp_path / str(seed)) for seed in seeds), Counter())
    for event in (
        "recovered_from_peer",
        "checkpoints_in_snapshots",
        "snapshots_restored",
        "resumed",
    ):
        assert counts[event] >= len(seeds) // 5, f"hardly any {event}"
    assert any("_at_Recover" in name for name in counts), "no fault hit a recovery"
