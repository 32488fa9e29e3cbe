"""A round leaves named sources untouched, and they catch up before anything depends on them."""

from dataclasses import replace

import pytest
import zstandard

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.packed_places import PackedPlaces
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataLease, DataRange, NamedSetAside, SourceClaims
from synchronizer_server.core.data.source import SourceLeases
from synchronizer_server.leader.source_totals import describe_sources
from tests.support.core.leases_kit import ONE, TWO, reloaded

WEB = DataSource("web", 8)
CODE = DataSource("code", 1000)


@pytest.fixture
def leases():
    """Learner a holds three leases of ten samples in each source."""
    leases = DataLeases(length=0, lease_length=1)
    for source in (WEB, CODE):
        leases.declare(source)
        for request in "123":
            leases.grant("a", ONE, request, source.name, 10)
    return leases


def commit(leases, step, place, *, is_merged=True):
    named = PackedPlaces.pack({"web": place, "code": place, "unknown": place})
    leases.reported("a", ONE, step, Places((0, 0), named))
    coverage = Coverage(step - 1)
    coverage.on_merged(0, step - is_merged, step)
    return leases.settle(lambda _: coverage, 1)


def count(leases):
    """Returns the merged, leased and free samples of web, on which a later leader must agree."""
    totals = leases.totals_by_source()
    assert reloaded(leases).totals_by_source() == totals
    return totals["web"].merged, totals["web"].leased, totals["web"].free


def of_web(*rows):
    own = (DataLease(lease_id=i, where=DataRange(0, start, stop)) for i, start, stop in rows)
    return [SourceClaims(WEB, tuple(own))]


def test_a_record_renews_only_the_sources_with_a_new_lease(leases):
    web, code = leases.record.sources[1:]
    commit(leases, 1, (2, 14))
    assert count(leases) == (14, 16, 0)
    leases.grant("b", ONE, "1", "web", 5)
    assert count(leases) == (14, 21, 0)
    new_web, new_code = leases.record.sources[1:]
    assert new_web != web
    assert new_code is code


def test_discarded_steps_and_a_death_return_only_the_unmerged_samples(leases):
    commit(leases, 1, (1, 4))
    commit(leases, 2, (2, 11), is_merged=False)
    commit(leases, 3, (2, 13))
    assert count(leases) == (6, 17, 7)
    leases.give_back("a", ONE)
    assert count(leases) == (6, 0, 24)


def test_a_place_in_a_lease_that_was_never_granted_merges_nothing(leases):
    commit(leases, 1, (99, 0))
    assert count(leases) == (0, 30, 0)


def test_a_late_copy_of_a_return_does_not_free_the_next_lease(leases):
    ends = of_web((2, 15, 20), (3, 20, 30))
    leases.take_back("a", ONE, ends)
    assert leases.grant("a", ONE, "4", "web", 8).where == DataRange(0, 15, 23)
    leases.take_back("a", ONE, ends)
    assert count(leases) == (0, 23, 7)


def test_a_join_makes_up_for_a_return_that_no_record_has(leases):
    claims = of_web((1, 0, 10), (2, 10, 15), (4, 15, 23))
    assert leases.why_lost("a", ONE, ONE, claims, may_claim=True) is None
    leases.joined("a", TWO, ONE, claims)
    assert count(leases) == (0, 23, 7)


@pytest.mark.parametrize(
    ("position", "epoch", "start"), [(40, 0, 40), (150, 0, 150), (200, 1, 0), (450, 2, 50)]
)
def test_a_bad_record_in_a_grown_source_is_named_by_the_longer_epochs(position, epoch, start):
    grown = SourceLeases.begin(DataSource("web", 200, growth=((50, 100),)))
    assert grown._locate(DataRange(0, position, position + 1)) == NamedSetAside(
        epoch, start, start + 1, "web"
    )


def test_a_bad_record_is_named_by_its_epoch_and_position(leases):
    for num_steps in (10, 200, 3000):
        leases.failed("a", ONE, [DataRange(0, 19, 20)], num_steps, "web")
    leases.give_back("a", ONE)
    assert commit(leases, 1, (1, 0)) == (NamedSetAside(2, 3, 4, "web"),)
    assert count(leases) == (1, 0, 29)
    assert reloaded(leases).sources["web"].source.set_aside == ((19, 20),)


def test_learners_hear_of_suspects_once_they_lie_in_two_epochs(leases):
    leases.failed("a", ONE, [DataRange(0, 3, 4), DataRange(0, 7, 8)], 10, "web")
    assert leases.announce("web") == WEB
    leases.failed("a", ONE, [DataRange(0, 8, 9)], 20, "web")
    assert leases.announce("web").suspects == ((3, 4), (7, 8), (8, 9))
    assert leases.sources["web"].source == WEB


def test_new_samples_precede_the_reserves_that_were_given_back(leases):
    commit(leases, 1, (1, 4))
    leases.give_back("a", ONE)
    leases.sources["web"].grow(replace(WEB, length=12))
    assert leases.sources["web"].source == WEB, "the script has declared no growth"
    leases.sources["web"].grow(replace(WEB, length=12, may_grow=True))
    assert reloaded(leases).sources["web"].source == replace(WEB, length=12, growth=((4, 8),))


def claims_after_growth(position):
    lease = DataLease(lease_id=4, where=DataRange(0, 40, 50))
    return [SourceClaims(replace(WEB, length=12, growth=((position, 8),)), (lease,))]


def test_a_new_leader_takes_a_growth_that_no_record_has_from_the_claims(leases):
    [claims] = grown = claims_after_growth(30)
    assert leases.why_lost("b", ONE, ONE, grown, may_claim=False) is not None
    assert leases.why_lost("b", ONE, ONE, grown, may_claim=True) is None
    leases.joined("b", TWO, ONE, grown)
    assert leases.sources["web"].source == claims.source
    earlier = of_web((1, 0, 10), (2, 10, 20), (3, 20, 30))
    assert leases.why_lost("a", ONE, ONE, earlier, may_claim=True) is None
    for other in (of_web((5, 30, 40)), claims_after_growth(35)):
        why = leases.why_lost("c", ONE, ONE, other, may_claim=True)
        assert why == "source 'web' has another length or order"


def test_a_claimed_growth_must_not_change_the_samples_of_other_leases(leases):
    assert leases.why_lost("b", ONE, ONE, claims_after_growth(29), may_claim=True)


@pytest.mark.parametrize(
    "plain", [b"a\n", b"a a\n" + bytes(32), b"\xff\n" + bytes(16), bytes(1 << 20)], ids=len
)
def test_invalid_places_are_refused(plain):
    with pytest.raises(ValueError):
        PackedPlaces.read(zstandard.compress(plain))


@pytest.mark.parametrize(("start", "twice"), [(4, 0), (1, 3)], ids=["rightly", "shifted"])
def test_merged_samples_that_are_leased_again_count_as_merged_twice(leases, start, twice):
    """A shifted range leaves every total as it should be. A new leader finds it all the same."""
    commit(leases, 1, (1, 4))
    leases.give_back("a", ONE)
    leases = DataLeases(length=0, lease_length=1, record=leases.record)
    free = leases.sources["web"].free
    free.carve(DataRange(0, 4, 30))
    free.give(DataRange(0, start, start + 26))
    lease = leases.grant("a", ONE, "4", "web", 26)
    commit(leases, 2, (lease.lease_id, lease.where.stop))
    leases.grant("a", ONE, "5", "web", 10)
    sums = describe_sources(leases.totals_by_source(), leases)["named_data"]
    assert sums == {"issued": 70, "merged": 34, "open": 36, "returned": 52, "twice": twice}


def test_the_status_has_a_position_unless_the_data_is_a_mixture():
    leases = DataLeases(length=0, lease_length=1)
    leases.declare(CODE)
    for request in "12":
        leases.grant("a", ONE, request, CODE.name, 10)
    commit(leases, 1, (2, 14))
    assert leases.positions() == {"a": (14, 20)}
    leases.declare(WEB)
    leases.grant("a", ONE, "1", WEB.name, 4)
    assert leases.positions() == {}
