"""Learners get data even if nothing is merged, and after a snapshot restore."""

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import (
    MAX_OPEN_LEASES,
    MAX_UNTRAINED_LEASES,
    DataLease,
    DataLeases,
)
from synchronizer_server.core.data.records import DataRange
from tests.support.core.leases_kit import ONE, TWO, claimed, grant, reloaded


def test_learner_at_the_untrained_limit_gets_more_after_reporting_progress():
    data_leases = DataLeases(length=0, lease_length=1)
    for _ in range(MAX_UNTRAINED_LEASES):
        newest = grant(data_leases, "a")
    assert data_leases.grant("a", ONE, "more") is None
    assert not data_leases.is_full("a", ONE), "it waits for its own steps, not for merges"
    assert data_leases.grant("b", ONE, "more") is not None
    data_leases.reported("a", ONE, 1, Places((newest.lease_id, newest.where.stop)))
    assert data_leases.grant("a", ONE, "more") is not None


def train_alone(data_leases: DataLeases, num_leases: int) -> list[DataLease]:
    """Trains a learner without merging any of its work."""
    held = []
    for step in range(1, num_leases + 1):
        lease = grant(data_leases, "a")
        held.append(lease)
        data_leases.reported("a", ONE, step, Places((lease.lease_id, lease.where.stop)))
    return held


def test_learner_without_merges_gets_longer_leases():
    data_leases = DataLeases(length=0, lease_length=2)
    held = train_alone(data_leases, MAX_OPEN_LEASES)
    lengths = [x.where.num_samples for x in held]
    assert set(lengths[:MAX_UNTRAINED_LEASES]) == {2}, "as set, for what a cycle of merges needs"
    assert lengths == sorted(lengths)
    assert sum(lengths) > 64 * MAX_OPEN_LEASES, "a bounded number is enough for very long"
    assert data_leases.grant("a", ONE, "more") is None
    assert data_leases.is_full("a", ONE)
    assert not data_leases.is_full("a", TWO)


def test_a_process_that_joins_again_with_all_leases_used_up_gets_more():
    """None of its work can be merged until it takes another step."""
    data_leases = DataLeases(length=0, lease_length=1)
    claims = train_alone(data_leases, MAX_UNTRAINED_LEASES + 10)
    again = reloaded(data_leases, length=0, lease_length=1)
    assert again.why_lost("a", ONE, ONE, claimed(claims), may_claim=True) is None
    again.joined("a", TWO, ONE, claimed(claims))
    assert again.grant("a", TWO, "more") is not None


def test_long_lease_granted_after_the_last_record_can_be_claimed():
    data_leases = DataLeases(length=0, lease_length=1)
    train_alone(data_leases, MAX_UNTRAINED_LEASES + 200)
    again = reloaded(data_leases, length=0, lease_length=1)
    late = grant(data_leases, "a")
    assert late.where.num_samples > 1
    assert again.why_lost("a", ONE, ONE, claimed([late]), may_claim=True) is None


def test_a_process_that_joined_again_since_the_last_record_keeps_what_it_claims():
    data_leases = DataLeases(length=40, lease_length=4)
    first, second = grant(data_leases, "a"), grant(data_leases, "a")
    again = reloaded(data_leases, length=40, lease_length=4)
    assert again.why_lost("a", TWO, TWO, claimed([first]), may_claim=True) is None
    again.joined("a", Incarnation(2, 3), TWO, claimed([first]))
    assert [x.lease_id for x in again.unnamed.record.leases] == [first.lease_id]
    assert again.unnamed.record.returned == (second.where,)


def back_at_the_cut(**participants: Incarnation) -> tuple[DataLeases, DataLease, DataLease]:
    """Returns a restored run in which ``a`` and ``b`` each had a lease at the cut."""
    data_leases = DataLeases(length=40, lease_length=4)
    leases = grant(data_leases, "a"), grant(data_leases, "b")
    data_leases.restore_snapshot("1.7", 2, participants)
    return reloaded(data_leases, length=40, lease_length=4), *leases


def why_lost(data_leases: DataLeases, held: DataLease, previous: Incarnation, snapshot: str = "",
             current: Incarnation = ONE) -> str:  # fmt: skip
    why = data_leases.why_lost(
        "a", previous, current, claimed([held]), may_claim=True, snapshot=snapshot
    )
    return why or ""


def test_after_a_restore_leases_are_claimed_only_from_the_snapshot():
    data_leases, held, _ = back_at_the_cut(a=ONE, b=ONE)
    later = Incarnation(1, 9)
    assert why_lost(data_leases, held, ONE, "1.7") == ""
    assert why_lost(data_leases, held, ONE, "1.7", current=later) == "", "it was undone"
    assert "was restored to" in why_lost(data_leases, held, ONE)
    assert "was restored to" in why_lost(data_leases, held, later, current=later)
    assert "was not restored" in why_lost(data_leases, held, ONE, "1.8")
    assert "already used" in why_lost(data_leases, held, later, "1.7")
    data_leases.joined("a", Incarnation(2, 2), ONE, claimed([held]))
    assert "already used" in why_lost(data_leases, held, ONE, "1.7")
    assert list(data_leases.went_back.awaited) == ["b"]


def test_after_a_restore_other_leases_are_free_and_can_be_claimed():
    """The holder died, and its lease went to a learner that had not checkpointed yet."""
    data_leases, held, of_dead = back_at_the_cut(a=ONE)
    assert data_leases.unnamed.record.returned == (of_dead.where,)
    again = DataLease(lease_id=3, where=of_dead.where)
    assert why_lost(data_leases, again, ONE, "1.7") == ""
    num_returned = data_leases.totals.returned
    data_leases.joined("a", Incarnation(2, 2), ONE, claimed([held, again]))
    assert data_leases.totals.returned == num_returned
    assert [x.lease_id for x in data_leases.unnamed.record.leases] == [held.lease_id, 3]
    assert data_leases.unnamed.record.returned == ()


def test_checkpoint_that_returns_after_its_leases_were_reclaimed_loses_them():
    data_leases, held, _ = back_at_the_cut(a=ONE, b=ONE)
    assert data_leases.give_back("a", ONE) == held.where.num_samples
    assert "too late" in why_lost(data_leases, held, ONE, "1.7")
    assert data_leases.unnamed.record.returned == (DataRange(0, 0, 4),)


def test_samples_of_discarded_work_are_known_as_trained_until_they_are_merged():
    """Bad data may be the reason that pushes were refused, so a restore must skip it too."""
    leases = DataLeases(length=0, lease_length=4)
    coverage = Coverage()
    for step, trained in ((1, (DataRange(0, 0, 4),)), (2, ())):
        leases.reported("a", ONE, step, Places((grant(leases, "a").lease_id, 4)))
        coverage.on_merged(0, 1, step)
        leases.settle(lambda _: coverage, 1)
        assert leases.unnamed.record.trained == trained


def test_short_returned_ranges_do_not_keep_a_large_batch_from_being_filled():
    leases = DataLeases(length=0, lease_length=1)
    for name in "ab" * MAX_UNTRAINED_LEASES:
        grant(leases, name)
    leases.give_back("a", ONE)
    granted = (
        leases.grant("c", ONE, str(i), num_samples=8192) for i in range(MAX_UNTRAINED_LEASES)
    )
    assert any(lease.where.num_samples == 8192 for lease in granted)
