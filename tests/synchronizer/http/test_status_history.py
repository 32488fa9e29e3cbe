"""The status page's history is bounded and describes each event."""

import logging
import re
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from decoupled_diloco import fault_points
from decoupled_diloco.telemetry.journal import Journal
from synchronizer_server.http import history as history_module
from synchronizer_server.http.history import (
    MAX_EVENTS,
    MAX_LEFT_OUT,
    SHARE_ROUNDS,
    History,
    sentence,
)
from tests.support.messages import lines_mention, log_lines, mentions

ROUND = {
    "global_step": 1, "fragment": 0, "contributors": ["a", "b"], "weights": [3.0, 1.0],
    "dropped": {}, "loss": 2.5,
}  # fmt: skip


def events_of(history: History) -> list[tuple[str, str]]:
    return [(x.subject, x.text) for x in history.view().events]


def test_event_ages_survive_a_change_of_the_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock jumps by hours in both directions, and no event appears old or in the future."""
    wall, clock = [1000.0], [5.0]
    monkeypatch.setattr(history_module, "wall", lambda: wall[0])
    monkeypatch.setattr(history_module, "monotonic", lambda: clock[0])
    history = History()
    history.record("seeded", {})
    for off_s in (10800.0, -10800.0, 0.0):
        clock[0] += 2.0
        wall[0] = 1000.0 + clock[0] - 5.0 + off_s
        [event] = history.view().events
        assert wall[0] - event.time == pytest.approx(clock[0] - 5.0)


def test_page_times_follow_the_injected_wall_clock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fault_points, "_faults", SimpleNamespace(offset_s=10800.0))
    history = History()
    history.record("seeded", {})
    [event] = history.view().events
    assert event.time == pytest.approx(time.time() + 10800.0, abs=60.0)


def test_the_share_in_the_weight_is_a_mean_over_the_last_rounds() -> None:
    history = History()
    for _ in range(SHARE_ROUNDS):
        history.record("round", ROUND)
    assert history.view().shares == {"a": 0.75, "b": 0.25}
    alone = ROUND | {"contributors": ["a"], "weights": [9.0]}
    for _ in range(SHARE_ROUNDS // 2):
        history.record("round", alone)
    assert history.view().shares == {"a": 0.875, "b": 0.125}
    history.record("round", ROUND | {"contributors": [], "weights": [], "rolled_back": "diverged"})
    assert history.view().shares == {"a": 0.875, "b": 0.125}, "a roll-back weighs nothing"
    for _ in range(SHARE_ROUNDS):
        history.record("round", alone)
    assert history.view().shares == {"a": 1.0}, "who has left is forgotten"


def test_events_are_few_and_what_repeats_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "monotonic", iter(range(10_000)).__next__)
    history = History()
    for i in range(2 * MAX_EVENTS):
        history.record("quorum", {"quorum": i, "before": 0})
    assert len(history.view().events) == MAX_EVENTS
    for _ in range(3):
        history.record("round", ROUND | {"dropped": {"a": "TOO_LATE", "b": "NO_PROGRESS"}})
    newest, before, news, *_ = history.view().events
    assert before.subject == "a"
    assert mentions(before.text, "TOO_LATE")
    assert newest.subject == "b"
    assert mentions(newest.text, "NO_PROGRESS")
    assert newest.times == before.times == 3
    assert newest.time > before.time > news.time, "it is as old as the last time"
    numbers = [x.number for x in history.view().events]
    assert numbers == sorted(set(numbers), reverse=True)


def test_learners_that_are_late_all_the_time_push_nothing_out() -> None:
    history = History()
    history.record("quorum", {"quorum": 2, "before": 1})
    for _ in range(3):
        history.record(
            "round", ROUND | {"dropped": {f"learner-{i}": "TOO_LATE" for i in range(500)}}
        )
    events = history.view().events
    assert len(events) == 1 + MAX_LEFT_OUT
    assert ("quorum", "is 2, was 1") in events_of(history)


def test_long_event_text_is_truncated() -> None:
    history = History()
    history.record("drain", {"learner_id": "a", "reason": "x" * 10_000})
    assert len(events_of(history)[0][1]) <= 300


def test_a_store_failure_and_its_recovery_are_each_shown_once() -> None:
    history = History()
    for _ in range(3):
        history.record("persist_failed", {"global_step": 7, "reason": "DISK_FULL"})
    history.record("round", ROUND)
    assert [subject for subject, _ in events_of(history)] == ["store", "store"]
    assert lines_mention([text for _, text in events_of(history)], ("again",), (7, "DISK_FULL"))


def test_a_store_that_failed_in_an_earlier_term_does_not_persist_again_in_this_one() -> None:
    history = History()
    failed = ("store", "round 7 is not persisted, merging waits: DISK_FULL")
    history.record("persist_failed", {"global_step": 7, "reason": "DISK_FULL"})
    history.record("start", {"term": 2, "global_step": 6})
    history.record("round", ROUND)
    assert ("store", "accepts writes again") not in events_of(history)
    history.record("persist_failed", {"global_step": 7, "reason": "DISK_FULL"})
    assert events_of(history)[0] == failed, "and it is news again"


def test_unprintable_characters_in_event_text_are_replaced() -> None:
    history = History()
    history.record("drain", {"learner_id": "a", "reason": "x\u202ey\x1b[31m\nz"})
    assert [(subject, text[-10:]) for subject, text in events_of(history)] == [
        ("a", "x\ufffdy\ufffd[31m\ufffdz")
    ]


def test_absurd_weights_become_no_number_that_json_cannot_hold() -> None:
    history = History()
    for weights in ([1e308, 1e308], [0.0, 0.0], [float("inf"), 1.0], [3.0, 1.0]):
        history.record("round", ROUND | {"weights": weights})
    assert history.view().shares == {"a": 0.75 / 4, "b": 0.25 / 4}


def test_a_malformed_event_is_logged_and_skipped(caplog: pytest.LogCaptureFixture) -> None:
    history = History()
    for _ in range(3):
        Journal(None, observer=history.record).write("wait", nonsense=1)
    assert len(log_lines(caplog, logging.ERROR, "wait")) == 1
    history.record("seeded", {})
    assert events_of(history) == [("run", "is seeded")]


def test_every_kind_of_event_is_known() -> None:
    """Every journal event has a text, except rounds and accounts, which curve and table show."""
    root = Path(history_module.__file__).parents[1]
    sources = "\n".join(path.read_text() for path in root.rglob("*.py"))
    calls = re.findall(r"journal\.write\(\s*([^,)]+)", sources)
    kinds = {kind for call in calls for kind in re.findall(r'"(\w+)"', call)}
    assert {"start", "snapshot", "snapshot_failed", "recovered"} <= kinds

    class Any(dict[str, object]):
        def __missing__(self, key: str) -> object:
            return {"left_out": {}, "seconds": 1.0}.get(key, key)

    for kind in kinds - {"round", "account"} | {"complete", "drained"}:
        assert sentence(kind, Any()) is not None, kind
