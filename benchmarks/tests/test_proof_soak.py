"""The faults that `make proof-soak` draws, and its verdict on growth."""

from __future__ import annotations

import mmap
import os
from pathlib import Path

import pytest
from grpc._cython import cygrpc

from benchmarks.cost.counters import allocated_memory
from benchmarks.soak.faults import FAULTS, scenario_text
from benchmarks.soak.usage import growing
from diloco_fleet.chaos.scenario_file import load_scenario

KEY = "memory, MB", "fleet"


def test_every_minute_has_one_fault_and_every_fault_has_its_turn(tmp_path):
    (tmp_path / "soak.toml").write_text(scenario_text(3600, 60, seed=1))
    faults = load_scenario(str(tmp_path / "soak.toml")).faults
    assert [at_s // 60 for x in faults for at_s in x.at_s] == list(range(60))
    assert len({(x.fault, x.who) for x in faults[: len(FAULTS)]}) == len(FAULTS)
    assert scenario_text(3600, 60, seed=1) != scenario_text(3600, 60, seed=2)


@pytest.mark.parametrize(
    ("amount", "expected"),
    [
        (lambda at: 100 + at, [KEY]),
        (lambda at: min(at, 50), []),
        (lambda at: 0 if 60 < at < 70 else 100, []),
    ],
    ids=["a leak", "warming up", "a restart"],
)
def test_only_growth_in_the_second_half_counts(amount, expected):
    assert growing([{KEY: amount(at)} for at in range(100)]) == expected


@pytest.mark.release
def test_a_mapped_library_counts_as_memory_only_once_it_is_copied():
    with (
        Path(cygrpc.__file__).open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped,
    ):
        before = allocated_memory(os.getpid())
        first_bytes = mapped[:: mmap.PAGESIZE]
        assert allocated_memory(os.getpid()) - before < len(mapped) / 2
        mapped[:: mmap.PAGESIZE] = first_bytes
        assert allocated_memory(os.getpid()) - before > len(mapped) / 2
