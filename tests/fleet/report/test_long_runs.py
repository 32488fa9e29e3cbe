"""A long run has a bounded journal, and a report that still covers all of it."""

import dataclasses
import json
import random
import shutil
import threading
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from decoupled_diloco.telemetry import blocks, journal, summary
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.telemetry.segments import segments_of
from diloco_fleet.report import records
from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.figures import Report, compute_report, step_losses, training_losses
from diloco_fleet.report.plots import loss_curve
from diloco_fleet.report.records import last_round, last_step, read_metrics
from tests.support.fleet.journals import committed, mark, step, text

Event = tuple[str, dict[str, Any]]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(journal, "SEGMENT_BYTES", 20_000)
    monkeypatch.setattr(journal, "_FOLDING_PAUSE_S", 0.0)
    monkeypatch.setattr(blocks, "MAX_BLOCKS", 32)
    monkeypatch.setattr(summary, "MAX_GAPS", 4)
    monkeypatch.setattr(summary, "MAX_MARKS", 3)
    for module in (summary, records):
        monkeypatch.setattr(module, "BATCH_LINES", 32)


def run(num_rounds: int, discarded: int = 0) -> Iterator[Event]:
    """One round and step per second. After a third, all stop for 50 s and the leader changes."""
    rng, now, term, head = random.Random(1), 0.0, 1, 0
    yield "fleet", mark("start", now)
    yield "synchronizer-1", mark("start", now, term=1, global_step=0)
    for n in range(num_rounds):
        if n == num_rounds // 3:
            now, term, head = now + 50, 2, head - discarded
            yield "synchronizer-2", mark("start", now, term=2, global_step=head)
            yield "fleet", mark("restart", now, process="learner-1")
            yield "learner-1", mark("start", now)
        now, head, leader = now + 1, head + 1, f"synchronizer-{term}"
        if n % 7 in (0, 3):
            reason = "" if n % 7 else "quorum"
            yield leader, mark("wait", now, subject=f"round {n // 7}", reason=reason, detail=str(n))
        data = {"length": 0, "issued": head + 2, "merged": head, "leased": 2, "free": 0}
        data |= {"returned": 0, "ranges": [[0, head - 1, head]] * (2 if head == 5 else 1)}
        yield leader, committed(now, head, rng.choice(["0", "01"]), "01", term=term, data=data)
        yield "evaluator", mark("evaluation", now, global_step=n, loss=1 + 1 / (n + 1))
        values = {"applied": [[0, term, head, ""]], "overhead_s": rng.randint(1, 40) / 1e5}
        yield "learner-0", step(now, head, loss=2 - n / num_rounds, **values)
        if n % 40 > 9:  # It pauses regularly, as for an evaluation.
            yield "learner-1", step(now, head, loss=2 - n / num_rounds, **values)


def write_whole(folder: Path, events: Iterator[Event]) -> Path:
    """Writes journals that never rotate, as releases 0.1.0 and 0.2.0 did."""
    lines: dict[str, list[dict[str, Any]]] = {}
    for process, event in events:
        lines.setdefault(process, []).append(event)
    folder.mkdir()
    for process, own in lines.items():
        (folder / f"{process}.jsonl").write_text(text(*own))
    return folder


def write_rotating(folder: Path, events: Iterator[Event]) -> Path:
    journals: dict[str, Journal] = {}
    for process, event in events:
        if process not in journals:
            journals[process] = Journal(folder / f"{process}.jsonl")
        journals[process].write(**event)
        wait_for_folding()
    for opened in journals.values():
        opened.close()
    return folder


def wait_for_folding() -> None:
    for thread in threading.enumerate():
        if thread.name == "journal":
            thread.join()


def report_of(folder: Path, max_lines: int | None = None) -> Report:
    return compute_report(Evidence(read_metrics(folder, max_lines), num_learners=2, run_id="r"))


def rounded(report: Report) -> Any:
    return json.loads(json.dumps(report.to_dict()), parse_float=lambda x: round(float(x), 9))


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return write_whole(tmp_path_factory.mktemp("whole") / "metrics", run(900))


def test_summarizing_while_reading_changes_no_figure(whole):
    exact = report_of(whole)
    assert (exact.rounds, exact.restarts, len(exact.leader_changes)) == (900, 1, 1)
    assert (exact.data.twice, exact.waits[0].times) == (1, 129)
    assert rounded(report_of(whole, max_lines=1)) == rounded(exact)
    metrics = read_metrics(whole, max_lines=1)
    assert len(metrics.steps["learner-0"]) <= 64
    assert metrics.summaries["learner-1"].bridged_s > 0
    ends, exact = (training_losses(step_losses(x))[:2] for x in (metrics, read_metrics(whole)))
    assert ends == pytest.approx(exact, abs=0.02)
    curve = loss_curve(metrics.step_blocks["learner-0"])
    assert (curve[0][0], curve[-1][0]) == (32, 900)


def test_rotated_journals_are_bounded_and_give_the_same_report(whole, tmp_path):
    folder = write_rotating(tmp_path, run(900))
    assert rounded(report_of(folder)) == rounded(report_of(whole))
    for name in ("learner-0", "synchronizer-2"):
        files = list(folder.glob(f"{name}.*"))
        assert len(files) == 3, "the journal, one segment and the summary"
        assert sum(x.stat().st_size for x in files) < 3 * journal.SEGMENT_BYTES
        assert (whole / f"{name}.jsonl").stat().st_size > 7 * journal.SEGMENT_BYTES


def test_rounds_that_a_restore_discarded_are_lost_also_in_a_summary(tmp_path):
    folder = write_whole(tmp_path / "metrics", run(900, discarded=150))
    exact, summarized = report_of(folder), report_of(folder, max_lines=1)
    assert (summarized.rounds, summarized.rounds_lost) == (exact.rounds, exact.rounds_lost)
    assert (exact.rounds, exact.rounds_lost) == (750, 150)
    assert summarized.tokens_merged == exact.tokens_merged
    assert summarized.participation == pytest.approx(exact.participation, abs=0.005)
    assert summarized.data.twice == exact.data.twice


@pytest.mark.release
def test_ten_times_the_records_take_about_the_same_memory(tmp_path):
    def peak(folder: Path) -> int:
        tracemalloc.start()
        try:
            report_of(folder, max_lines=2400)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    short, long = (write_whole(tmp_path / str(n), run(n)) for n in (600, 6000))
    assert peak(long) <= 1.5 * peak(short)


def test_the_newest_records_are_found_right_after_a_rotation(tmp_path):
    for name, line in ("synchronizer", committed(1.0, 7, "0", "0")), ("learner-0", step(1.0, 7)):
        path = tmp_path / f"{name}.jsonl"
        path.write_text(text(mark("padding", 0.0, text="x" * journal.SEGMENT_BYTES)))
        write_rotating(tmp_path, iter([(name, line)]))
        assert path.stat().st_size == 0
    assert last_round(tmp_path).global_step == last_step(path).global_step == 7


def test_a_segment_that_outlived_its_folding_counts_once(tmp_path):
    folder = write_rotating(tmp_path, (x for x in run(300) if x[0] == "learner-0"))
    path = folder / "learner-0.jsonl"
    folded = json.loads(summary.summary_path(path).read_text())["end"]
    [newest] = segments_of(path)
    shutil.copy(newest.path, f"{path}.{folded}")
    assert report_of(folder).tokens == 3000
    list(summary.fold_old_segments(path))
    assert (segments_of(path), report_of(folder).tokens) == ([newest], 3000)


@pytest.mark.parametrize("content", ["", "[]", '{"format": 2}', '{"format": 1, "steps": 3}'])
def test_a_damaged_summary_is_a_problem_and_the_rest_is_reported(tmp_path, content):
    (tmp_path / "learner-0.jsonl").write_text(text(step(1.0, 1)))
    (tmp_path / "learner-0.jsonl.summary").write_text(content)
    report = report_of(tmp_path)
    assert (report.tokens, len(report.problems)) == (10, 1)
    assert report.problems[0].startswith("learner-0.jsonl.summary ")


def test_a_flood_of_one_warning_does_not_displace_another(tmp_path):
    rare = mark("warning", 0.0, reason="LOSS_SPIKE", subject="model", message="why")
    flood = [rare | {"reason": "SNAPSHOT_FAILED", "time": n} for n in range(1, 320)]
    (tmp_path / "synchronizer.jsonl").write_text(text(rare, *flood))
    report = report_of(tmp_path, max_lines=1)
    assert (report.warnings[0].reason, len(report.warnings)) == ("LOSS_SPIKE", 1 + 3 + 64)
    assert str(320 - 68) in report.problems[-1].split()


def test_a_stored_summary_of_format_1_is_read():
    folder = Path(__file__).with_name("summaries")
    report = dataclasses.asdict(report_of(folder))
    assert (report["rounds"], report["tokens"], report["problems"]) == (12, 140, ())
    assert (report["evaluation_loss_before"], report["waits"][0]["times"]) == (2.0, 2)


def test_a_summary_keeps_an_earlier_terms_faults_of_named_sources(tmp_path):
    def account(term: int, **named: object) -> Event:
        return "synchronizer-1", mark("account", 0.0, term=term, learners={}, **named)

    sums = {"issued": 50, "merged": 30, "open": 20, "returned": 0, "twice": 0}
    first = [account(1, named_data=sums), account(1, named_data=sums | {"twice": 3}), account(1)]
    events = [*run(3), *first, *[account(3, named_data=sums)] * 200]
    folder = write_whole(tmp_path / "metrics", iter(events))
    data = report_of(folder, max_lines=50).data
    assert (data.twice, data.skipped) == (3, 3)
    assert read_metrics(folder, 50).summary_of("synchronizer-1").num_omitted["account"] > 100


def test_the_account_includes_learners_that_departed_long_ago(tmp_path):
    def account(term: int, **parts: object) -> Event:
        return "synchronizer-1", mark("account", 0.0, term=term, **parts)

    undone = account(1, learners={}, departed={"undone": [1000, 0, 0, 0]})
    first = account(3, learners={}, departed={"left": [40, 0, 0, 0], "back": [5, 0, 0, 0]})
    later = [account(3, learners={"back": [7, 0, 0, 0]})] * 200
    folder = write_whole(tmp_path / "metrics", iter([*run(3), undone, first, *later]))
    assert report_of(folder, max_lines=50).tokens == 47
