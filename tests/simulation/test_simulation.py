"""Simulated fleets break no invariant under drawn faults, and a seed repeats its run exactly."""

import functools
import itertools
import os
import subprocess
import sys
import time
from typing import Any

import pytest

from learner_client.state.exchange import Exchange
from tests.simulation.harness.faults import Profile
from tests.simulation.harness.run import profile_of, run_seed
from tests.simulation.simulation_mutants import CAUGHT_BY
from tests.simulation.simulation_seeds import NUM_BLOCKS, check_block, check_outcomes
from tests.support.outer_optimizers import outer_settings
from tests.support.tiers import for_release

outcome_of = functools.cache(run_seed)


def test_no_invariant_is_broken_in_a_seed_of_each_profile_or_one_that_catches_a_mutant() -> None:
    first_seeds = {profile_of(seed): seed for seed in reversed(range(50))}
    seeds = {*first_seeds.values(), *(x for x in CAUGHT_BY.values() if isinstance(x, int))}
    check_outcomes([outcome_of(seed, has_shards=False) for seed in sorted(seeds)])


@pytest.mark.release
@pytest.mark.parametrize("block", range(0, NUM_BLOCKS, 2))
def test_no_invariant_is_broken_in_even_blocks(block: int) -> None:
    check_block(block)


@pytest.mark.release
@pytest.mark.parametrize("has_shards", [False, True])
@pytest.mark.parametrize("count", [1, 4])
def test_the_command_repeats_a_seed_exactly_in_another_process(
    has_shards: bool, count: int
) -> None:
    """Neither memory addresses nor the hashes of strings may affect the order of events."""
    seeds = [seed for seed in range(20) if profile_of(seed) is Profile.MULTI][:count]
    command = [sys.executable, "-m", "tests.simulation.harness", *map(str, seeds)]
    command += ["--shards"] * has_shards
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    result = subprocess.run(command, capture_output=True, text=True, check=True, env=environment)
    assert result.stdout.splitlines() == [
        str(outcome_of(seed, has_shards=has_shards)) for seed in seeds
    ]
    assert result.stderr == ""


def test_a_seed_does_not_depend_on_the_speed_of_the_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    expected = outcome_of(0, has_shards=False)
    overheads_s = set()
    report = Exchange.report

    def note_overhead(exchange: Exchange, **step: Any) -> object:
        overheads_s.add(step["overhead_s"])
        return report(exchange, **step)

    monkeypatch.setattr(Exchange, "report", note_overhead)
    monkeypatch.setattr(time, "perf_counter", itertools.count(step=3.0).__next__)
    assert run_seed(0) == expected
    assert overheads_s == {0.0}, "no virtual time passes within a step's boundary"


@pytest.mark.release
@pytest.mark.parametrize("durability", ["standby", "async"])
def test_power_cuts_take_no_more_than_the_durability_allows(durability: str) -> None:
    outcomes = [run_seed(seed, durability=durability) for seed in range(120)]
    assert sum(x.counts["stores_fell_back"] for x in outcomes) >= 2


@pytest.mark.parametrize("drawn", [range(40), *for_release(range(40, 200))], ids=str)
def test_a_fleet_without_faults_loses_nothing_and_has_one_term(drawn: range) -> None:
    seeds = [seed for seed in drawn if profile_of(seed) is Profile.CALM]
    assert seeds
    for outcome in (outcome_of(seed, has_shards=False) for seed in seeds):
        assert (outcome.num_terms, outcome.rounds_lost) == (1, 0)
        assert outcome.participation >= 0.7


@pytest.mark.release
@pytest.mark.parametrize("optimizer", ["isoloco", "cgad", "sgd", "heloco"])
@pytest.mark.parametrize("min_seeds", [1, 8])
def test_other_outer_optimizers_hold_across_failovers(optimizer: str, min_seeds: int) -> None:
    num_failovers = 0
    for seed in range(8):
        if seed < min_seeds or num_failovers < 3:
            num_failovers += run_seed(seed, **outer_settings(optimizer)).num_terms - 1
    assert num_failovers >= 3
