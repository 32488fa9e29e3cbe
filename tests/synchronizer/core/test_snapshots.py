"""Snapshots in the core: when one begins, which learners it awaits, and how it ends."""

import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.snapshot_series import SnapshotSchedule
from synchronizer_server.core.snapshots import NO_DIRECTORY, STARTING
from tests.support.core.leased_script import lease
from tests.support.core.script import ACTIONS, Script, only, settings
from tests.support.properties import examples

NAMES = ("a", "b", "c")


def fleet(**changes: object) -> Script:
    s = Script(settings(**changes)).warm(*NAMES)
    s.auto |= set(ACTIONS)
    return s


def commit(s: Script, *names: str) -> list[ef.Effect]:
    """Steps until one more round is published."""
    before, effects = s.core.state.committed, []
    for _ in range(20):
        effects += s.report(*(names or NAMES)) + s.advance(0.1)
        if s.core.state.committed > before:
            return effects
    raise AssertionError("no round was committed")


def begin(s: Script, *names: str) -> int:
    s.feed(ev.SnapshotWanted())
    (begun,) = only(commit(s, *names), ef.BeginSnapshot)
    return begun.global_step


def leave(s: Script, *names: str) -> list[ef.Effect]:
    events = (ev.LearnerLeft(learner_id=x, incarnation=s.lives[x], reason="done") for x in names)
    return [effect for event in events for effect in s.feed(event)]


def recorded(s: Script, name: str, cut: int, life: Incarnation | None = None) -> list[ef.Effect]:
    return s.feed(
        ev.SnapshotRecorded(
            learner_id=name, incarnation=life or s.lives[name], global_step=cut
        )
    )  # fmt: skip


def test_the_next_round_after_the_request_is_the_cut_and_follows_its_publication():
    s = fleet()
    assert only(commit(s), ef.BeginSnapshot) == []
    s.feed(ev.SnapshotWanted())
    effects = commit(s)
    (begun,) = only(effects, ef.BeginSnapshot)
    assert begun.awaited == NAMES
    published = [e for e in effects if isinstance(e, ef.PublishRound)]
    assert begun.global_step == published[0].summary.global_step
    assert effects.index(published[0]) < effects.index(begun)
    assert s.core.snapshots.cut == begun.global_step


def test_manifest_is_written_after_all_markers_and_the_snapshot_ends_once_durable():
    s = fleet()
    cut = begin(s)
    assert only(recorded(s, "b", cut) + recorded(s, "a", cut), ef.KeepSnapshot) == []
    (keep,) = only(recorded(s, "c", cut), ef.KeepSnapshot)
    assert keep.recorded == s.lives
    assert keep.left_out == {}
    assert only(s.feed(ev.Tick()), ef.KeepSnapshot) == [], "kept once"
    (end,) = only(s.feed(ev.SnapshotEnded(global_step=cut)), ef.EndSnapshot)
    assert (end.global_step, end.participants, end.failure) == (cut, NAMES, "")
    assert s.core.snapshots.pending is None
    assert only(commit(s), ef.BeginSnapshot) == [], "one request, one snapshot"


def test_at_every_multiple_of_the_setting_one_begins_by_itself_and_a_missed_one_is_made_up_for():
    s = fleet(snapshot_every=20)
    assert s.core.state.committed < 20
    begun = []
    while s.core.state.committed < 61:
        begun += [e.global_step for e in only(commit(s), ef.BeginSnapshot)]
        # The snapshot of step 20 lasts beyond the next multiple.
        if (pending := s.core.snapshots.pending) and s.core.state.committed >= 42:
            for name in NAMES:
                recorded(s, name, pending.global_step)
            s.feed(ev.SnapshotEnded(global_step=pending.global_step))
    assert begun == [20, 43, 60]


def test_a_complete_run_takes_its_last_snapshot_once_the_learners_have_left():
    s = fleet(snapshot_every=20, total_global_steps=40)
    begun = []
    while not s.core.state.finished:
        begun += [e.global_step for e in only(commit(s), ef.BeginSnapshot)]
        if s.core.state.committed == 20:
            s.feed(ev.SnapshotEnded(global_step=20, failure="no room"))
    assert begun == [20]
    assert only(leave(s, "a", "b"), ef.BeginSnapshot) == []
    (keep,) = only(leave(s, "c"), ef.KeepSnapshot)
    assert (keep.global_step, keep.recorded, keep.left_out) == (40, {}, {})
    assert only(s.feed(ev.SnapshotEnded(global_step=40)) + s.advance(1.0), ef.BeginSnapshot) == []


@pytest.mark.parametrize(("reason", "num_begun"), [("done", 1), ("SIGTERM", 0)])
def test_a_run_without_a_length_ends_with_a_snapshot_when_its_scripts_do(reason, num_begun):
    s = fleet(snapshot_every=-1)
    commit(s)
    assert only(leave(s, "a", "b"), ef.BeginSnapshot) == []
    last = ev.LearnerLeft(learner_id="c", incarnation=s.lives["c"], reason=reason)
    assert len(only(s.feed(last), ef.BeginSnapshot)) == num_begun


@pytest.mark.parametrize(("round_s", "snapshot_s"), [(0.03, 0.1), (1.0, 30.0), (100.0, 600.0)])
def test_automatic_snapshots_take_two_percent_of_the_time_and_stay_recent(round_s, snapshot_s):
    schedule, cuts = SnapshotSchedule(0, 0.0), []
    for step in range(1, 5000):
        if schedule.is_due(step, 12, now := step * round_s):
            assert len(cuts) * snapshot_s <= 0.02 * now + 5
            schedule.on_begun(step, now)
            schedule.on_ended(now + snapshot_s)
            cuts.append(step)
    assert cuts[0] <= 60
    assert cuts[-1] > 3400


def test_a_request_takes_the_last_round_once_all_learners_have_left():
    s = fleet()
    commit(s)
    assert only(leave(s, *NAMES), ef.BeginSnapshot) == []
    for _ in range(2):  # An operator may repeat one that has failed.
        begun = only(s.feed(ev.SnapshotWanted()), ef.BeginSnapshot)
        assert [x.global_step for x in begun] == [s.core.state.committed]
        s.feed(ev.SnapshotEnded(global_step=s.core.state.committed, failure="no room"))


@pytest.mark.parametrize("how", ["leaves", "killed", "fenced"])
def test_learner_lost_before_its_marker_is_left_out_with_the_reason(how):
    s = fleet()
    cut = begin(s)
    recorded(s, "a", cut)
    recorded(s, "c", cut)
    life = s.lives["b"]
    if how == "leaves":
        effects = s.leave("b")
    elif how == "killed":
        effects = s.close("b")
        assert only(effects, ef.KeepSnapshot) == [], "its stream may come back"
        for _ in range(60):
            effects += s.advance(0.1)
            s.heard("a", "c")
    else:
        effects = s.up("b")
    (keep,) = only(effects, ef.KeepSnapshot)
    expected = {
        "leaves": "left",
        "killed": "disconnected",
        "fenced": "a later incarnation joined",
    }
    assert keep.left_out == {"b": expected[how]}
    assert sorted(keep.recorded) == ["a", "c"]
    assert recorded(s, "b", cut, life) == [], "too late"


def test_a_stream_that_comes_back_may_still_return_the_marker():
    s = fleet()
    cut = begin(s)
    s.close("b")
    s.open("b")
    recorded(s, "a", cut)
    recorded(s, "c", cut)
    (keep,) = only(recorded(s, "b", cut), ef.KeepSnapshot)
    assert sorted(keep.recorded) == list(NAMES)


def test_learner_that_joins_after_the_cut_is_excluded():
    s = fleet(num_learners=4, startup_wait_s=0.0)
    cut = begin(s)
    s.up("d")
    recorded(s, "d", cut)
    for name in NAMES:
        effects = recorded(s, name, cut)
    (keep,) = only(effects, ef.KeepSnapshot)
    assert sorted(keep.recorded) == list(NAMES)


def test_marker_of_another_cut_or_an_earlier_incarnation_is_ignored():
    s = fleet()
    cut = begin(s)
    recorded(s, "a", cut - 1)
    recorded(s, "a", cut + 1)
    recorded(s, "a", cut, Incarnation(1, 99))
    recorded(s, "nobody", cut, Incarnation(1, 1))
    assert s.core.snapshots.pending is not None
    assert sorted(s.core.snapshots.pending.awaited) == list(NAMES)


def test_a_live_learner_that_never_returns_is_left_out_after_the_setting_then_as_measured():
    s = fleet(snapshot_timeout_s=40.0)
    cut = begin(s)

    def until_kept(limit_s: float) -> tuple[ef.KeepSnapshot, float]:
        began = s.now
        while s.now < began + limit_s:
            kept = only(s.report(*NAMES) + s.advance(0.1), ef.KeepSnapshot)
            if kept:
                return kept[0], s.now - began
        raise AssertionError("never left out")

    recorded(s, "a", cut)
    recorded(s, "b", cut)
    keep, waited_s = until_kept(60.0)
    assert sorted(keep.left_out) == ["c"]
    assert waited_s == pytest.approx(40.0, abs=0.5)
    s.feed(ev.SnapshotEnded(global_step=cut))

    cut = begin(s)
    s.report(*NAMES)
    recorded(s, "a", cut)
    recorded(s, "b", cut)
    _, waited_s = until_kept(60.0)
    assert waited_s <= s.settings.heartbeat_timeout_s + 0.5, "learned from the one before"


def test_snapshot_without_any_checkpoint_is_kept():
    s = fleet()
    cut = begin(s)
    (keep,) = only(s.leave("a") + s.leave("b") + s.leave("c"), ef.KeepSnapshot)
    assert (keep.global_step, keep.recorded, list(keep.left_out)) == (cut, {}, ["a", "b", "c"])
    (end,) = only(s.feed(ev.SnapshotEnded(global_step=cut)), ef.EndSnapshot)
    assert (end.failure, end.participants) == ("", ())


def test_store_failure_fails_the_snapshot_and_the_next_request_starts_a_new_one():
    s = fleet()
    cut = begin(s)
    (end,) = only(s.feed(ev.SnapshotEnded(global_step=cut, failure="no room")), ef.EndSnapshot)
    assert end.failure == "no room"
    for name in NAMES:
        assert recorded(s, name, cut) == []
    assert begin(s) > cut


def test_snapshot_wait_names_the_awaited_learners():
    s = fleet()
    cut = begin(s)
    recorded(s, "a", cut)
    (wait,) = [w for w, _ in s.core.waits(s.now) if w.reason == "snapshot"]
    assert wait.subject == f"snapshot {cut}"
    assert re.search(r"checkpoints\b[^,]* b, c$", wait.detail)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("want", "commit", "record", "stale", "close", "leave", "up", "kept",
                         "failed", "wait")),
        st.sampled_from(NAMES),
    ),
    max_size=40,
)  # fmt: skip


@examples(60)
@example([("want", "a"), ("up", "c"), ("commit", "a")])
@given(STEPS)
def test_whatever_happens_every_learner_live_at_the_cut_is_in_it_or_left_out_and_it_ends_once(
    steps,
):
    s = fleet()
    at_cut: dict[int, set[str]] = {}
    begun: list[int] = []  # At rest, a further request begins the same cut again.
    ended: list[int] = []

    def note(effects: list[ef.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ef.BeginSnapshot):
                assert ended == begun, "one at a time"
                begun.append(effect.global_step)
                at_cut[effect.global_step] = set(effect.awaited)
            elif isinstance(effect, ef.KeepSnapshot):
                named = set(effect.recorded) | set(effect.left_out)
                starting = {x for x, why in effect.left_out.items() if why == STARTING}
                assert named - starting == at_cut[effect.global_step]
                assert not set(effect.recorded) & set(effect.left_out)
            elif isinstance(effect, ef.EndSnapshot):
                ended.append(effect.global_step)

    for what, name in steps:
        cut = s.core.snapshots.cut
        if what == "want":
            note(s.feed(ev.SnapshotWanted()))
        elif what == "commit":
            alive = [x.learner_id for x in s.core.state.roster.live()]
            note(s.report(*alive) + s.advance(0.1))
        elif what in {"record", "stale"}:
            note(recorded(s, name, cut if what == "record" else cut + 1))
        elif what == "close":
            note(s.close(name))
        elif what == "leave":
            note(s.leave(name))
        elif what == "up":
            note(s.up(name))
        elif what == "wait":
            note(s.advance(1.0))
        elif (pending := s.core.snapshots.pending) is not None:
            if what == "failed":
                note(s.feed(ev.SnapshotEnded(global_step=cut, failure="x")))
            elif pending.keeping:
                note(s.feed(ev.SnapshotEnded(global_step=cut)))
    for _ in range(400):
        pending = s.core.snapshots.pending
        if pending is None:
            break
        note(s.advance(1.0))
        if pending.keeping:
            note(s.feed(ev.SnapshotEnded(global_step=pending.global_step)))
    assert s.core.snapshots.pending is None, "it ends, whatever happens"
    assert ended == begun


@pytest.mark.parametrize(
    ("mode", "is_out"), [("leases", True), ("leases", False), ("shards", False)]
)
def test_learner_whose_data_is_reclaimed_during_the_snapshot_is_left_out(mode, is_out):
    """Another learner may have leased that data and have it in its own checkpoint."""
    s = fleet(data_mode=mode, data_length=100)
    if is_out:
        lease(s, "a")
    cut = begin(s)
    recorded(s, "a", cut)
    s.leave("a")
    effects = recorded(s, "b", cut) + recorded(s, "c", cut)
    (keep,) = only(effects, ef.KeepSnapshot)
    assert ("a" in keep.left_out, "a" in keep.recorded) == (is_out, not is_out)


def test_learner_without_a_checkpoint_directory_is_left_out_at_once():
    s = Script(settings()).warm(*NAMES)
    s.auto |= set(ACTIONS)
    s.join("c", records_parts=False)
    s.open("c")
    s.feed(ev.SnapshotWanted())
    effects = commit(s)
    (begun,) = only(effects, ef.BeginSnapshot)
    assert begun.awaited == ("a", "b")
    (keep,) = only(recorded(s, "a", begun.global_step) + recorded(s, "b", begun.global_step),
                   ef.KeepSnapshot)  # fmt: skip
    assert keep.left_out == {"c": NO_DIRECTORY}


def test_learner_that_is_still_starting_is_not_awaited():
    s = fleet()
    s.join("c")
    s.open("c")
    cut = begin(s, "a", "b")
    (keep,) = only(recorded(s, "a", cut) + recorded(s, "b", cut), ef.KeepSnapshot)
    assert keep.left_out == {"c": STARTING}


def test_snapshot_without_eligible_learners_is_kept_at_once():
    s = Script(settings(num_learners=1)).warm("a")
    s.auto |= set(ACTIONS)
    s.join("a", records_parts=False)
    s.open("a")
    s.feed(ev.SnapshotWanted())
    (keep,) = only(commit(s, "a"), ef.KeepSnapshot)
    assert (keep.recorded, keep.left_out) == ({}, {"a": NO_DIRECTORY})


@pytest.mark.parametrize("finishes", [True, False])
def test_checkpoint_is_awaited_beyond_the_timeout_only_while_it_progresses(finishes):
    s = fleet(snapshot_timeout_s=2.0)
    cut = begin(s)
    recorded(s, "a", cut)

    def wait(progress):
        s.heard(*NAMES)
        event = ev.SnapshotProgressed(learner_id="b", incarnation=s.lives["b"], progress=progress)
        return s.feed(event) + s.advance(1.0)

    for progress in range(1, 20):
        assert only(wait(progress), ef.KeepSnapshot) == []
    effects = recorded(s, "b", cut) if finishes else wait(19) + wait(19)
    (keep,) = only(effects, ef.KeepSnapshot)
    stalled = {} if finishes else {"b": "its checkpoint made no progress for 2.0 s"}
    assert keep.left_out == {"c": "no checkpoint within 2.0 s", **stalled}
