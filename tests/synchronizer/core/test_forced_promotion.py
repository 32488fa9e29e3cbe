"""Forced promotion: when it is allowed, how long it holds, and when it ends."""

import pytest

from decoupled_diloco.errors import Reason
from synchronizer_server.core.election import (
    SPREAD,
    TERM_GAP,
    AcquireLease,
    AskPeers,
    Candidate,
    Holder,
    Lead,
    LeaseCore,
    LeaseReading,
    Peer,
    PersistPromotion,
    ReadLease,
    RenewLease,
    Role,
    StepDown,
)

TIMEOUT_S = 4.0
ME, HUB = "me", "hub"
FORCED = 2 + TERM_GAP
HUB_LEADS = Holder(term=2, leader_id=HUB, address="hub:1")


def make(*, forced_term: int = 0) -> LeaseCore:
    candidate = Candidate(
        run_id="run", store_id="mine", leader_id=ME, address="far:1", key=b"", timeout_s=TIMEOUT_S
    )
    core = LeaseCore(candidate, ("hub:1",), now=0.0, forced_term=forced_term)
    core.replica.position = (2, 10)
    core.replica.is_loaded = True
    return core


def following() -> LeaseCore:
    """A standby that has caught up with the hub's leader."""
    core = make()
    core.replica.is_intact = True
    core.on_lease_read(reading(HUB_LEADS, term=2, in_sync={"hub", "mine"}), -TIMEOUT_S)
    return core


def reading(
    holder: Holder | None = None, *, term: int, in_sync: set[str] | None = None
) -> LeaseReading:
    ids = None if in_sync is None else frozenset(in_sync)
    return LeaseReading(holder=holder, term=term, in_sync=ids, asked_at=9.0)


def promoted(draw: int = 7) -> LeaseCore:
    core = make()
    core.on_claim(HUB_LEADS)
    (keep,) = core.force_promotion(draw)
    assert isinstance(keep, PersistPromotion)
    assert core.on_promotion_persisted(keep.term) == [Lead(keep.term)]
    core.on_promoted_term_begun()
    return core


def test_forced_term_skips_a_gap_and_is_led_only_once_persisted():
    core = make()
    core.on_claim(Holder(term=5, leader_id=HUB))
    assert core.force_promotion(SPREAD - 1) == [PersistPromotion(5 + TERM_GAP + SPREAD - 1)]
    assert core.role is Role.FOLLOWING
    assert not core.may_publish(1.0)
    assert core.on_lease_read(reading(term=5, in_sync={"mine"}), 1.0) == [], (
        "no lease request meanwhile"
    )
    core.on_promotion_persisted(5 + TERM_GAP + SPREAD - 1)
    assert core.is_forced
    assert core.may_publish(1000.0)
    assert not core.holds(1.0), "it is no lease"


def test_independent_promotions_get_different_terms():
    assert promoted(1).term != promoted(2).term


def test_forced_leader_stays_and_asks_peers_while_the_lease_is_not_granted():
    core = promoted()
    assert core.on_no_answer(1.0) == [AskPeers()]
    assert core.on_no_answer(2.0) == [], "one question at a time"
    core.on_peers([Peer(address="hub:1", position=(2, 30), leads=HUB_LEADS)], 2.5)
    assert core.on_lease_read(reading(HUB_LEADS, term=2, in_sync={"hub"}), 3.0) == [AskPeers()]
    assert core.is_forced
    assert core.tick(core.wake_at()) == [RenewLease()]


def test_promotion_ends_once_the_lease_is_granted_and_that_is_persisted():
    core = promoted()
    ours = Holder(term=core.term, leader_id=ME)
    assert core.on_lease_read(reading(ours, term=core.term, in_sync={"mine"}), 9.0) == [
        PersistPromotion(0)
    ]
    assert core.is_forced, "it holds until its end is persisted"
    assert core.on_promotion_persisted(0) == []
    assert not core.is_forced
    assert core.holds(9.0)
    assert core.role is Role.LEADING


@pytest.mark.parametrize("more", [0, 1])
def test_claim_of_the_same_or_a_higher_term_ends_the_promotion(more: int):
    core = promoted()
    other = Holder(term=core.term + more, leader_id="elsewhere")
    down, keep = core.on_claim(other)
    assert isinstance(down, StepDown)
    assert keep == PersistPromotion(0)
    assert core.role is Role.FOLLOWING


def test_higher_term_in_the_lease_store_ends_the_promotion():
    core = promoted()
    down, keep = core.on_lease_read(reading(term=core.term + 1, in_sync={"hub"}), 9.0)
    assert isinstance(down, StepDown)
    assert keep == PersistPromotion(0)


def test_claim_received_while_persisting_voids_the_promotion():
    core = make()
    (keep,) = core.force_promotion(0)
    assert isinstance(keep, PersistPromotion)
    assert core.on_claim(Holder(term=keep.term, leader_id="elsewhere")) == [PersistPromotion(0)]
    assert core.on_promotion_persisted(keep.term) == []
    assert core.role is Role.FOLLOWING


def test_the_next_process_on_the_store_leads_again_in_a_later_term_while_the_hub_is_away():
    core = make(forced_term=FORCED)
    core.replica.begun_term = FORCED
    assert core.on_no_answer(1.0) == [PersistPromotion(FORCED + 1)]
    assert core.on_promotion_persisted(FORCED + 1) == [Lead(FORCED + 1)]
    core = make(forced_term=FORCED)
    assert core.on_lease_read(reading(HUB_LEADS, term=2, in_sync={"hub"}), 1.0) == [
        PersistPromotion(FORCED + 1)
    ]


@pytest.mark.parametrize(
    "what",
    ["confirmed", "a later term in the lease store", "a later claim", "a later term followed"],
)
def test_restarted_process_ignores_a_promotion_that_has_ended(what: str):
    core = make(forced_term=FORCED)
    view = reading(term=2, in_sync={"hub"})
    expected = [PersistPromotion(0)]
    if what == "confirmed":
        view = reading(term=FORCED, in_sync={"mine"})
    elif what == "a later term in the lease store":
        view = reading(term=FORCED + 1, in_sync={"hub"})
    elif what == "a later claim":
        assert core.on_claim(Holder(term=FORCED + 1, leader_id=HUB)) == [PersistPromotion(0)]
        expected = []
    else:
        core.replica.begun_term = FORCED + 1
    assert core.on_lease_read(view, 1.0) == expected
    assert core.role is Role.FOLLOWING


def test_promotion_waits_for_a_complete_store_that_can_begin():
    core = make(forced_term=TERM_GAP)
    core.replica.position = (0, 0)
    assert core.on_no_answer(1.0) == []
    assert "complete copy" in core.why_waiting
    core.replica.position = (2, 10)
    core.defer_to_peers("DISK_FULL", 1.0)
    assert core.on_no_answer(2.0) == []
    assert "DISK_FULL" in core.why_waiting
    assert core.on_no_answer(1.0 + TIMEOUT_S) == [PersistPromotion(TERM_GAP + 1)]


def test_forced_term_is_not_announced_before_the_store_begins_it():
    core = make()
    (keep,) = core.force_promotion(0)
    assert isinstance(keep, PersistPromotion)
    core.on_promotion_persisted(keep.term)
    assert core.is_forced
    assert not core.may_announce
    assert core.tick(0.0) == [ReadLease()], "a renewal would announce the term"
    core.on_lease_read(reading(HUB_LEADS, term=2, in_sync={"hub"}), 0.5)
    core.on_promoted_term_begun()
    assert core.may_announce
    assert core.tick(core.wake_at()) == [RenewLease()]


def test_a_term_that_could_not_begin_leaves_nothing():
    core = following()
    core.on_claim(HUB_LEADS)
    (keep,) = core.force_promotion(0)
    assert isinstance(keep, PersistPromotion)
    core.on_promotion_persisted(keep.term)
    core.step_down("DISK_FULL")
    assert core.promotion.void() == [PersistPromotion(0)]
    core.on_lease_read(reading(HUB_LEADS, term=2, in_sync={"hub", "mine"}), 1.0)
    assert core.leader == HUB_LEADS
    assert core.on_lease_read(reading(term=2, in_sync={"hub", "mine"}), 9.0) == [AcquireLease(3)]


def test_failed_write_keeps_the_earlier_promotion():
    core = make(forced_term=FORCED)
    assert core.on_no_answer(1.0) == [PersistPromotion(FORCED + 1)]
    core.on_promotion_not_persisted("no room")
    assert core.on_no_answer(2.0) == [PersistPromotion(FORCED + 1)], "tried again"
    assert core.on_promotion_persisted(FORCED + 1) == [Lead(FORCED + 1)]


def test_promotion_that_cannot_be_persisted_is_not_led():
    core = make()
    core.force_promotion(0)
    assert core.on_promotion_not_persisted("no room") == []
    assert core.role is Role.FOLLOWING
    assert core.on_no_answer(1.0) == [AskPeers()]
    assert not core.is_forced


def test_store_in_sync_before_a_promotion_asks_peers_instead_of_acquiring():
    """The lease store still lists it, but leading would discard all rounds merged since."""
    core = following()
    core.on_claim(Holder(term=FORCED, leader_id="promoted"))
    assert core.on_lease_read(reading(term=2, in_sync={"mine"}), 1.0) == [AskPeers()]
    leads = Holder(term=FORCED, leader_id="promoted", address="far:1")
    core.on_peers([Peer(address="hub:1", position=(FORCED, 12), leads=leads)], 2.0)
    assert core.leader == leads
    told = reading(term=FORCED, in_sync={"mine"})
    assert core.on_lease_read(told, 9.0) == [AcquireLease(FORCED + 1)], "Redis knows the term"


def test_peers_are_asked_for_the_leader_address_while_the_lease_store_is_down():
    core = make()
    assert core.on_no_answer(0.0) == [AskPeers()], "a restarted standby knows no leader"
    core.on_peers([], 0.5)
    core.on_claim(Holder(term=9, leader_id="promoted"))
    assert core.on_no_answer(1.0) == [AskPeers()]
    core.on_peers([], 1.5)
    core.replica.leader_seen_at = 1.6
    assert core.on_no_answer(2.0) == [], "it replicates from the leader"


@pytest.mark.parametrize(
    ("view", "peers", "has_cut", "reason"),
    [
        (None, [], True, None),
        (None, [], False, Reason.STORE_LOST),
        (None, [Peer(address="hub:1", position=(2, 12))], True, None),
        (
            None,
            [Peer(address="hub:1", position=(2, 12), leads=HUB_LEADS)],
            True,
            Reason.HUB_ANSWERS,
        ),
        (reading(HUB_LEADS, term=2, in_sync={"hub", "mine"}), [], True, Reason.HUB_ANSWERS),
        (reading(term=2, in_sync={"hub", "mine"}), [], True, Reason.HUB_ANSWERS),
        (reading(term=2, in_sync={"hub"}), [], True, None),
    ],
)
def test_promotion_is_refused_when_unsafe_or_unnecessary(
    view: LeaseReading | None, peers: list[Peer], has_cut: bool, reason: Reason | None
):
    why = following().promotion_refusal(view, peers, 1.0, has_cut=has_cut)
    assert (None if why is None else why[0]) == reason


def test_promotion_is_refused_while_a_leader_replicates_or_we_lead():
    core = make()
    core.replica.leader_seen_at = 1.0
    for at, reason in ((4.9, Reason.HUB_ANSWERS), (5.0, None)):
        why = core.promotion_refusal(None, [], at, has_cut=True)
        assert (None if why is None else why[0]) == reason
    why = promoted().promotion_refusal(None, [], 1.0, has_cut=True)
    assert why is not None
    assert why[0] is Reason.LEADS_ALREADY


def test_leader_without_the_lease_may_be_force_promoted():
    """This is its only way to merge again when Redis and the in-sync standby are both lost."""
    core = make()
    core.on_lease_read(reading(Holder(term=3, leader_id=ME), term=3, in_sync={"mine"}), 0.0)
    assert core.promotion_refusal(None, [], 9.0 + TIMEOUT_S - 0.1, has_cut=True) is not None
    assert core.promotion_refusal(None, [], 9.0 + TIMEOUT_S, has_cut=True) is None
