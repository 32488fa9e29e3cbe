"""Every wait has a reason with names and numbers, and is logged once per change."""

import pytest

from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from tests.support.core.script import ACTIONS, Script, only, settings
from tests.support.messages import lines_mention, mentions


def logged(s: Script) -> list[tuple[str, str, str]]:
    return [(e.subject, e.reason, e.detail) for _, e in s.log if isinstance(e, ef.WaitChanged)]


def idle(s: Script, *live: str, seconds: float) -> None:
    for _ in range(int(seconds * 2)):
        s.heard(*live)
        s.advance(0.5)


def test_healthy_fleet_logs_no_wait():
    s = Script(settings(sync_interval=80))
    s.up("a", "b", "c")
    s.seed("a")
    s.auto = set(ACTIONS)
    for _ in range(200):
        s.report("a", "b", "c")
        s.advance(0.1)
    assert s.core.state.committed > 5
    assert logged(s) == []


@pytest.mark.parametrize(
    ("prepare", "expected"),
    [
        (lambda s: None, "seed: learners: waiting for a learner to upload the initial weights"),
        (lambda s: s.up("a"), "seed: seeder: a is uploading the initial weights (0/4)"),
        (
            lambda s: [s.up("a"), s.stage_seed("a", 0, 2)],
            "seed: seeder: a is uploading the initial weights (2/4)",
        ),
        (lambda s: [s.up("a"), s.stage_seed("a")], "seed: persist: the initial weights are being"),
        (
            lambda s: [s.up("a"), s.seed("a")],
            "round 1: quorum: waiting for a to finish a step (quorum 1)",
        ),
        (
            lambda s: [s.up("a", "b"), s.seed("a"), s.report("a")],
            "round 1: startup: waiting for b, 1 more of the planned learners, at most 60.00 s",
        ),
        (
            lambda s: [s.warm("a", "b", "c"), s.report("a")],
            "round 7: grace: waiting for b, c, at most 0.",
        ),
        (
            lambda s: [s.warm("a", "b", "c"), s.report("a", "b", "c"), s.push("b")],
            "round 7: pulling: waiting for pushes from a, c",
        ),
    ],
)
def test_wait_is_described_with_names_and_numbers(prepare, expected):
    s = Script()
    prepare(s)
    assert expected in s.details()


def test_merging_and_persisting_are_waits_too():
    s = Script().warm("a", "b", "c")
    s.report("a", "b", "c")
    for name in "abc":
        s.push(name)
    assert "round 7: merging:" in s.details()
    s.merged(7)
    assert "round 7: persist:" in s.details()


def test_with_k_1_a_dead_learner_is_named_by_no_wait_once_it_is_noticed():
    s = Script(settings(heartbeat_timeout_s=2.0)).warm("a", "b", "c")
    s.auto, s.mute = set(ACTIONS), {"c"}
    for _ in range(100):
        s.report("a", "b")
        s.advance(0.1)
        if not s.core.state.roster.find("c").live:
            assert "c" not in {w for x in s.details().split(": ")[2:] for w in x.split()}
            assert "c (gone)" not in s.details()
    assert not s.core.state.roster.find("c").live
    assert not [detail for _, _, detail in logged(s) if " c" in detail]


def test_unreachable_quorum_logs_the_missing_learners_once():
    s = Script(settings(quorum=3, grace=False, heartbeat_timeout_s=2.0)).warm("a", "b", "c")
    s.close("c")
    for _ in range(100):
        s.report("a", "b")
        s.advance(0.1)
    expected = "waiting for more learners (quorum 3, 2 ready); not live: c (disconnected)"
    assert ("round 7", "quorum", expected) in logged(s)
    assert len([x for x in logged(s) if x[0] == "round 7"]) == 1, "once per change"
    s.auto = set(ACTIONS)
    s.up("c")
    s.report("c")
    assert logged(s)[-1] == ("round 7", "", "no longer waiting")
    assert s.core.state.committed == 7


def test_change_in_the_missing_learners_is_logged():
    s = Script(settings(quorum=3, grace=False)).warm("a", "b", "c")
    s.report("a")
    idle(s, "a", "b", "c", seconds=3)
    s.report("b")
    s.close("c")
    idle(s, "a", "b", seconds=3)
    details = [detail for subject, _, detail in logged(s) if subject == "round 7"]
    assert lines_mention(
        details,
        ("b and c", "quorum 3", "1 ready"),
        ("for c", "quorum 3", "2 ready"),
        ("quorum 3", "2 ready", "c (disconnected)"),
    )


def test_learner_that_left_is_named_if_the_quorum_needs_it():
    s = Script(settings(quorum=3, grace=False)).warm("a", "b", "c")
    s.leave("c")
    assert "not live: c (left)" in s.details()


def test_long_wait_is_logged_without_any_event():
    s = Script(settings(heartbeat_timeout_s=1000.0)).warm("a", "b", "c")
    s.report("a", "b", "c")
    for name in "abc":
        s.push(name)
    assert logged(s) == []
    s.advance(30.0)
    assert ("round 7", "merging") in [x[:2] for x in logged(s)]


def test_new_reason_for_the_same_round_is_logged_when_it_lasts():
    s = Script(settings(heartbeat_timeout_s=1000.0)).warm("a", "b", "c")
    s.advance(30.0)
    s.report("a", "b", "c")
    for name in "abc":
        s.push(name)
    s.advance(30.0)
    assert [reason for subject, reason, _ in logged(s) if subject == "round 7"] == [
        "quorum", "merging",
    ]  # fmt: skip


def test_end_of_a_wait_is_logged_only_if_its_start_was():
    s = Script().warm("a", "b", "c")
    s.report("a", "b", "c")
    assert only([e for _, e in s.log], ef.WaitChanged) == []


def test_wait_reports_its_duration():
    s = Script().warm("a", "b", "c")
    idle(s, "a", "b", "c", seconds=4)
    ((wait, seconds),) = s.core.waits(s.now)
    assert wait.reason == "quorum"
    assert seconds == pytest.approx(4.0, abs=0.2)


def test_complete_run_has_no_waits():
    s = Script(settings(heartbeat_timeout_s=1000.0)).warm("a", "b", "c")
    s.advance(30.0)
    assert logged(s)[-1][1] == "quorum"
    s.feed(ev.DrainStarted())
    assert logged(s)[-1] == ("round 7", "", "no longer waiting")
    assert s.core.waits(s.now) == []


@pytest.mark.parametrize(
    ("quorum", "expected"),
    [(1, "a, b or c"), (2, "2 of a, b, c"), (3, "a, b and c")],
)
def test_quorum_wait_names_the_learners_whose_steps_it_needs(quorum, expected):
    s = Script().warm("a", "b", "c")
    s.feed(ev.QuorumSet(quorum=quorum))
    assert mentions(s.details(), "quorum:", f"for {expected} to", f"quorum {quorum}")
