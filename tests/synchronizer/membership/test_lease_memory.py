"""The in-memory lease store: its clock, its shared state, and clients that are cut off."""

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.versions import Incarnation
from tests.simulation.harness.memory_lease import MemoryLease, MemoryLeaseServer
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.synchronizer.lease_stores import (
    InMemoryBackend,
    claim_of,
    members_of,
    prolong,
    take,
)
from tests.support.synchronizer.lossy_link import LossyLink, Reachability

pytestmark = pytest.mark.asyncio
BACKEND = InMemoryBackend()


async def test_a_lease_expires_by_the_servers_clock() -> None:
    now = 100.0
    lease = MemoryLease(MemoryLeaseServer(clock=lambda: now))
    claim = claim_of(BACKEND, 1)
    assert (await take(lease, claim, timeout_s=3.0)).remaining_s == 3.0
    now = 102.5
    assert (await lease.read()).remaining_s == 0.5
    assert (await prolong(lease, claim, timeout_s=3.0)).remaining_s == 3.0
    now = 105.5
    view = await lease.read()
    assert (view.holder, view.remaining_s) == (None, 0.0)


async def test_a_cut_off_client_changes_nothing_and_others_continue() -> None:
    server = MemoryLeaseServer()
    cut, other = LossyLink(MemoryLease(server)), MemoryLease(server)
    cut.link = Reachability.CUT
    for call in (
        cut.read,
        lambda: take(cut, claim_of(BACKEND, 1)),
        lambda: prolong(cut, claim_of(BACKEND, 1)),
        lambda: cut.set_in_sync(claim_of(BACKEND, 1), ["b"], revision=1),
        lambda: cut.release(claim_of(BACKEND, 1)),
    ):
        with pytest.raises(DilocoError) as caught:
            await call()
        assert caught.value.reason is Reason.MEMBERSHIP_UNAVAILABLE
    view = await other.read()
    assert (view.holder, view.term, view.in_sync) == (None, 0, None)
    cut.link = Reachability.UP
    assert (await take(cut, claim_of(BACKEND, 1))).holder == claim_of(BACKEND, 1)


async def test_a_request_whose_answer_is_lost_still_takes_effect() -> None:
    server = MemoryLeaseServer()
    mute, other = LossyLink(MemoryLease(server)), MemoryLease(server)
    mute.link = Reachability.MUTE
    with pytest.raises(DilocoError) as caught:
        await prolong(mute, claim_of(BACKEND, 1))
    assert caught.value.reason is Reason.MEMBERSHIP_UNAVAILABLE
    assert (await other.read()).holder == claim_of(BACKEND, 1)


async def test_synchronizers_on_one_server_share_members_term_and_data_loss() -> None:
    server = MemoryLeaseServer()
    first, second = LossyLink(MemoryMembership(server=server)), MemoryMembership(server=server)
    granted = await first.grant_incarnation("a", Incarnation(1, 1))
    await first.mark_seeded(1)
    assert [x.incarnation for x in (await second.read_back()).members] == [granted]
    await take(MemoryLease(server), claim_of(BACKEND, 2))
    first.link = Reachability.MUTE
    with pytest.raises(DilocoError) as caught:
        await first.heartbeat({"a": Incarnation(1, 1)}, 1)
    assert caught.value.reason is Reason.MEMBERSHIP_UNAVAILABLE, "a refusal is lost, too"
    first.link = Reachability.UP
    with pytest.raises(DilocoError) as caught:
        await first.heartbeat({"a": Incarnation(1, 1)}, 1)
    assert caught.value.reason is Reason.STALE_TERM
    server.empty()
    roll = await second.read_back()
    assert (roll.members, roll.quorum, roll.seeded) == ((), None, False)
    await first.heartbeat({"a": Incarnation(1, 1)}, 1)
    assert [x.learner_id for x in await members_of(second)] == ["a"]
