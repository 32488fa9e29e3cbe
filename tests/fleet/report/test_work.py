"""The report shows the newest account of the highest term."""

import json

import pytest

from decoupled_diloco.values.data_sources import ENDLESS
from diloco_fleet.report.figures import WorkShares
from diloco_fleet.report.records import last_round
from diloco_fleet.report.text import markdown
from tests.support.fleet.journals import account, report_from


def test_report_gives_the_fates_of_the_fleets_work_and_of_each_learners():
    newest = account(2, a=[30, 90, 10, 0], b=[28, 40, 10, 50], idle=[0, 0, 0, 0])
    older = [account(term, a=[1, 1, 0, 0]) for term in (2, 1)]
    report = report_from(synchronizer=[older[0], newest, account(2, a="damaged"), older[1]])
    assert report.work == WorkShares(tokens=58, merged=0.65, overwritten=0.1, discarded=0.25)
    assert (report.tokens, report.tokens_merged) == (58, 130)
    assert "| b | 28 | 40.0% | 10.0% | 50.0% |" in markdown(report)


def test_last_round_is_found_before_the_accounts_of_a_large_fleet(tmp_path):
    numbers = dict.fromkeys(
        ("time", "global_step", "fragment", "tokens", "bytes_up", "bytes_down"), 7
    )
    round_ = {"kind": "round", "contributors": [], "live": [], **numbers}
    large = account(1, **{f"learner-{i}": [10**12] * 4 for i in range(1000)})
    text = "".join(f"{json.dumps(x)}\n" for x in (round_, large, large))
    (tmp_path / "synchronizer.jsonl").write_text(text)
    assert last_round(tmp_path).global_step == 7


def test_journal_of_an_earlier_release_has_no_account():
    report = report_from(synchronizer=[])
    assert report.work is None
    assert "## Work" not in markdown(report)


def test_report_gives_each_sources_share_and_epochs():
    sources = {"web": [600, 300, 7], "code": [40, 100, 0]}
    report = report_from(synchronizer=[account(1) | {"sources": x} for x in (sources, {"web": 1})])
    assert [(x.name, x.share, x.epochs) for x in report.sources] == [
        ("web", 0.75, 0.5),
        ("code", 0.25, 2.5),
    ]
    assert "| web | 75.0% | 0.5" in markdown(report)


@pytest.mark.parametrize(
    ("length", "row"),
    [
        (400, "| dataset e3f1b052 | 100.0% | 1 |"),
        (ENDLESS, "| stream e3f1b052 (batches) | 100.0% | - |"),
    ],
)
def test_report_labels_a_loaders_data_and_gives_a_stream_no_epochs(length, row):
    sources = {"contents:e3f1b05255c4711a": [length, 400, 0]}
    assert row in markdown(report_from(synchronizer=[account(1) | {"sources": sources}]))
