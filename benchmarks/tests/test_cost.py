"""`make bench-cost` reads the kernel's counters correctly and holds each row to its bound."""

import os
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from benchmarks.cost import counters, measurements
from benchmarks.cost.fleet import Server
from benchmarks.cost.measurements import Cpu, Failover, Footprint
from benchmarks.cost.report import Report
from benchmarks.speed import cost

FOOTPRINT = Footprint(
    parameters=100_000_000,
    leader_disk=3.5,
    standby_disk=3.6,
    to_standby=2.0,
    leader_peak=2_000_000_000,
    standby_peak=2_100_000_000,
)


def figures(report, words):
    return [values[0] for name, values in report.figures.items() if words in name]


def invoke(arguments):
    return CliRunner().invoke(cost.main, [*arguments.split(), "--no-write"])


def test_only_the_connections_of_the_process_count():
    listing = """\
ESTAB 0 0 127.0.0.1:1 127.0.0.1:2 users:(("python",pid=12,fd=9)) bytes_sent:5 bytes_received:70
ESTAB 0 0 127.0.0.1:2 127.0.0.1:1 users:(("python",pid=123,fd=9)) bytes_sent:70 bytes_received:5
ESTAB 0 0 127.0.0.1:3 127.0.0.1:4 users:(("python",pid=12,fd=10)) bytes_sent:5
"""
    assert counters.parse_connections(listing, 12) == {"127.0.0.1:1 127.0.0.1:2": 70}


def test_peak_memory_is_in_bytes():
    resident = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    assert resident / 2 < counters.peak_memory(os.getpid()) < 100 * resident


def test_round_times_skip_other_events_and_an_unfinished_line(tmp_path):
    journal = tmp_path / "journal"
    journal.write_text('{"kind": "start", "time": 1}\n{"kind": "round", "time": 2}\n{"kind": "ro')
    assert Server(None, "", journal).round_times() == [2]


def test_each_row_has_its_value():
    report = Report()
    report.add_cpu("case", Cpu(10, 1, 1), Cpu(50, 9, 9))
    report.add_traffic("case", FOOTPRINT)
    report.add_memory("case", FOOTPRINT)
    report.add_join("case", 10, 40)
    report.add_failover("case", Failover(since_last_round_s=5.1, since_kill_s=4.9, lease_s=3))
    report.add_scaling("small", [4, 4, 9], "large", [5, 6, 7])
    assert figures(report, " over ") == [0.2, 0.25, 1.5]
    assert figures(report, "bytes per parameter") == [3.5, 3.6, 2.0, 17, 18]
    assert "lease of 3 s: case | 5.1 |" in report.markdown()


def test_without_the_released_commit_there_are_figures_but_no_ratios():
    report = Report()
    report.add_cpu("case", Cpu(10, 1, 1), None)
    report.add_join("case", 10, None)
    assert figures(report, " over ") == []
    assert "| first join, s: case, today | 10 |" in report.markdown()


def test_bytes_and_memory_share_a_fleet_that_a_failed_row_does_not_stop(monkeypatch):
    def fail(*_):
        raise click.ClickException("a process has ended\nits log")

    calls = []
    monkeypatch.setattr(measurements, "cpu", fail)
    monkeypatch.setattr(measurements, "footprint", lambda *x: calls.append(x) or FOOTPRINT)
    result = invoke("--row cpu --row bytes --row memory --codec int4 --millions 5 --no-released")
    assert (result.exit_code, calls) == (1, [(5, "int4", 16, "fast")])
    for text in ("- cpu failed: a process has ended\n", "to the standby: 5M x 2, int4", "peak"):
        assert text in result.stdout


@pytest.mark.parametrize("row", ["cpu", "join"])
def test_a_missing_commit_is_refused_with_the_remedy(row, monkeypatch):
    monkeypatch.setattr("benchmarks.speed.cost.LATEST", "0" * 40)
    result = invoke(f"--row {row}")
    assert result.exit_code == 1
    assert "--no-released" in result.output
