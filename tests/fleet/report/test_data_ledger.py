"""The ledger of leased data in the report, from lines written by hand."""

import json
from typing import Any

import pytest

from decoupled_diloco.telemetry.records import RoundData
from diloco_fleet.report.data_ledger import DataLedger, compute_ledger
from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.figures import compute_report
from diloco_fleet.report.records import parse_metrics
from diloco_fleet.report.text import summary_lines
from tests.support.fleet.journals import committed, metrics_of, report_from


def line(merged: int, *ranges: tuple[int, int, int], **changes: int) -> RoundData:
    values: dict[str, Any] = {"length": 10, "issued": 15, "free": 0, "returned": 0, **changes}
    values.setdefault("leased", values["issued"] - merged - values["free"])
    return RoundData(merged=merged, ranges=ranges, **values)


def ledger(*lines: RoundData | None) -> DataLedger:
    found = compute_ledger(lines)
    assert found is not None
    return found


def test_consistent_rounds_balance():
    found = ledger(line(4, (0, 0, 4)), None, line(12, (0, 4, 10), (1, 0, 2), returned=3))
    assert found == DataLedger(
        passes=1.5, leased=15, merged=12, open=3, returned=3, twice=0, skipped=0, unlisted=0
    )
    assert compute_ledger([None, None]) is None


@pytest.mark.parametrize(
    ("ranges", "twice"),
    [
        ([(0, 0, 4), (0, 4, 8)], 0),
        ([(0, 0, 4), (1, 0, 4)], 0),
        ([(0, 0, 4), (0, 2, 8)], 2),
        ([(0, 0, 8), (0, 1, 2), (0, 5, 9)], 4),
        ([(0, 3, 5), (0, 3, 5), (0, 3, 5)], 4),
    ],
)
def test_samples_that_are_merged_twice_are_counted(ranges, twice):
    assert ledger(line(0, *ranges)).twice == twice


def test_unaccounted_samples_count_as_skipped_even_if_later_lines_balance():
    assert ledger(line(4, (0, 0, 4), leased=9), line(4)).skipped == 2


def test_rounds_missing_from_the_journal_are_reported():
    assert ledger(line(4, (0, 0, 4)), line(10, (0, 8, 10))).unlisted == 4


def test_the_report_shows_it_and_a_run_with_shards_has_none():
    def figures(**data: Any) -> str:
        values = {
            "kind": "round", "time": 1.0, "global_step": 1, "fragment": 0, "contributors": ["a"],
            "live": ["a"], "tokens": 5, "measured_h": None, "bytes_up": 1, "bytes_down": 1, **data,
        }  # fmt: skip
        metrics = parse_metrics({"synchronizer": json.dumps(values) + "\n"})
        assert len(metrics.rounds) == 1
        report = compute_report(Evidence(metrics, num_learners=1, run_id="r"))
        return "\n".join(summary_lines(report))

    totals = {"length": 10, "issued": 15, "merged": 4, "leased": 11, "free": 0, "returned": 2}
    text = figures(data={**totals, "ranges": [[0, 0, 4]]})
    assert "15 samples leased: 4 merged (0.40 passes), 11 open; 0 merged twice, 0 skipped" in text
    assert "2 given back" in text
    text = figures(data={**totals, "ranges": [[0, 0, 3]], "set_aside": [[0, 3, 4]]})
    assert "3 merged (0.30 passes), 1 set aside, 11 open; 0 merged twice, 0 skipped" in text
    assert "samples leased" not in figures()


def test_the_ledger_includes_named_sources_and_their_faults_of_any_term():
    def account(term: int, **sums: int) -> dict[str, Any]:
        named = {"sources": {"web": [600, sums["merged"], 7]}, "named_data": sums}
        return {"kind": "account", "time": 1.0, "term": term, "learners": {}, **named}

    numbers = ("time", "global_step", "fragment", "tokens", "bytes_up", "bytes_down")
    totals = {"length": 10, "issued": 15, "merged": 4, "leased": 11, "free": 0, "returned": 2}
    round_ = {"kind": "round", "contributors": [], "live": [], **dict.fromkeys(numbers, 1)}
    journal = [
        round_ | {"data": totals | {"ranges": [[0, 0, 4]]}},
        account(1, issued=50, merged=30, open=18, returned=0, twice=3),
        account(2, issued=100, merged=80, open=20, returned=7, twice=0),
        account(2, merged=80),
    ]
    report = report_from(synchronizer=journal)
    assert report.data == DataLedger(
        passes=None, leased=115, merged=84, open=31, returned=9, twice=3, skipped=5, unlisted=0
    )
    assert "84 merged, 31 open; 3 merged twice, 5 skipped" in "\n".join(summary_lines(report))


@pytest.mark.parametrize(
    ("run", "outcome", "num_open"),
    [
        ({"total_tokens": 40}, "complete", 0),
        ({"total_global_steps": 1}, "complete", 0),
        ({"total_tokens": 80}, "drained", 11),
        ({"total_tokens": 0, "epochs": 1}, "complete", 11),
    ],
)
def test_leased_samples_stay_open_until_a_budget_is_spent(run, outcome, num_open):
    totals = {"length": 20, "issued": 15, "merged": 4, "leased": 9, "free": 2, "returned": 2}
    round_ = committed(1.0, 1, "0", "0", data=totals | {"ranges": [[0, 0, 4]]})
    metrics = metrics_of(synchronizer=[round_])
    settings = {"run": run}
    report = compute_report(
        Evidence(metrics, num_learners=1, run_id="r", settings=settings, outcome=outcome)
    )
    assert (report.data.open, report.data.spare) == (num_open, 11 - num_open)
