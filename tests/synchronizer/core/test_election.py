"""Leader election: when a process acquires the lease, leads and steps down."""

from dataclasses import replace
from itertools import product

import pytest

from decoupled_diloco.errors import Reason
from synchronizer_server.core.election import (
    AcquireLease,
    AskPeers,
    Candidate,
    Effect,
    Holder,
    Lead,
    LeaseCore,
    LeaseReading,
    Peer,
    ReadLease,
    RenewLease,
    Role,
    Standing,
    StepDown,
)
from tests.support.messages import mentions

TIMEOUT_S = 4.0
LONG_AGO = -100.0
ME, OTHER = "me", "other"


def started(*, now: float = 0.0, peers: tuple[str, ...] = ("b:1",)) -> LeaseCore:
    """A process that has just started, and has loaded round 10 of term 1."""
    candidate = Candidate(
        run_id="run", store_id="mine", leader_id=ME, address="a:1", key=b"", timeout_s=TIMEOUT_S
    )
    core = LeaseCore(candidate, peers, now=now)
    core.replica.is_loaded = True
    core.replica.is_intact = True
    core.replica.position = (1, 10)
    return core


def make() -> LeaseCore:
    """A standby that caught up with a live leader long ago."""
    core = started(now=LONG_AGO)
    holder = Holder(term=1, leader_id=OTHER)
    core.on_lease_read(reading(holder, term=1, in_sync={"mine", "x"}, at=LONG_AGO), LONG_AGO)
    return core


def peer(position: tuple[int, int], address: str = "b:1", **others) -> Peer:
    return Peer(address=address, position=position, **others)


def survey(core: LeaseCore, view: LeaseReading, *peers: Peer, now: float = 50.0) -> list[Effect]:
    """Waits out any deferral, lets these peers answer, and returns the next poll's effects."""
    if core.on_lease_read(view, now - TIMEOUT_S) != [AskPeers()]:
        assert core.on_lease_read(view, now) == [AskPeers()]
    core.on_peers(peers, now)
    return core.on_lease_read(view, now)


def reading(
    holder: Holder | None = None, *, term: int = 0, in_sync: set[str] | None = None, at: float = 0.0
) -> LeaseReading:
    ids = None if in_sync is None else frozenset(in_sync)
    return LeaseReading(holder=holder, term=term, in_sync=ids, asked_at=at)


def leading(term: int = 3, at: float = 0.0) -> LeaseCore:
    core = make()
    core.tick(at)
    core.on_lease_read(reading(term=term - 1, in_sync={"mine"}, at=at), at)
    assert core.on_lease_read(
        reading(Holder(term=term, leader_id=ME), term=term, in_sync={"mine"}, at=at), at
    ) == [Lead(term)]
    return core


def test_in_sync_store_acquires_at_once_above_every_known_term():
    core = make()
    assert core.tick(0.0) == [ReadLease()]
    core.replica.position = (7, 120)
    core.on_claim(Holder(term=9, leader_id=OTHER))
    core.on_lease_read(reading(Holder(term=4, leader_id=OTHER), term=4, in_sync={"mine", "x"}), 0.0)
    assert core.on_lease_read(reading(term=4, in_sync={"mine", "x"}), TIMEOUT_S) == [
        AcquireLease(10)
    ]


def test_term_begun_in_an_empty_store_is_never_requested_again():
    core = started()
    core.replica.position = (0, 0)
    core.replica.begun_term = 3
    assert survey(core, reading()) == [AcquireLease(4, surveyed_term=0)]
    assert core.on_lease_read(reading(Holder(term=3, leader_id=ME), term=3), 50.0) == []


@pytest.mark.parametrize("has_met_its_leader", [False, True])
def test_a_lasting_lease_with_another_key_ends_only_a_newcomer(has_met_its_leader):
    core = started()
    if has_met_its_leader:
        core.on_claim(Holder(term=1, leader_id=OTHER))
    core.on_foreign_lease(0.0)
    core.on_foreign_lease(2 * TIMEOUT_S)
    assert core.refusal is None, "the lease of a dead process may still expire"
    assert mentions(core.why_waiting, "another key", "run_id")
    core.on_foreign_lease(3 * TIMEOUT_S)
    assert (core.refusal is None) == has_met_its_leader
    assert has_met_its_leader or core.refusal.reason is Reason.RUN_MISMATCH


@pytest.mark.parametrize(
    ("peers", "ends"),
    [
        ([peer((0, 0), standing=Standing.UNKNOWN)], True),
        ([peer((0, 0), standing=Standing.LOADING)], False),
        ([], False),
    ],
    ids=["empty too", "still loading", "down"],
)
def test_an_empty_store_of_a_known_run_ends_only_if_no_peer_can_lead(peers, ends):
    core = started()
    core.replica.position = (0, 0)
    core.on_lease_read(reading(term=4, in_sync={"other-store"}), -TIMEOUT_S)
    for at in range(100):
        effects = core.on_lease_read(reading(term=4, in_sync={"other-store"}), float(at))
        assert effects == [AskPeers()]
        core.on_peers(peers if at < 3 else [], float(at))
    assert mentions(core.why_waiting, "empty", "run_id")
    assert (core.refusal and core.refusal.reason) == (Reason.STORE_LOST if ends else None)


def test_lease_holder_is_followed():
    core = make()
    holder = Holder(term=5, leader_id=OTHER, address="a:1")
    assert core.on_lease_read(reading(holder, term=5, in_sync={"mine"}), 0.0) == []
    assert core.leader == holder


def test_leader_gets_one_timeout_to_refill_an_emptied_lease_store():
    core = make()
    assert core.on_lease_read(reading(), 10.0) == []
    assert core.on_lease_read(reading(), 10.0 + TIMEOUT_S - 0.01) == []
    assert core.on_lease_read(reading(), 10.0 + TIMEOUT_S) == [AskPeers()]


def test_standby_does_not_acquire_while_the_leader_replicates():
    core = make()
    core.replica.leader_seen_at = 9.0
    assert core.on_lease_read(reading(term=1, in_sync={"mine"}), 10.0) == []
    assert core.on_lease_read(reading(term=1, in_sync={"mine"}), 9.0 + TIMEOUT_S) == [
        AcquireLease(2)
    ]


def test_grant_with_a_lost_answer_is_found_at_the_next_poll():
    core = make()
    assert core.on_lease_read(reading(term=1, in_sync={"mine"}), 0.0) == [AcquireLease(2)]
    core.on_no_answer(1.0)
    ours = Holder(term=2, leader_id=ME)
    assert core.on_lease_read(reading(ours, term=2, in_sync={"mine"}, at=1.5), 2.0) == [Lead(2)]
    assert core.holds(1.5 + TIMEOUT_S - 0.01)
    assert not core.holds(1.5 + TIMEOUT_S), "it counts from when the lease store was asked"


def test_overtaken_grant_is_not_led():
    core = make()
    core.on_lease_read(reading(term=1, in_sync={"mine"}), 0.0)
    core.replica.position = (2, 50)
    ours = Holder(term=2, leader_id=ME)
    assert core.on_lease_read(reading(ours, term=2, in_sync={"mine"}), 1.0) == []
    assert core.role is Role.FOLLOWING


def test_a_term_that_was_given_up_is_not_led_again():
    core = leading(3)
    assert core.step_down("the store failed") == [StepDown("the store failed")]
    ours = Holder(term=3, leader_id=ME)
    assert core.on_lease_read(reading(ours, term=3, in_sync={"mine"}), 1.0) == []
    assert core.on_lease_read(reading(None, term=3, in_sync={"mine"}), 1.0 + TIMEOUT_S) == [
        AcquireLease(4)
    ]


def test_renewal_extends_the_lease_and_an_outage_ends_it_without_a_step_down():
    core = leading(3)
    ours = Holder(term=3, leader_id=ME)
    assert core.tick(core.wake_at()) == [RenewLease()]
    core.on_lease_read(reading(ours, term=3, in_sync={"mine"}, at=2.0), 2.1)
    assert core.holds(2.0 + TIMEOUT_S - 0.01)
    for at in (3.0, 4.0, 5.0, 9.0):
        assert core.on_no_answer(at) == []
    assert not core.holds(9.0)
    assert core.role is Role.LEADING


@pytest.mark.parametrize(
    "view",
    [
        reading(Holder(term=4, leader_id=OTHER), term=4, in_sync={"other-store"}),
        reading(None, term=4, in_sync={"other-store"}),
        reading(Holder(term=3, leader_id=OTHER), term=3, in_sync=set()),
    ],
)
def test_leader_steps_down_when_the_lease_store_names_another(view: LeaseReading):
    core = leading(3)
    (effect,) = core.on_lease_read(view, 5.0)
    assert isinstance(effect, StepDown)
    assert core.role is Role.FOLLOWING
    assert not core.holds(0.0)


def test_a_higher_claim_deposes_and_a_lower_one_or_our_own_does_nothing():
    core = leading(3)
    assert core.on_claim(Holder(term=2, leader_id=OTHER)) == []
    assert core.on_claim(Holder(term=3, leader_id=ME)) == []
    assert core.role is Role.LEADING
    (effect,) = core.on_claim(Holder(term=4, leader_id=OTHER))
    assert isinstance(effect, StepDown)


def test_one_request_is_in_flight_and_a_lost_one_is_retried():
    core = make()
    assert core.tick(0.0) == [ReadLease()]
    assert core.tick(TIMEOUT_S - 0.01) == []
    assert core.tick(TIMEOUT_S) == [ReadLease()]


def test_a_process_that_may_not_lead_waits():
    core = make()
    core.replica.may_lead = False
    assert core.on_lease_read(reading(term=1, in_sync={"mine"}), 0.0) == []
    core.replica.may_lead = True
    assert core.on_lease_read(reading(term=1, in_sync={"mine"}), 1.0) == [AcquireLease(2)]


def test_a_standby_looks_again_when_the_lease_runs_out():
    core = make()
    holder = Holder(term=5, leader_id=OTHER)
    view = LeaseReading(
        holder=holder, term=5, in_sync=frozenset({"mine"}), asked_at=0.0, remaining_s=0.3
    )
    core.on_lease_read(view, 10.0)
    assert 10.3 < core.wake_at() < 10.4
    core.on_lease_read(reading(holder, term=5, in_sync={"mine"}), 11.0)
    assert core.wake_at() == 11.0 + TIMEOUT_S / 4


def test_two_leaders_of_one_term_end_in_a_higher_one():
    """An emptied lease store may grant the same term twice."""
    core = leading(term=3)
    effects = core.on_claim(Holder(term=3, leader_id=OTHER))
    assert [type(effect) for effect in effects] == [StepDown]
    assert core.on_lease_read(reading(term=3, in_sync={"mine"}, at=1.0), 1.0) == [AcquireLease(4)]


def test_former_leader_follows_the_new_holder_of_its_term():
    core = leading(term=3)
    core.step_down("the store cannot serve")
    other = Holder(term=3, leader_id=OTHER, address="b:1")
    core.on_lease_read(reading(other, term=3, in_sync={"other-store"}, at=1.0), 1.0)
    assert core.leader == other


def test_claim_without_a_leader_id_deposes_only_earlier_terms():
    begun = Holder(term=3, leader_id="")
    leader = leading(term=3)
    assert leader.on_claim(begun) == []
    assert leader.role is Role.LEADING
    earlier = leading(term=2)
    assert [type(effect) for effect in earlier.on_claim(begun)] == [StepDown]
    assert earlier.leader == begun
    assert earlier.why_waiting == "term 3 has begun"
    named = Holder(term=3, leader_id=OTHER)
    for holder in (named, begun):
        earlier.on_claim(holder)
        assert earlier.leader == named, "an anonymous claim does not replace the leader"


def test_earlier_leader_on_an_emptied_lease_store_is_not_ignored():
    """The deposed process contacts that leader, which then learns of the later term."""
    core = leading(term=3)
    earlier = Holder(term=2, leader_id=OTHER, address="b:1")
    (effect,) = core.on_lease_read(reading(earlier, term=2, in_sync={"other-store"}), 5.0)
    assert isinstance(effect, StepDown)
    core.on_lease_read(reading(earlier, term=2, in_sync={"other-store"}), 6.0)
    assert core.leader == earlier
    assert core.on_lease_read(reading(None, term=2, in_sync={"mine"}), 9.0) == [AcquireLease(4)], (
        "no term is led twice"
    )


def test_process_that_cannot_begin_defers_to_peers_for_one_timeout():
    core = leading(3)
    core.defer_to_peers("DISK_FULL: no room", 10.0)
    core.step_down("no room")
    view = reading(term=3, in_sync={"mine", "other-store"})
    assert core.on_lease_read(view, 10.0) == []
    assert core.on_lease_read(view, 10.0 + TIMEOUT_S - 0.01) == []
    assert mentions(core.why_waiting, "DISK_FULL")
    assert core.wake_at() == 10.0 + TIMEOUT_S
    assert core.on_lease_read(view, 10.0 + TIMEOUT_S) == [AcquireLease(4)], "the others do not lead"


def test_restarted_leader_lets_its_standby_go_first():
    """It restarts within its own lease, and would otherwise acquire before the standby."""
    follower, restarted = make(), started()
    dead = Holder(term=3, leader_id=OTHER)
    view = reading(dead, term=3, in_sync={"mine", "other-store"})
    follower.on_lease_read(view, 0.0)
    follower.replica.leader_seen_at = 10.0
    restarted.on_lease_read(view, 11.0)
    free = reading(term=3, in_sync={"mine", "other-store"})
    at_end = 10.0 + TIMEOUT_S
    assert restarted.on_lease_read(free, at_end) == []
    assert mentions(restarted.why_waiting, "started")
    assert follower.on_lease_read(free, at_end) == [AcquireLease(4)]
    assert restarted.on_lease_read(free, 11.0 + TIMEOUT_S) == [AcquireLease(4)], (
        "no standby took over"
    )


def first_acquire_at(core: LeaseCore, lease_ends_at: float) -> float:
    """Returns when a core first tries to lead as a dead leader's lease expires."""
    while True:
        now = core.wake_at()
        assert core.tick(now) == [ReadLease()]
        left_s = max(lease_ends_at - now, 0.0)
        view = LeaseReading(
            holder=Holder(term=3, leader_id=OTHER) if left_s else None, term=3, asked_at=now,
            in_sync=frozenset({"mine", "other-store"}), remaining_s=left_s,
        )  # fmt: skip
        if core.on_lease_read(view, now) in ([AcquireLease(4)], [AskPeers()]):
            return now


@pytest.mark.parametrize("stream_stays_open", [False, True])
def test_standby_acquires_first_however_long_the_leader_takes_to_restart(stream_stays_open: bool):
    """The leader may return before its lease expires, just after, or much later."""
    died_at = 10.0
    for renewed_at, follows_from, tenths in product((9.0, 9.5, 9.9), (0.0, 9.9), range(1, 60)):
        follower, restarted = started(now=follows_from), started(now=died_at + tenths / 10)
        follower.replica.leader_seen_at = died_at if stream_stays_open else None
        assert first_acquire_at(follower, renewed_at + TIMEOUT_S) <= died_at + TIMEOUT_S
        assert (
            first_acquire_at(restarted, renewed_at + TIMEOUT_S) == died_at + tenths / 10 + TIMEOUT_S
        )


every_memory = pytest.mark.parametrize(
    "view",
    [
        reading(),
        reading(term=1, in_sync={"mine"}),
        reading(term=1, in_sync={"mine", "x"}),
        reading(term=1, in_sync={"x"}),
    ],
    ids=["empty", "lists only us", "lists both", "lists the other"],
)


@every_memory
@pytest.mark.parametrize(
    "answer",
    [
        None,
        peer((1, 11), "c:1"),
        peer((2, 5), "c:1"),
        peer((0, 0), "c:1", standing=Standing.LOADING),
    ],
    ids=["silent", "more rounds", "a later term", "loading"],
)
def test_a_new_process_waits_for_a_peer_that_may_have_more_rounds(view, answer):
    core = started(peers=("b:1", "c:1"))
    answers = [peer((1, 9)), *filter(None, [answer])]
    assert survey(core, view, *answers) == [AskPeers()]
    assert mentions(core.why_waiting, "c:1", "`diloco promote --lost-hub --address a:1`")
    assert "b:1" not in core.why_waiting
    assert core.promotion_refusal(view, answers, 50.0, has_cut=True) is None


@every_memory
@pytest.mark.parametrize(
    "answer", [peer((1, 10)), peer((1, 9)), peer((0, 0), standing=Standing.EMPTY)]
)
def test_a_new_process_leads_once_no_peer_has_more_rounds(view, answer):
    assert survey(started(), view, answer) == [AcquireLease(2, surveyed_term=view.term)]


@every_memory
@pytest.mark.parametrize(
    ("position", "stated", "is_intact", "leads"),
    [
        ((1, 11), {}, True, True),
        ((1, 11), {}, False, False),
        ((1, 11), {"copied_to": frozenset({"x"})}, True, False),
        ((1, 11), {"standing": Standing.LOADING}, True, False),
        ((1, 12), {}, True, False),
        ((2, 11), {}, True, False),
    ],
)
def test_a_survey_passes_only_over_a_round_that_has_waited_for_this_store(
    view, position, stated, is_intact, leads
):
    core = started()
    core.replica.is_intact = is_intact
    answer = peer(position, **{"copied_to": frozenset({"mine"}), **stated})
    assert isinstance(survey(core, view, answer)[0], AcquireLease) == leads


def test_a_peer_that_leads_without_the_lease_wins_a_survey():
    core = started()
    leads = Holder(term=1, leader_id=OTHER, address="b:1")
    assert survey(core, reading(), peer((1, 10), leads=leads)) == [AskPeers()]
    assert core.leader == leads


@pytest.mark.parametrize("answer", [peer((0, 0), standing=Standing.UNKNOWN), peer((1, 30))])
def test_a_store_that_redis_excludes_does_not_lead_past_signs_of_more_rounds(answer):
    """The listed store may have been replaced, or ours may hold a term that was never served."""
    core = started()
    core.replica.position = (2, 10)
    assert survey(core, reading(term=1, in_sync={"x"}), answer) == [AskPeers()]
    assert mentions(core.why_waiting, "b:1", "diloco promote")


@pytest.mark.parametrize(("global_step", "leads"), [(0, True), (10, False)])
def test_a_store_with_only_the_seed_leads_if_the_listed_store_is_empty(global_step, leads):
    """The listed store waits for this one, so no other synchronizer could lead."""
    core = started(peers=("b:1", "c:1"))
    core.replica.position = (1, global_step)
    listed = peer((0, 0), standing=Standing.EMPTY)
    unknown = peer((0, 0), "c:1", standing=Standing.UNKNOWN)
    effects = survey(core, reading(term=2, in_sync={"x"}), listed, unknown)
    assert isinstance(effects[0], AcquireLease) == leads


def test_a_survey_is_void_once_another_term_has_begun():
    core = started()
    core.on_lease_read(reading(term=1, in_sync={"x"}), 0.0)
    assert core.on_lease_read(reading(term=1, in_sync={"x"}), TIMEOUT_S) == [AskPeers()]
    core.on_peers([peer((1, 10))], TIMEOUT_S)
    assert core.on_lease_read(reading(term=2, in_sync={"x"}), 50.0) == [AskPeers()]


def test_a_process_neither_leads_nor_reports_a_position_before_its_store_is_loaded():
    core = make()
    core.replica.is_loaded = False
    assert core.on_lease_read(reading(term=1, in_sync={"mine"}), 0.0) == []
    assert core.standing is Standing.LOADING


@pytest.mark.parametrize(
    ("answers", "effect"),
    [
        ([], AcquireLease(1, surveyed_term=0)),
        ([peer((0, 0), standing=Standing.LOADING)], AskPeers()),
        ([peer((1, 0))], AskPeers()),
    ],
)
def test_a_new_run_begins_without_its_standby_unless_that_may_hold_a_run(answers, effect):
    core = started()
    core.replica.position = (0, 0)
    assert survey(core, reading(), *answers) == [effect]


@pytest.mark.parametrize(("uptime_s", "effect"), [(1.0, AskPeers()), (500.0, AcquireLease(2))])
def test_a_standby_trusts_a_promoted_replica_but_no_restarted_redis(uptime_s, effect):
    view = replace(reading(term=1, in_sync={"mine", "x"}), uptime_s=uptime_s)
    assert make().on_lease_read(view, 0.0) == [effect]


@pytest.mark.parametrize(("remaining_s", "effect"), [(2.0, AskPeers()), (3.5, AcquireLease(2))])
def test_only_a_lease_that_was_renewed_after_a_restart_of_redis_is_live(remaining_s, effect):
    core = make()
    held = reading(Holder(term=1, leader_id=OTHER), term=1, in_sync={"mine", "x"})
    core.on_lease_read(replace(held, remaining_s=remaining_s, uptime_s=1.0), 0.0)
    assert core.on_lease_read(replace(held, holder=None, uptime_s=6.0), 5.0) == [effect]


def test_a_live_lease_does_not_vouch_for_a_store_that_deferred_its_syncs():
    """A power cut may have taken rounds from it."""
    core = started()
    core.replica.is_intact = False
    core.on_lease_read(reading(Holder(term=1, leader_id=OTHER), term=1, in_sync={"mine"}), 0.0)
    assert core.on_lease_read(reading(term=1, in_sync={"mine"}), TIMEOUT_S) == [AskPeers()]


def test_a_leader_that_yields_only_reads_its_lease_and_so_loses_it():
    core = leading()
    core.yields = True
    assert core.tick(1.0) == [ReadLease()]
    ours = reading(Holder(term=3, leader_id=ME), term=3, at=1.0)
    core.on_lease_read(replace(ours, remaining_s=TIMEOUT_S - 1.0), 1.0)
    assert not core.holds(TIMEOUT_S)
    core.yields = False
    assert core.tick(TIMEOUT_S) == [RenewLease()]


def test_the_notices_of_a_stalled_leader_do_not_hold_back_a_standby_that_would_do_better():
    core = make()
    free = reading(term=4, in_sync={"mine", "x"})
    core.on_lease_read(free, 0.0)
    assert core.is_electable(1.0)
    assert not core.is_electable(TIMEOUT_S), "Redis has not answered since"
    core.replica.leader_seen_at = 10.0
    assert core.on_lease_read(free, 10.0) == []
    core.replica.offers_to_lead = True
    assert core.on_lease_read(free, 10.0) == [AcquireLease(5)]
