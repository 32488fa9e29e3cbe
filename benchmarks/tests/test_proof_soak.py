"""The faults that `make proof-soak` draws, and its verdicts on growth and on samples."""

import mmap
import os
from pathlib import Path

import pytest
from grpc._cython import cygrpc

from benchmarks.cost.counters import allocated_memory
from benchmarks.proofs.soak import fleet_settings, fleet_tables
from benchmarks.soak.faults import FAULTS, scenario_text
from benchmarks.soak.samples import Audit, audit, read_logs
from benchmarks.soak.usage import growing
from decoupled_diloco.values.data_sources import DataSource
from diloco_fleet.chaos.injector import refuse_impossible
from diloco_fleet.chaos.process.own_fleet import ProcessInjector
from diloco_fleet.chaos.scenario_file import load_scenario
from learner_client.data.order import make_order
from synchronizer_server.core.data.records import DataRange, SourceRecord

KEY = "memory, MB", "fleet"


def test_every_minute_has_one_fault_and_every_fault_has_its_turn(tmp_path):
    (tmp_path / "soak.toml").write_text(scenario_text(3600, 60, seed=1))
    faults = load_scenario(str(tmp_path / "soak.toml")).faults
    assert [at_s // 60 for x in faults for at_s in x.at_s] == list(range(60))
    assert len({(x.fault, x.who, x.between) for x in faults[: len(FAULTS)]}) == len(FAULTS)
    assert scenario_text(3600, 60, seed=1) != scenario_text(3600, 60, seed=2)


def test_the_disturbed_fleet_can_have_every_fault_and_has_the_settings_of_its_twin(tmp_path):
    (tmp_path / "soak.toml").write_text(scenario_text(3600, 60, seed=1) + fleet_tables(0.6))
    scenario = load_scenario(str(tmp_path / "soak.toml"))
    refuse_impossible(ProcessInjector(scenario, tmp_path, {}, print, command=["a"]), scenario)
    assert scenario.fleet.settings == fleet_settings(0.6)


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


@pytest.mark.parametrize(
    ("positions", "repeated", "lost"),
    [
        (range(20), 0, 0),
        (range(17), 0, 0),
        ([*range(20), 3, 14], 2, 0),
        ([*range(1, 20), 5], 1, 1),
    ],
    ids=["two epochs", "all but the returned", "two again", "one for another"],
)
def test_audit_finds_repeated_and_lost_samples(tmp_path, positions, repeated, lost):
    returned = (DataRange(0, 17, 20),) if len(positions) < 20 else ()
    rows = [make_order(DataSource("web", 10, "0"), x // 10)[x % 10] for x in positions]
    (tmp_path / "log").write_text("".join(f"1 web {x}\n" for x in rows) + "1 code 0\n1 we")
    record = SourceRecord(source=DataSource("web", 10, "0"), position=20, returned=returned)
    assert audit(record, read_logs(tmp_path), recorded_to=1) == Audit(len(rows), repeated, lost)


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
