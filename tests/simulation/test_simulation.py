"""Simulated fleets break no invariant under drawn faults, and a seed repeats its run exactly."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from diloco_fleet.simulation.faults import Profile
from diloco_fleet.simulation.run import profile_of, run_seed
from tests.simulation.simulation_seeds import NUM_BLOCKS, check_block
from tests.support.outer_optimizers import outer_settings


def test_no_invariant_is_broken_in_the_first_fifty_seeds() -> None:
    check_block(0)


@pytest.mark.release
@pytest.mark.parametrize("block", range(2, NUM_BLOCKS, 2))
def test_no_invariant_is_broken_in_even_blocks(block: int) -> None:
    check_block(block)


@pytest.mark.parametrize("has_shards", [False, pytest.param(True, marks=pytest.mark.release)])
def test_the_command_repeats_a_seed_exactly_in_another_process(has_shards: bool) -> None:
    """Neither memory addresses nor the hashes of strings may affect the order of events."""
    seeds = [seed for seed in range(20) if profile_of(seed) is Profile.MULTI][:4]
    command = [sys.executable, "-m", "diloco_fleet.simulation", *map(str, seeds)]
    command += ["--shards"] * has_shards
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    result = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
    assert result.stdout.splitlines() == [
        str(run_seed(seed, has_shards=has_shards)) for seed in seeds
    ]
    assert result.stderr == ""


@pytest.mark.parametrize(
    "drawn", [range(50), pytest.param(range(50, 200), marks=pytest.mark.release)], ids=str
)
def test_a_fleet_without_faults_loses_nothing_and_has_one_term(drawn: range) -> None:
    seeds = [seed for seed in drawn if profile_of(seed) is Profile.CALM]
    assert seeds
    for outcome in map(run_seed, seeds):
        assert (outcome.num_terms, outcome.rounds_lost) == (1, 0)
        assert outcome.participation >= 0.7


@pytest.mark.parametrize(
    "optimizer",
    ["isoloco", "cgad", *(pytest.param(x, marks=pytest.mark.release) for x in ("sgd", "heloco"))],
)
def test_other_outer_optimizers_hold_across_failovers(optimizer: str) -> None:
    outcomes = [run_seed(seed, **outer_settings(optimizer)) for seed in range(8)]
    assert sum(outcome.num_terms - 1 for outcome in outcomes) >= 3
