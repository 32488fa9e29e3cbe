"""One conformance suite for both memberships: in memory, and in a real Redis."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import pytest
import pytest_asyncio

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.membership.base import Membership, MembershipState
from synchronizer_server.membership.redis_client import MAX_TERM
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.messages import raises
from tests.support.synchronizer.lease_stores import (
    LeaseStoreFixture,
    claim_of,
    lease_store_in,
    members_of,
    prolong,
    take,
)
from tests.support.synchronizer.redis_server import RedisServer, running_redis

ONE = Incarnation(1, 1)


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


@pytest.fixture
def membership(lease_store: LeaseStoreFixture) -> Membership:
    return lease_store.membership()


async def alive(membership: Membership) -> dict[str, Incarnation]:
    return {member.learner_id: member.incarnation for member in await members_of(membership)}


@pytest.mark.asyncio
async def test_a_fresh_membership_knows_nothing(membership: Membership) -> None:
    assert await members_of(membership) == []
    assert await membership.expire(0.0, 1) == []
    assert await membership.read_back() == MembershipState(members=(), quorum=None, seeded=False)
    assert not await membership.is_seeded()
    assert not await membership.remove("a", Incarnation(1, 1), 1)
    await membership.heartbeat({}, 1)
    assert await members_of(membership) == []


async def enter(membership: Membership, *incarnations: Incarnation, learner_id: str = "a") -> None:
    """Each of them is granted as proposed."""
    for incarnation in incarnations:
        assert await membership.grant_incarnation(learner_id, incarnation) == incarnation


@pytest.mark.asyncio
async def test_what_is_proposed_above_all_that_is_known_is_granted(membership: Membership) -> None:
    await enter(membership, ONE, Incarnation(1, 2), Incarnation(1, 8), Incarnation(3, 9))
    await enter(membership, Incarnation(3, 1), learner_id="b")
    assert await alive(membership) == {"a": Incarnation(3, 9), "b": Incarnation(3, 1)}


@pytest.mark.parametrize("proposed", [Incarnation(1, 8), Incarnation(2, 8), Incarnation(2, 9)])
@pytest.mark.asyncio
async def test_a_number_that_was_granted_before_is_answered_and_nothing_is_entered(
    membership: Membership, proposed: Incarnation
) -> None:
    """Numbers count across terms, so the answer gives the caller the number to exceed."""
    known = Incarnation(1, 9)
    await enter(membership, known)
    await until(lambda: are_silent(membership, "a"))
    assert await membership.grant_incarnation("a", proposed) == known
    assert await alive(membership) == {"a": known}
    assert await are_silent(membership, "a"), "nor is it a heartbeat"


@pytest.mark.asyncio
async def test_a_grant_carried_out_twice_leaves_what_it_granted(membership: Membership) -> None:
    incarnation = Incarnation(2, 4)
    await enter(membership, incarnation, incarnation)
    assert await alive(membership) == {"a": incarnation}


@pytest.mark.asyncio
async def test_a_grant_carried_out_after_its_leader_granted_by_itself_changes_nothing(
    membership: Membership,
) -> None:
    """Heartbeats have already recorded the leader's own grant, or a later incarnation."""
    by_itself = Incarnation(1, 2)
    await membership.heartbeat({"a": by_itself}, 1)
    await membership.grant_incarnation("a", by_itself)
    assert await alive(membership) == {"a": by_itself}
    await membership.heartbeat({"a": Incarnation(1, 3)}, 1)
    await membership.grant_incarnation("a", by_itself)
    assert await alive(membership) == {"a": Incarnation(1, 3)}


@pytest.mark.asyncio
async def test_a_grant_before_its_first_heartbeat_is_the_same_incarnation(
    membership: Membership,
) -> None:
    await enter(membership, ONE, Incarnation(1, 2))
    await membership.heartbeat({"a": Incarnation(1, 2)}, 1)
    assert await alive(membership) == {"a": Incarnation(1, 2)}


@pytest.mark.asyncio
async def test_a_grant_delayed_past_a_failover_is_refused(
    lease_store: LeaseStoreFixture, membership: Membership
) -> None:
    await membership.heartbeat({"a": ONE}, 1)
    await take(lease_store.lease(), claim_of(lease_store, 2))
    with pytest.raises(DilocoError) as caught:
        await membership.grant_incarnation("a", Incarnation(1, 2))
    assert caught.value.reason is Reason.STALE_TERM
    assert await alive(membership) == {"a": ONE}


@pytest.mark.asyncio
async def test_a_late_grant_in_an_emptied_store_is_overtaken_by_the_next_heartbeat(
    lease_store: LeaseStoreFixture, membership: Membership
) -> None:
    granted = Incarnation(2, 3)
    await enter(membership, granted)
    lease_store.empty()
    await enter(membership, Incarnation(1, 2))  # of the leader before, late
    await membership.heartbeat({"a": granted}, 2)
    assert await alive(membership) == {"a": granted}


@pytest.mark.asyncio
async def test_the_latest_incarnation_wins_in_any_order_of_grants(membership: Membership) -> None:
    numbers = (3, 11, 7, 20, 1, 19, 2, 12)
    await asyncio.gather(
        *(membership.grant_incarnation("a", Incarnation(1, number)) for number in numbers)
    )
    assert await alive(membership) == {"a": Incarnation(1, 20)}


@pytest.mark.asyncio
async def test_a_leader_whose_term_is_over_grants_nothing(membership: Membership) -> None:
    await enter(membership, Incarnation(5, 1))
    with pytest.raises(DilocoError, match=r"5\.1.*term 4 is over") as caught:
        await membership.grant_incarnation("a", Incarnation(4, 2))
    assert caught.value.reason is Reason.STALE_TERM
    assert await alive(membership) == {"a": Incarnation(5, 1)}


@pytest.mark.asyncio
async def test_large_numbers_stay_exact(membership: Membership) -> None:
    large = Incarnation(2**49, 2**49 + 1)
    await enter(membership, Incarnation(2**49, 2**49), large)
    assert await membership.grant_incarnation("a", Incarnation(2**49, 2**49)) == large
    assert await alive(membership) == {"a": large}


@pytest.mark.asyncio
async def test_an_older_incarnation_never_overwrites_a_newer_one(membership: Membership) -> None:
    new = Incarnation(2, 5)
    await enter(membership, new)
    for old in (Incarnation(1, 9), Incarnation(2, 4)):
        await membership.heartbeat({"a": old, "b": Incarnation(1, 1)}, 3)
        assert await alive(membership) == {"a": new, "b": Incarnation(1, 1)}
    await membership.heartbeat({"a": Incarnation(3, 6)}, 3)
    assert (await alive(membership))["a"] == Incarnation(3, 6)


@pytest.mark.asyncio
async def test_the_heartbeat_of_a_fenced_incarnation_does_not_keep_the_learner_alive(
    membership: Membership,
) -> None:
    await enter(membership, Incarnation(1, 2))
    fenced = Incarnation(1, 1)

    async def aged() -> bool:
        await membership.heartbeat({"a": fenced}, 3)
        (member,) = await members_of(membership)
        return member.age_s > 0.05

    await until(aged)


async def are_silent(membership: Membership, *learner_ids: str) -> bool:
    silent = [x.learner_id for x in await members_of(membership) if x.age_s > 0.02]
    return set(learner_ids) <= set(silent)


@pytest.mark.asyncio
async def test_silent_members_expire_oldest_first_and_return_with_a_heartbeat(
    membership: Membership,
) -> None:
    await membership.heartbeat({"z": ONE}, 1)
    await until(lambda: are_silent(membership, "z"))
    await membership.heartbeat({"a": Incarnation(1, 2)}, 1)
    await until(lambda: are_silent(membership, "a", "z"))
    assert [m.learner_id for m in await members_of(membership)] == ["z", "a"]
    assert await membership.expire(3600.0, 1) == []
    gone = await membership.expire(0.02, 1)
    assert [(x.learner_id, x.incarnation) for x in gone] == [("z", ONE), ("a", Incarnation(1, 2))]
    assert gone[0].age_s > gone[1].age_s > 0.02
    assert await members_of(membership) == []
    assert await membership.expire(0.02, 1) == []
    await membership.heartbeat({"z": ONE}, 1)
    assert await alive(membership) == {"z": ONE}
    assert await membership.grant_incarnation("a", ONE) == Incarnation(1, 2), "it stays known"


@pytest.mark.asyncio
async def test_a_member_with_a_recent_heartbeat_stays(membership: Membership) -> None:
    await membership.heartbeat({"a": ONE, "b": ONE}, 1)
    await until(lambda: are_silent(membership, "a", "b"))
    (age_s,) = (x.age_s for x in await members_of(membership) if x.learner_id == "a")
    await membership.heartbeat({"b": ONE}, 1)
    assert [x.learner_id for x in await membership.expire(age_s, 1)] == ["a"]
    assert await alive(membership) == {"b": ONE}


@pytest.mark.asyncio
async def test_remove_takes_only_the_current_incarnation_and_keeps_its_number(
    membership: Membership,
) -> None:
    first, second = ONE, Incarnation(1, 2)
    await enter(membership, first, second)
    assert not await membership.remove("a", first, 1)
    assert await alive(membership) == {"a": second}
    assert await membership.remove("a", second, 1)
    assert not await membership.remove("a", second, 1)
    assert await alive(membership) == {}
    assert await membership.grant_incarnation("a", first) == second


@pytest.mark.asyncio
async def test_a_heartbeat_makes_a_removed_learner_a_member_again(
    membership: Membership,
) -> None:
    await enter(membership, ONE)
    await membership.remove("a", ONE, 1)
    await membership.heartbeat({"a": ONE}, 3)
    assert await alive(membership) == {"a": ONE}


@pytest.mark.asyncio
async def test_quorum_is_what_was_set_last_and_never_below_one(membership: Membership) -> None:
    await membership.set_quorum(3, 1)
    await membership.set_quorum(2, 1)
    assert (await membership.read_back()).quorum == 2
    with pytest.raises(UsageError) as caught:
        await membership.set_quorum(0, 1)
    assert caught.value.reason is Reason.CONFIG_INVALID
    assert (await membership.read_back()).quorum == 2


@pytest.mark.asyncio
async def test_the_newest_drain_of_each_learner_is_read_back(membership: Membership) -> None:
    for name, number, term in (("a", 9, 2), ("a", 10, 2), ("b", 1, 9), ("b", 1, 10)):
        await membership.mark_drained(name, number, term)
    drained = (await membership.read_back()).drained
    assert drained == {"a": Incarnation(2, 10), "b": Incarnation(10, 1)}


@pytest.mark.asyncio
async def test_only_the_first_seeding_counts(membership: Membership) -> None:
    assert await membership.mark_seeded(1)
    assert not await membership.mark_seeded(1)
    assert not await membership.mark_seeded(2)
    assert await membership.is_seeded()


@pytest.mark.asyncio
async def test_a_large_batch_with_odd_names_comes_back_whole(membership: Membership) -> None:
    batch = {f"learner {i} é{{}}:*": Incarnation(1 + i % 3, i + 1) for i in range(3000)}
    await membership.heartbeat(batch, 3)
    assert await alive(membership) == batch


@pytest.mark.asyncio
async def test_a_new_leader_reads_members_quorum_and_seed_atomically(
    membership: Membership, lease_store: LeaseStoreFixture
) -> None:
    await membership.heartbeat({"z": Incarnation(2, 7)}, 2)
    await until(lambda: are_silent(membership, "z"))
    granted = Incarnation(2, 1)
    await enter(membership, granted)
    await enter(membership, granted, learner_id="left")
    assert await membership.remove("left", Incarnation(2, 1), 2)
    roll = await lease_store.membership().read_back()
    assert [(x.learner_id, x.incarnation) for x in roll.members] == [
        ("z", Incarnation(2, 7)),
        ("a", granted),
    ]
    assert roll.members[0].age_s > 0.02
    assert (roll.quorum, roll.seeded) == (None, False)
    await membership.set_quorum(5, 2)
    assert not (await lease_store.membership().read_back()).seeded
    await membership.mark_seeded(2)
    roll = await lease_store.membership().read_back()
    assert (roll.quorum, roll.seeded) == (5, True)


WRITES: dict[str, Callable[[Membership, int], Awaitable[object]]] = {
    "grant_incarnation": lambda m, term: m.grant_incarnation("new", Incarnation(term, 1)),
    "heartbeat": lambda m, term: m.heartbeat({"a": Incarnation(9, 9), "new": ONE}, term),
    "expire": lambda m, term: m.expire(-1.0, term),
    "remove": lambda m, term: m.remove("a", ONE, term),
    "set_quorum": lambda m, term: m.set_quorum(7, term),
    "mark_drained": lambda m, term: m.mark_drained("a", 1, term),
    "mark_seeded": lambda m, term: m.mark_seeded(term),
}
every_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())


async def state_of(membership: Membership) -> tuple[object, ...]:
    roll = await membership.read_back()
    return (
        {x.learner_id: x.incarnation for x in roll.members},
        roll.quorum,
        roll.seeded,
        roll.drained,
    )


@every_write
@pytest.mark.asyncio
async def test_a_write_of_a_stale_term_is_refused_with_the_reason(
    lease_store: LeaseStoreFixture,
    membership: Membership,
    write: Callable[[Membership, int], Awaitable[object]],
) -> None:
    await membership.heartbeat({"a": ONE}, 1)
    await take(lease_store.lease(), claim_of(lease_store, 5))
    before = await state_of(membership)
    with raises(Reason.STALE_TERM, "term 4", "term 5"):
        await write(membership, 4)
    assert await state_of(membership) == before
    lease_store.run_out()
    with pytest.raises(DilocoError):  # the lease ran out, the term did not
        await write(membership, 4)


@every_write
@pytest.mark.parametrize("how", ["same term", "higher term", "no lease", "emptied"])
@pytest.mark.asyncio
async def test_the_current_term_may_write_and_any_term_if_none_is_stored(
    lease_store: LeaseStoreFixture,
    membership: Membership,
    write: Callable[[Membership, int], Awaitable[object]],
    how: str,
) -> None:
    if how != "no lease":
        await take(lease_store.lease(), claim_of(lease_store, 5))
    if how == "emptied":
        lease_store.empty()
    term = {"same term": 5, "higher term": 6}.get(how, 4)
    await membership.heartbeat({"a": ONE}, term)
    before = await state_of(membership)
    await write(membership, term)
    assert await state_of(membership) != before


@pytest.mark.asyncio
async def test_terms_up_to_the_largest_exact_number_are_compared_exactly(
    lease_store: LeaseStoreFixture, membership: Membership
) -> None:
    await take(lease_store.lease(), claim_of(lease_store, MAX_TERM))
    await membership.heartbeat({"a": ONE}, MAX_TERM)
    with pytest.raises(DilocoError) as caught:
        await membership.heartbeat({"a": ONE}, MAX_TERM - 1)
    assert caught.value.reason is Reason.STALE_TERM


@pytest.mark.asyncio
async def test_the_next_heartbeat_refills_an_emptied_store(
    lease_store: LeaseStoreFixture, membership: Membership
) -> None:
    claim = claim_of(lease_store, 3)
    await take(lease_store.lease(), claim)
    batch = {"a": Incarnation(2, 5), "b": Incarnation(3, 1)}
    await membership.heartbeat(batch, 3)
    lease_store.empty()
    assert await alive(membership) == {}
    await prolong(lease_store.lease(), claim)
    with pytest.raises(DilocoError):
        await membership.heartbeat({"a": Incarnation(2, 4)}, 2)
    await membership.heartbeat(batch, 3)
    assert await alive(membership) == batch
    await membership.heartbeat({"a": Incarnation(2, 4)}, 3)
    assert await alive(membership) == batch
    assert await membership.grant_incarnation("a", Incarnation(3, 4)) == Incarnation(2, 5)


@pytest.mark.asyncio
async def test_memory_measures_age_by_the_clock_it_was_given() -> None:
    now = 100.0
    membership = MemoryMembership(clock=lambda: now)
    await membership.heartbeat({"a": ONE}, 1)
    now = 107.5
    (member,) = await members_of(membership)
    assert member.age_s == 7.5
    assert await membership.expire(7.5, 1) == []
    assert await membership.expire(7.4, 1) == [member]
