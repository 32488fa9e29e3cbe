"""One conformance suite for both lease stores: in memory, and in a real Redis."""

import asyncio
import functools
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.membership.redis_client import MAX_TERM
from synchronizer_server.membership.redis_lease import LeaseView
from tests.support.synchronizer.lease_stores import (
    LONG_S,
    LeaseStoreFixture,
    claim_of,
    lease_store_in,
    prolong,
    take,
)
from tests.support.synchronizer.redis_server import RedisServer, running_redis

NOTHING = LeaseView(holder=None, address="", remaining_s=0.0, term=0, in_sync=None)


@pytest.fixture(scope="module")
def redis_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    with running_redis(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest_asyncio.fixture(params=["memory", pytest.param("redis", marks=pytest.mark.redis)])
async def lease_store(request: pytest.FixtureRequest) -> AsyncIterator[LeaseStoreFixture]:
    is_memory = request.param == "memory"
    server = None if is_memory else request.getfixturevalue("redis_server")
    async with lease_store_in(server) as made:
        yield made


pytestmark = pytest.mark.asyncio


async def test_a_new_lease_store_has_no_state(lease_store: LeaseStoreFixture) -> None:
    assert await lease_store.lease().read() == NOTHING


async def test_the_first_candidate_acquires_the_lease_and_all_clients_see_it(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 3)
    taken = await take(lease_store.lease(), claim)
    seen = await lease_store.lease().read()
    for view in (taken, seen):
        assert (view.holder, view.address, view.term) == (claim, "a:1", 3)
        assert view.in_sync == {"a"}, "the store of the leader"
        assert 0 < view.remaining_s <= LONG_S


async def test_a_signature_and_odd_texts_come_back_byte_for_byte(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, MAX_TERM, "leader é:{}\"'\\ *")
    view = await take(lease_store.lease(), claim)
    assert view.holder == claim
    assert view.term == MAX_TERM
    odd = ['é"\\[]', "b:{}"]
    assert await lease_store.lease().set_in_sync(claim, odd, revision=1)
    assert (await lease_store.lease().read()).in_sync == frozenset(odd)


async def test_a_claim_without_a_signature_is_kept_as_it_is(lease_store: LeaseStoreFixture) -> None:
    claim = claim_of(lease_store, 1).signed_with(b"")
    assert (await take(lease_store.lease(), claim)).holder == claim


async def test_a_held_lease_cannot_be_acquired_by_another_claim(
    lease_store: LeaseStoreFixture,
) -> None:
    first = claim_of(lease_store, 1)
    await take(lease_store.lease(), first)
    await lease_store.lease().set_in_sync(first, ["b"], revision=1)
    view = await take(lease_store.lease(), claim_of(lease_store, 2, "b"))
    assert (view.holder, view.term, view.in_sync) == (first, 1, {"b"})
    view = await prolong(lease_store.lease(), claim_of(lease_store, 2, "b"))
    assert (view.holder, view.term) == (first, 1)


async def test_claims_that_differ_in_one_field_are_different_holders(
    lease_store: LeaseStoreFixture,
) -> None:
    first = claim_of(lease_store, 5)
    await take(lease_store.lease(), first)
    for other in (
        claim_of(lease_store, 5, "b"),
        claim_of(lease_store, 6),
        claim_of(lease_store, 5).signed_with(b"another"),
    ):
        assert (await prolong(lease_store.lease(), other)).holder == first
        assert not await lease_store.lease().set_in_sync(other, ["x"], revision=1)
        await lease_store.lease().release(other)
    view = await lease_store.lease().read()
    assert (view.holder, view.in_sync) == (first, {"a"})


async def test_only_a_standby_in_sync_follows_and_only_with_a_higher_term(
    lease_store: LeaseStoreFixture,
) -> None:
    first = claim_of(lease_store, 4)
    await take(lease_store.lease(), first)
    await lease_store.lease().set_in_sync(first, ["b"], revision=1)
    lease_store.run_out()
    assert (await take(lease_store.lease(), claim_of(lease_store, 5, "c"))).holder is None
    for term in (3, 4):
        assert (await take(lease_store.lease(), claim_of(lease_store, term, "b"))).holder is None
    view = await lease_store.lease().read()
    assert (view.term, view.in_sync) == (4, {"b"}), "what is refused changes nothing"
    second = claim_of(lease_store, 9, "b")
    view = await take(lease_store.lease(), second)
    assert (view.holder, view.term, view.in_sync) == (second, 9, {"b"})


async def test_a_failover_keeps_the_in_sync_set_until_the_new_holder_writes_it(
    lease_store: LeaseStoreFixture,
) -> None:
    """If the new holder dies before it begins its term, another listed store leads."""
    first = claim_of(lease_store, 1)
    await take(lease_store.lease(), first)
    await lease_store.lease().set_in_sync(first, ["a", "b", "c"], revision=17)
    await lease_store.lease().release(first)
    dies = claim_of(lease_store, 2, "b")
    view = await take(lease_store.lease(), dies)
    assert (view.holder, view.term, view.in_sync) == (dies, 2, {"a", "b", "c"})
    assert not await lease_store.lease().set_in_sync(first, ["a"], revision=18), (
        "a term that is over"
    )
    lease_store.run_out()
    third = claim_of(lease_store, 3, "c")
    assert (await take(lease_store.lease(), third)).holder == third
    assert not await lease_store.lease().set_in_sync(dies, ["b"], revision=1)
    assert await lease_store.lease().set_in_sync(third, ["c"], revision=1), "numbers begin anew"
    assert (await lease_store.lease().read()).in_sync == {"c"}
    lease_store.run_out()
    assert (await take(lease_store.lease(), claim_of(lease_store, 4, "b"))).holder is None


async def test_the_standby_id_need_not_be_the_leader_id(lease_store: LeaseStoreFixture) -> None:
    first = claim_of(lease_store, 1)
    await take(lease_store.lease(), first)
    await lease_store.lease().set_in_sync(first, ["standby-1"], revision=1)
    await lease_store.lease().release(first)
    second = claim_of(lease_store, 2, "random")
    assert (await take(lease_store.lease(), second, standby_id="standby-1")).holder == second


async def test_acquiring_a_held_lease_again_extends_it(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 2)
    lease = lease_store.lease()
    await take(lease, claim, timeout_s=100.0)
    await lease.set_in_sync(claim, ["b"], revision=1)
    view = await take(lease, claim, timeout_s=LONG_S)
    assert view.holder == claim
    assert view.remaining_s > 100.0
    assert (view.term, view.in_sync) == (2, {"b"})


async def test_a_renewal_extends_the_lease_and_updates_the_address(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 2)
    lease = lease_store.lease()
    await take(lease, claim, timeout_s=100.0)
    await lease.set_in_sync(claim, ["b"], revision=1)
    view = await lease.renew(claim, address="moved:2", timeout_s=LONG_S, in_sync=["c"], revision=1)
    assert (view.holder, view.address) == (claim, "moved:2")
    assert view.remaining_s > 100.0
    assert view.in_sync == {"b"}, "a renewal writes it only to an emptied store"


async def test_a_lease_runs_out_by_itself_and_its_holder_may_take_it_again(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 2)
    lease = lease_store.lease()
    await take(lease, claim, timeout_s=0.02)
    await lease.set_in_sync(claim, ["b"], revision=1)

    async def is_over() -> bool:
        return (await lease.read()).holder is None

    await until(is_over)
    view = await lease.read()
    assert (view.address, view.remaining_s, view.term, view.in_sync) == ("", 0.0, 2, {"b"})
    view = await prolong(lease, claim)
    assert (view.holder, view.term, view.in_sync) == (claim, 2, {"b"})


async def test_a_holder_that_was_frozen_gets_nothing_once_another_has_followed(
    lease_store: LeaseStoreFixture,
) -> None:
    frozen, follower = lease_store.lease(), lease_store.lease()
    old, new = claim_of(lease_store, 1, "a"), claim_of(lease_store, 2, "b")
    await take(frozen, old, timeout_s=0.02)
    await frozen.set_in_sync(old, ["b"], revision=1)

    async def has_followed() -> bool:
        return (await take(follower, new)).holder == new

    await until(has_followed)
    assert (await prolong(frozen, old)).holder == new
    assert (await take(frozen, old)).holder == new
    assert not await frozen.set_in_sync(old, ["a"], revision=1)
    await frozen.release(old)
    with pytest.raises(DilocoError) as caught:
        await lease_store.membership().mark_seeded(1)
    assert caught.value.reason is Reason.STALE_TERM
    view = await frozen.read()
    assert (view.holder, view.term, view.in_sync) == (new, 2, {"b"})
    lease_store.run_out()
    assert (await prolong(frozen, old)).holder is None, "its term is over, lease or not"


async def test_a_release_frees_the_lease_and_keeps_term_and_in_sync_set(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 7)
    lease = lease_store.lease()
    await take(lease, claim)
    await lease.set_in_sync(claim, ["b"], revision=1)
    await lease.release(claim)
    await lease.release(claim)
    view = await lease.read()
    assert (view.holder, view.term, view.in_sync) == (None, 7, {"b"})
    assert await lease.set_in_sync(claim, ["c"], revision=1), "the term is its own still"


async def test_a_write_that_was_held_up_does_not_undo_a_later_one(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 1)
    lease = lease_store.lease()
    await take(lease, claim)
    assert await lease.set_in_sync(claim, ["a", "b"], revision=7)
    assert await lease.set_in_sync(claim, ["a"], revision=8)
    assert not await lease.set_in_sync(claim, ["a", "b"], revision=7)
    assert (await lease.read()).in_sync == {"a"}
    lease_store.run_out()
    second = claim_of(lease_store, 2, "a")
    await take(lease, second)
    assert await lease.set_in_sync(second, ["a", "c"], revision=1), "numbers begin anew with a term"


async def test_the_winner_of_a_survey_replaces_the_in_sync_set_unless_a_term_began_since(
    lease_store: LeaseStoreFixture,
) -> None:
    lease = lease_store.lease()
    claim = claim_of(lease_store, 9, "b")
    acquire = functools.partial(
        lease.acquire, claim, address="b:1", timeout_s=LONG_S, standby_id="b"
    )
    assert (await acquire()).holder is None, "an empty lease store vouches for no store"
    await take(lease, claim_of(lease_store, 4))
    assert (await acquire(surveyed_term=4)).holder != claim, "the lease is held"
    lease_store.run_out()
    assert (await acquire(surveyed_term=3)).holder is None
    view = await acquire(surveyed_term=4)
    assert (view.holder, view.in_sync) == (claim, {"b"})


async def test_a_renewal_corrects_an_in_sync_set_of_an_earlier_revision(
    lease_store: LeaseStoreFixture,
) -> None:
    """The lease store has restarted with old data of the same term."""
    lease = lease_store.lease()
    claim = claim_of(lease_store, 4)
    await take(lease, claim)
    assert await lease.set_in_sync(claim, ["a", "b"], revision=2)
    assert (await prolong(lease, claim, in_sync=("a",), revision=2)).in_sync == {"a", "b"}
    assert (await prolong(lease, claim, in_sync=("a",), revision=3)).in_sync == {"a"}


async def test_an_empty_in_sync_set_differs_from_no_state(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 1)
    lease = lease_store.lease()
    await take(lease, claim)
    await lease.set_in_sync(claim, [], revision=1)
    await lease.release(claim)
    assert (await lease.read()).in_sync == frozenset()
    assert (await take(lease, claim_of(lease_store, 2, "b"))).holder is None
    lease_store.empty()
    assert await lease.read() == NOTHING
    second = claim_of(lease_store, 2, "b")
    assert (await take(lease, second)).holder == second


async def test_a_forced_promotion_deposes_only_a_holder_of_a_lower_term(
    lease_store: LeaseStoreFixture,
) -> None:
    """The old in-sync set is replaced, and the old leader's delayed writes are rejected."""
    hub, promoted = lease_store.lease(), lease_store.lease()
    old, new = claim_of(lease_store, 3), claim_of(lease_store, 7, "b")
    await take(hub, old)
    renewal = {"address": "b:1", "timeout_s": LONG_S, "in_sync": ["b"], "revision": 0}
    assert (await promoted.renew(new, **renewal)).holder == old, "a renewal as such deposes nobody"
    view = await promoted.renew(new, **renewal, deposes=True)
    assert (view.holder, view.term, view.in_sync) == (new, 7, {"b"})
    back = {"address": "a:1", "timeout_s": LONG_S, "in_sync": ["a"], "revision": 9}
    assert (await hub.renew(old, **back, deposes=True)).holder == new
    assert not await hub.set_in_sync(old, ["a"], revision=9)
    same = claim_of(lease_store, 7, "c")
    assert (await hub.renew(same, **back, deposes=True)).holder == new, "nor in the same term"


async def test_the_next_renewal_refills_an_emptied_lease_store(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 3)
    lease = lease_store.lease()
    await take(lease, claim)
    lease_store.empty()
    view = await prolong(lease, claim, in_sync=("b", "c"))
    assert (view.holder, view.term, view.in_sync) == (claim, 3, {"b", "c"})
    assert view.remaining_s > 0
    with pytest.raises(DilocoError):
        await lease_store.membership().mark_seeded(2)


async def test_a_write_delayed_past_an_emptying_does_not_undo_a_renewal(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 3)
    await take(lease_store.lease(), claim, standby_id="a")
    assert await lease_store.lease().set_in_sync(claim, ["a"], revision=5)
    lease_store.empty()
    assert (await prolong(lease_store.lease(), claim, in_sync=("a",), revision=5)).holder == claim
    assert not await lease_store.lease().set_in_sync(claim, ["a", "b"], revision=4)
    assert (await lease_store.lease().read()).in_sync == frozenset({"a"})
    assert await lease_store.lease().set_in_sync(claim, ["a", "c"], revision=6)


async def test_an_emptied_lease_store_accepts_the_in_sync_set_without_a_lease(
    lease_store: LeaseStoreFixture,
) -> None:
    claim = claim_of(lease_store, 3)
    lease = lease_store.lease()
    await take(lease, claim)
    lease_store.empty()
    assert await lease.set_in_sync(claim, ["b"], revision=1)
    view = await lease.read()
    assert (view.holder, view.term, view.in_sync) == (None, 3, {"b"})
    assert not await lease.set_in_sync(claim_of(lease_store, 2), ["x"], revision=1)
    assert not await lease.set_in_sync(claim_of(lease_store, 4), ["x"], revision=1)


async def test_two_contenders_race_and_exactly_one_wins_each_term(
    lease_store: LeaseStoreFixture,
) -> None:
    lease = {name: lease_store.lease() for name in "ab"}
    winners = []
    for term in range(1, 201):
        claims = {name: claim_of(lease_store, term, name) for name in "ab"}
        names = "ab" if term % 2 else "ba"
        views = await asyncio.gather(*(take(lease[x], claims[x]) for x in names))
        won = [x for x, view in zip(names, views, strict=True) if view.holder == claims[x]]
        assert len(won) == 1, f"term {term}: {won}"
        (winner,) = won
        assert {view.holder for view in views} <= {claims[winner]}, "both hear who won"
        assert all(view.term == term for view in views)
        winners.append(winner)
        assert await lease[winner].set_in_sync(claims[winner], ["a", "b"], revision=1)
        await lease[winner].release(claims[winner])
    assert set(winners) == {"a", "b"}
