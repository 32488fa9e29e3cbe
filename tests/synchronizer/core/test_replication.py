"""When a persisted round may be published."""

import pytest

from synchronizer_server.core.events import RoundHeld
from synchronizer_server.core.replication import (
    LEAST_BYTES_PER_S,
    Effect,
    NotifyStandby,
    Release,
    ReplicationCore,
    WriteInSync,
)

ACK_S = 4.0
ME, S = "me", "standby"


def make(mode: str = "one", *, position: int = 10) -> ReplicationCore:
    return ReplicationCore(
        mode=mode, store_id=ME, ack_timeout_s=ACK_S,
        position=position, published=position,
    )  # fmt: skip


def writes(effects: list[Effect]) -> list[set[str]]:
    return [set(e.standby_ids) for e in effects if isinstance(e, WriteInSync)]


def released(effects: list[Effect]) -> list[Release]:
    return [e for e in effects if isinstance(e, Release)]


def alone(mode: str = "one") -> ReplicationCore:
    """Returns a leader whose lease store has confirmed that no other store is in sync."""
    core = make(mode)
    assert writes(core.begin(lease_held=True, now=0.0)) == [{ME}]
    core.on_written({ME}, True, lease_held=True, now=0.0)
    return core


def backed(mode: str = "one") -> ReplicationCore:
    """A leader with a standby in sync."""
    core = alone(mode)
    core.on_connected(S, lease_held=True, now=0.0)
    assert writes(core.on_acked(S, 10, lease_held=True, now=0.0)) == [{ME, S}]
    effects = core.on_written({ME, S}, True, lease_held=True, now=0.0)
    assert NotifyStandby(S, True) in effects
    return core


def test_caught_up_standby_counts_as_in_sync_before_the_write_is_confirmed():
    core = alone()
    assert writes(core.on_connected(S, lease_held=True, now=0.0)) == []
    assert core.may_be_in_sync == set()
    assert writes(core.on_acked(S, 9, lease_held=True, now=0.0)) == []
    assert writes(core.on_acked(S, 10, lease_held=True, now=0.0)) == [{ME, S}]
    assert core.may_be_in_sync == {S}, "the lease store may have it before it answers"
    assert released(core.on_persisted(11, lease_held=True, now=0.0)) == []
    core.on_written({ME, S}, None, lease_held=True, now=0.0)
    assert core.may_be_in_sync == {S}, "a lost answer proves nothing"
    (release,) = released(core.on_acked(S, 11, lease_held=True, now=0.0))
    assert release == Release(11, True, True)


def test_nothing_is_published_before_every_store_that_may_take_over_has_it():
    core = backed()
    effects = core.on_persisted(11, lease_held=True, now=1.0)
    assert released(effects) == []
    assert [e.reason for e in effects if isinstance(e, RoundHeld)] == ["replica"]
    effects = core.on_acked(S, 11, lease_held=True, now=1.1)
    assert released(effects) == [Release(11, True, True)]
    assert RoundHeld("", "") in effects
    assert core.published == 11


def test_lost_standby_is_removed_before_the_round_is_released():
    core = backed()
    core.on_persisted(11, lease_held=True, now=1.0)
    assert writes(core.on_lost(S, lease_held=True, now=1.0)) == [{ME}]
    assert core.may_be_in_sync == {S}
    (release,) = released(core.on_written({ME}, True, lease_held=True, now=1.1))
    assert release == Release(11, True, False)


def test_a_standby_that_is_silent_for_too_long_is_taken_out():
    core = backed()
    core.on_persisted(11, lease_held=True, now=1.0)
    assert writes(core.advance(lease_held=True, now=1.0 + ACK_S - 0.01)) == []
    assert core.wake_at(1.0) == 1.0 + ACK_S
    assert writes(core.advance(lease_held=True, now=1.0 + ACK_S)) == [{ME}]


def test_mode_one_holds_the_round_when_standby_and_lease_store_are_down():
    core = backed("one")
    core.on_persisted(11, lease_held=True, now=1.0)
    core.on_lost(S, lease_held=False, now=1.0)
    for at in range(2, 60):
        assert released(core.on_written({ME}, None, lease_held=False, now=float(at))) == []
        assert released(core.advance(lease_held=False, now=at + 0.99)) == []


def test_mode_one_or_degrade_releases_unsafely_after_the_ack_timeout():
    core = backed("one-or-degrade")
    core.on_persisted(11, lease_held=True, now=1.0)
    core.on_lost(S, lease_held=False, now=1.0)
    core.on_written({ME}, None, lease_held=False, now=1.2)
    assert released(core.advance(lease_held=False, now=1.0 + ACK_S - 0.01)) == []
    (release,) = released(core.advance(lease_held=False, now=1.0 + ACK_S))
    assert release == Release(11, False, False)


def test_the_acknowledgement_of_the_standby_is_enough_without_the_lease():
    core = backed()
    core.on_persisted(11, lease_held=False, now=1.0)
    assert released(core.on_acked(S, 11, lease_held=False, now=1.0)) == [Release(11, True, True)]


def test_without_standby_and_without_lease_it_pauses_until_the_lease_is_back():
    core = alone()
    effects = core.on_persisted(11, lease_held=False, now=1.0)
    assert [e.reason for e in effects if isinstance(e, RoundHeld)] == ["lease"]
    assert released(core.advance(lease_held=True, now=9.0)) == [Release(11, True, False)]


def test_mode_off_publishes_at_once_and_counts_unsafe_rounds():
    core = alone("off")
    core.on_connected(S, lease_held=True, now=0.0)
    core.on_acked(S, 10, lease_held=True, now=0.0)
    core.on_written({ME, S}, True, lease_held=True, now=0.0)
    assert released(core.on_persisted(11, lease_held=True, now=0.0)) == [Release(11, False, False)]
    assert core.lag == 1
    core.on_acked(S, 11, lease_held=True, now=0.0)
    assert core.lag == 0


def test_stale_read_never_removes_a_store_from_the_in_sync_set():
    core = backed()
    core.on_stored_in_sync({ME})
    assert core.may_be_in_sync == {S}
    assert writes(core.advance(lease_held=True, now=1.0)) == [{ME, S}]


@pytest.mark.parametrize("are_shards_serving", [True, False])
def test_stale_read_never_brings_back_a_store_that_lacks_a_published_round(are_shards_serving):
    core, at = backed(), {"lease_held": True, "now": 1.0}
    core.on_persisted(11, **at)
    assert writes(core.on_lost(S, **at)) == [{ME}]
    core.on_connected(S, **at)
    assert released(core.on_written({ME}, True, **at)) == [Release(11, True, False)]
    core.on_impaired("shards", is_impaired=not are_shards_serving, **at)
    core.on_stored_in_sync({ME, S})
    assert core.members == set(), "a renewal writes these into an emptied lease store"
    assert writes(core.advance(**at)) == [{ME}]
    core.on_written({ME}, True, **at)
    assert writes(core.on_acked(S, 11, **at)) == [{ME, S}]


def test_in_sync_set_is_rewritten_to_an_emptied_lease_store():
    core = backed()
    core.on_stored_in_sync(None)
    assert writes(core.advance(lease_held=True, now=1.0)) == [{ME, S}]


def test_write_revisions_increase():
    core = backed()
    first = core.revision
    core.on_stored_in_sync(None)
    (write,) = [e for e in core.advance(lease_held=True, now=1.0) if isinstance(e, WriteInSync)]
    assert write.revision > first


def test_an_acknowledgement_of_what_is_not_persisted_here_is_ignored():
    core = alone()
    core.on_connected(S, lease_held=True, now=0.0)
    core.on_acked(S, 99, lease_held=True, now=0.0)
    assert core.standbys[S].acked == -1


def test_a_standby_that_comes_back_must_catch_up_first():
    core = backed()
    core.on_lost(S, lease_held=True, now=1.0)
    core.on_written({ME}, True, lease_held=True, now=1.0)
    core.on_persisted(11, lease_held=True, now=1.0)
    effects = core.on_connected(S, lease_held=True, now=2.0)
    assert writes(effects) == []
    assert NotifyStandby(S, False) in effects
    assert writes(core.on_acked(S, 11, lease_held=True, now=2.5)) == [{ME, S}]


def test_standbys_that_come_and_never_return_are_forgotten():
    """Ids may change with every connection. Only standbys that may take over are kept."""
    core = backed()
    core.on_lost(S, lease_held=True, now=0.0)
    for i in range(1000):
        core.on_connected(f"stranger-{i}", lease_held=True, now=0.0)
        core.on_lost(f"stranger-{i}", lease_held=True, now=0.0)
    assert set(core.standbys) == {S, "stranger-999"}
    assert len(core.notified) <= len(core.standbys)
    assert core.may_be_in_sync == {S}, "no lease store has confirmed that it is out"


def test_in_sync_set_is_not_written_before_the_store_begins_the_term():
    """The previous in-sync stores can still lead if our store cannot begin."""
    core = make()
    core.on_stored_in_sync({ME, S})
    assert core.advance(lease_held=True, now=0.0) == []
    assert core.may_be_in_sync == {S}, "the lease store names it still"
    assert not core.begun


def test_term_is_served_once_its_in_sync_set_is_confirmed():
    core = make()
    core.on_stored_in_sync({ME, S})
    (write,) = core.begin(lease_held=True, now=0.0)
    assert write == WriteInSync(frozenset({ME}), 1)
    assert core.is_writing
    for answer, at in ((None, 1.0), (False, 3.0)):
        core.on_written({ME}, answer, lease_held=True, now=at)
        assert not core.begun, "an answer that was lost, and a refusal, prove nothing"
        assert core.may_be_in_sync == {S}
        assert core.wake_at(at) == at + ACK_S / 4
        assert writes(core.advance(lease_held=True, now=at + ACK_S / 4)) == [{ME}]
    core.on_written({ME}, True, lease_held=False, now=100.0)
    assert core.begun, "with the lease or without: no other store may take over"
    assert core.may_be_in_sync == set()
    core.on_stored_in_sync(None)
    core.advance(lease_held=True, now=101.0)
    assert core.begun, "what is seen already stays so"


def test_off_begins_at_once_and_one_or_degrade_after_the_time_of_an_acknowledgement():
    core = make("off")
    core.begin(lease_held=False, now=0.0)
    assert core.begun
    core = make("one-or-degrade")
    core.begin(lease_held=True, now=1.0)
    core.on_written({ME}, None, lease_held=False, now=1.0 + 0.9 * ACK_S)
    assert not core.begun
    assert core.wake_at(1.0 + 0.9 * ACK_S) == 1.0 + ACK_S
    core.advance(lease_held=False, now=1.0 + ACK_S)
    assert core.begun


def seconds_in_sync(core: ReplicationCore, received_bytes) -> int | None:
    """Persists a round, and returns the second in which the standby is removed, if within 100."""
    core.on_persisted(11, lease_held=True, now=0.0)
    for second in range(1, 100):
        if (num_bytes := received_bytes(second)) is not None:
            core.on_progressed(S, int(num_bytes), now=second)
        effects = core.advance(lease_held=True, now=second)
        if writes(effects) == [{ME}]:
            return second
        assert released(effects) == []
        assert second < core.wake_at(second) <= second + ACK_S
    return None


@pytest.mark.parametrize("mode", ["one", "one-or-degrade"])
def test_a_standby_stays_in_sync_while_it_receives_a_large_record(mode):
    core = backed(mode)
    assert seconds_in_sync(core, lambda second: 2 * LEAST_BYTES_PER_S * second) is None
    assert released(core.on_acked(S, 11, lease_held=True, now=100.0)) == [Release(11, True, True)]
    core.on_persisted(12, lease_held=True, now=100.0)
    core.on_progressed(S, 0, now=101.0)
    assert core.wake_at(101.0) == 100.0 + ACK_S, "the next record earns its own time"


@pytest.mark.parametrize("mode", ["one", "one-or-degrade"])
@pytest.mark.parametrize(
    ("received_bytes", "expected_s"),
    [
        (lambda second: 1e12 if second <= 10 else None, 10 + ACK_S),
        (lambda second: second, 1 + ACK_S),
        (lambda _: 20 * LEAST_BYTES_PER_S, 20 + ACK_S),
    ],
    ids=["freezes", "trickles", "persists for ever"],
)
def test_progress_keeps_a_standby_in_sync_only_for_a_bounded_time(mode, received_bytes, expected_s):
    assert seconds_in_sync(backed(mode), received_bytes) == expected_s


def test_a_leader_that_hears_no_learner_keeps_a_silent_standby_in_sync():
    core = backed()
    core.on_persisted(11, lease_held=True, now=1.0)
    core.on_impaired("learners", is_impaired=True, lease_held=True, now=2.0)
    assert core.advance(lease_held=True, now=100.0) == []
    assert core.is_unanswered(since=99.0)
    core.on_impaired("learners", is_impaired=False, lease_held=True, now=100.0)
    assert writes(core.advance(lease_held=True, now=100.0 + ACK_S)) == [{ME}]


def test_a_stalled_leader_keeps_a_disconnected_standby_until_it_lacks_a_round():
    core = backed()
    core.is_stalled = True
    assert writes(core.on_lost(S, lease_held=False, now=1.0)) == []
    assert writes(core.on_persisted(11, lease_held=False, now=2.0)) == [{ME}]


def test_only_a_recent_offer_of_a_standby_with_every_published_round_counts():
    core = backed("off")
    core.on_answered(S, offers_to_lead=False, now=1.0)
    assert core.volunteer(since=0.0) == ""
    assert not core.is_unanswered(since=0.0)
    core.on_answered(S, offers_to_lead=True, now=2.0)
    assert [core.volunteer(since=x) for x in (1.0, 3.0)] == [S, ""]
    assert released(core.on_persisted(11, lease_held=True, now=2.0))
    assert core.volunteer(since=1.0) == ""
    assert not alone().is_unanswered(since=1.0), "no standby could take the lease"
