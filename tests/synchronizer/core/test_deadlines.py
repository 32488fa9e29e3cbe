"""Deadlines by progress: size alone makes no push late, and no learner holds a round for ever."""

import pytest

from decoupled_diloco.errors import Reason
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from tests.support.core.script import Script, answers, only, pulls, settings

NAMES = ("a", "b", "c")
TIMEOUT_S = 10.0
MIB = 1 << 20


def asked(*names, **changes):
    """Round 7 has pulled these learners with a limit of 1 s. It is the only round in flight."""
    values = {"push_timeout_s": TIMEOUT_S, "heartbeat_timeout_s": 1e4, "overlap": 1}
    s = Script(settings(**(values | changes))).warm(*NAMES)
    s.report(*names)
    while not s.core.state.rounds[0].pending:
        s.advance(0.01)
    assert {k: x.limit_s for k, x in pending(s).items()} == dict.fromkeys(names, 1.0)
    return s


def pending(s):
    return s.core.state.rounds[0].pending


def prepare(s, name):
    return s.feed(ev.PushPreparing(key=s.header(name, t=7).key))


def trickle(s, name):
    opened = [] if pending(s)[name].header else s.push_open(name)
    return opened + s.progress(name, pending(s)[name].staged_bytes + 1)


def hold(s, name, cause):
    return s.feed(ev.PushHeld(s.headers[name].key, cause))


def keep(s, show, names, seconds):
    """Lets time pass while these learners show progress, as long as they are pending."""
    effects = []
    for _ in range(round(seconds / 0.5)):
        for name in names:
            effects += show(s, name) if name in pending(s) else []
        effects += s.advance(0.5)
    return effects


either_progress = pytest.mark.parametrize("show", [prepare, trickle])


@either_progress
def test_equally_slow_pushes_are_merged_however_long_they_take(show):
    s = asked(*NAMES)
    effects = keep(s, show, NAMES, 10 * TIMEOUT_S) + s.push("a")
    effects += keep(s, show, NAMES, 3 * TIMEOUT_S) + s.push("b") + s.push("c")
    assert answers(effects) == ["a accepted", "b accepted", "c accepted"]
    assert only(effects, ef.MergeRound)


@either_progress
@pytest.mark.parametrize(("quorum_s", "allowed_s"), [(0.0, 1.0), (20.0, 40.0)])
def test_endless_progress_delays_a_quorum_by_the_limit_or_twice_its_time(show, quorum_s, allowed_s):
    s = asked("a", "b")
    keep(s, show, "ab", quorum_s)
    s.push("a")
    assert answers(keep(s, show, "b", allowed_s - quorum_s - 0.5)) == []
    effects = keep(s, show, "b", 1.0)
    assert answers(effects) == ["b dropped TOO_LATE"]
    assert only(effects, ef.MergeRound)


@either_progress
def test_a_needed_push_is_dropped_once_it_stalls(show):
    s = asked("a")
    keep(s, show, "a", 5.0)
    assert answers(s.advance(TIMEOUT_S - 1.0)) == []
    assert answers(s.advance(1.0)) == ["a dropped TOO_LATE"]


def test_repeated_headers_bytes_and_reports_after_the_header_are_no_progress():
    def repeat(s, name):
        return s.push_open(name) + s.progress(name, 5) + prepare(s, name)

    assert answers(keep(asked("a"), repeat, "a", TIMEOUT_S + 0.5)) == ["a dropped TOO_LATE"]


@either_progress
def test_an_overdue_round_pulls_the_others_until_one_completes_it(show):
    s = asked("a")
    s.report("b")
    effects = keep(s, show, "a", 1.5)
    assert pulls(effects) == [("b", 7)]
    assert only(effects, ef.SendSchedule)[0].due_fragments[0] == 3, "b may have no copy yet"
    s.decline("b", 7)
    s.report("b")
    assert pulls(keep(s, show, "a", 1.0)) == [("b", 7)]
    effects = s.push("b")
    assert answers(effects) == ["b accepted", "a dropped TOO_LATE"]
    assert only(effects, ef.MergeRound)
    assert 3 not in s.core.state.due_fragments()


@pytest.mark.parametrize("cause", [ev.WAIT_FOR_ROOM, ev.WAIT_FOR_VALIDATION])
def test_the_leaders_wait_is_not_counted_and_the_rest_of_the_limit_remains(cause):
    s = asked("a", "b")
    s.push("a")
    keep(s, trickle, "b", 0.5)
    hold(s, "b", cause)
    assert answers(s.advance(10 * TIMEOUT_S)) == []
    assert f"b (waiting for {cause})" in s.details()
    hold(s, "b", "")
    assert answers(s.advance(0.4)) == []
    assert answers(s.advance(0.2)) == ["b dropped TOO_LATE"]


def test_staging_room_is_taken_in_turns_that_double():
    s = asked("a", "b", quarantine_after=1)
    for learner in s.core.state.roster:
        learner.num_accepted = 0
    s.push_open("a")
    for holder, waiter, turn_s in (("a", "b", TIMEOUT_S), ("b", "a", 2 * TIMEOUT_S)):
        s.push_open(waiter)
        hold(s, waiter, ev.WAIT_FOR_ROOM)
        assert answers(keep(s, trickle, holder, turn_s - 0.5)) == []
        assert answers(keep(s, trickle, holder, 1.0)) == [f"{holder} dropped TOO_LATE"]
        hold(s, waiter, "")
        s.report(holder)
        while holder not in pending(s):
            s.advance(0.1)
    assert s.core.state.quarantine.is_empty, "no push has shown that the model is small"


def test_two_answers_to_two_pulls_of_one_round_are_no_failure():
    s = asked("a")
    s.decline("a", 7)
    s.report("a")
    s.advance(0.2)
    s.push_open("a", local_step=7)
    assert answers(s.push_open("a", local_step=8)) == ["a refused MALFORMED"]
    assert s.core.state.quarantine.is_empty


# -- the seed -----------------------------------------------------------------------------------


def seeding():
    s = Script(settings(push_timeout_s=TIMEOUT_S, heartbeat_timeout_s=1e4))
    s.join("a")
    s.up("b")
    return s


def upload(s, sizes):
    for size in sizes:
        s.feed(ev.SeedProgressed(ev.PushKey("a", s.lives["a"], 0, 0), staged_bytes=size))
        s.advance(TIMEOUT_S / 2)


@pytest.mark.parametrize(
    ("sizes", "refusal"),
    [
        ([MIB * i for i in range(1, 9)], None),
        ([MIB + i for i in range(8)], Reason.NOT_ASKED),
        ([MIB, 2 * MIB] * 4, Reason.NOT_ASKED),
    ],
    ids=["large fragment", "trickle", "starts over"],
)
def test_a_seeder_is_kept_while_new_chunks_arrive(sizes, refusal):
    s = seeding()
    upload(s, sizes)
    assert s.core.seeding.refusal(ev.PushKey("a", s.lives["a"], 0, 0)) is refusal


def test_a_seeder_that_repeats_a_fragment_is_replaced_and_the_next_gets_longer():
    s = seeding()
    for _ in range(2):
        s.stage_seed("a", 0)
        s.advance(TIMEOUT_S / 2)
    assert s.core.state.seeder is None
    s.join("b")
    s.up("c")
    s.advance(2 * TIMEOUT_S - 0.1)
    assert s.core.seeding.refusal(ev.PushKey("b", s.lives["b"], 0, 0)) is None
    s.advance(0.2)
    assert s.core.state.seeder is None
