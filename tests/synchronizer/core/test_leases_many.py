"""Claims among thousands of leases use binary search instead of a linear scan."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.free_ranges import FreeRanges
from synchronizer_server.core.data.leases import MAX_UNTRAINED_LEASES, DataLeases
from synchronizer_server.core.data.records import DataLease, DataRange, DataRecord, SourceRecord
from tests.support.core.leases_kit import claimed
from tests.support.messages import mentions

FIRST = Incarnation(1, 1)
NUM_MERGED = 10_000


def test_a_joiner_with_a_thousand_claims_costs_no_walk_through_all_leases(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Claims of merged ranges are allowed, so the event loop has to check every one."""
    merged = SourceRecord(
        source=DataSource("", 0), position=NUM_MERGED, next_lease_id=2, num_merged=NUM_MERGED
    )
    data_leases = DataLeases(length=0, lease_length=10, record=DataRecord(sources=(merged,)))
    for i in range(8 * MAX_UNTRAINED_LEASES):
        assert data_leases.grant(f"learner-{i % 8}", FIRST, f"request-{i}") is not None
    for i in range(0, 8, 2):
        assert data_leases.give_back(f"learner-{i}", FIRST)
    num_compared = 0
    common = DataRange.common

    def counted(self: DataRange, other: DataRange) -> DataRange | None:
        nonlocal num_compared
        num_compared += 1
        return common(self, other)

    monkeypatch.setattr(DataRange, "common", counted)
    claims = [DataLease(lease_id=i, where=DataRange(0, i, i + 1)) for i in range(1, 1025)]
    assert data_leases.why_lost("late", FIRST, None, claimed(claims), may_claim=True) is None
    num_returned = data_leases.totals.returned
    data_leases.joined("late", Incarnation(1, 2), FIRST, claimed(claims))
    assert data_leases.totals.returned == num_returned
    assert num_compared < 10 * len(claims)


def test_one_of_many_leases_of_others_is_found() -> None:
    """Wherever a claim touches what another learner has, it is refused."""
    data_leases = DataLeases(length=0, lease_length=10)
    for i in range(100):
        data_leases.grant(f"learner-{i % 4}", FIRST, f"request-{i}")
    for start in (0, 5, 9, 495, 989, 999):
        claim = DataLease(lease_id=7, where=DataRange(0, start, start + 1))
        why = data_leases.why_lost("late", FIRST, None, claimed([claim]), may_claim=True)
        assert mentions(why, "another learner", "lease 7"), start


@given(
    st.lists(st.integers(0, 59), unique=True),
    st.lists(st.tuples(st.integers(0, 1), st.integers(0, 29), st.integers(1, 12)), max_size=8),
)
def test_free_positions_agree_with_a_set(given_back: list[int], wanted: list[tuple[int, int, int]]):
    """Returning, finding and carving ranges agrees with a plain set of positions."""
    free = FreeRanges(30, epoch=2, position=0)
    positions = {divmod(x, 30) for x in given_back}
    for epoch, start in (divmod(x, 30) for x in given_back):
        free.give(DataRange(epoch, start, start + 1))
    for epoch, start, num in wanted:
        where = DataRange(epoch, start, min(start + num, 30))
        found = {(epoch, x) for part in free.common(where) for x in range(part.start, part.stop)}
        assert found == {x for x in positions if x[0] == epoch and where.start <= x[1] < where.stop}
        free.carve(where)
        positions -= found
        returned = free.returned
        assert {(x.epoch, y) for x in returned for y in range(x.start, x.stop)} == positions
        assert all((a.epoch, a.stop) < (b.epoch, b.start) for a, b in itertools.pairwise(returned))
