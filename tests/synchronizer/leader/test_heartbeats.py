"""The leader's heartbeats to the membership, and its log when they fail."""

import logging
import re

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.leader.heartbeats import beat, run_heartbeats
from tests.simulation.harness.memory_lease import MemoryLease, MemoryLeaseServer
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.synchronizer.fake_learner import PATIENCE_S, make_settings, serving
from tests.support.synchronizer.lease_stores import InMemoryBackend, claim_of, members_of, take
from tests.support.synchronizer.lossy_link import LossyLink, Reachability

pytestmark = pytest.mark.asyncio


async def test_one_heartbeat_restores_an_emptied_membership() -> None:
    membership = MemoryMembership(server=MemoryLeaseServer())
    async with serving(membership=membership) as fleet:
        await fleet.seeded("a", "b")
        before = {x.learner_id: x.incarnation for x in await members_of(membership)}
        assert set(before) == {"a", "b"}
        membership.server.empty()
        await beat(fleet.engine, membership)
        roll = await membership.read_back()
        assert {x.learner_id: x.incarnation for x in roll.members} == before
        assert roll.seeded


async def test_heartbeat_writes_the_quorum_set_by_an_operator() -> None:
    membership = MemoryMembership()
    async with serving(membership=membership) as fleet:
        await fleet.learner("a")
        await beat(fleet.engine, membership)
        assert (await membership.read_back()).quorum is None
        fleet.engine.core.state.quorum += 1
        await beat(fleet.engine, membership)
        assert (await membership.read_back()).quorum == fleet.settings.quorum + 1


async def test_a_quorum_that_the_membership_missed_replaces_the_older_one_it_holds() -> None:
    """This includes the settings' own quorum, or the next leader would use the older value."""
    membership = LossyLink(MemoryMembership())
    async with serving(membership=membership) as fleet:
        quorum = fleet.settings.quorum

        async def set_quorum(number: int) -> None:
            request = admin_pb2.SetQuorumRequest(request_id=f"q{number}", quorum=number)
            await fleet.admin.SetQuorum(request, timeout=PATIENCE_S)

        await set_quorum(quorum + 1)
        membership.link = Reachability.CUT
        await set_quorum(quorum)
        membership.link = Reachability.UP
        assert (await membership.read_back()).quorum == quorum + 1
        await beat(fleet.engine, membership)
        assert (await membership.read_back()).quorum == quorum


async def test_before_the_seed_nothing_is_marked() -> None:
    membership = MemoryMembership()
    async with serving(membership=membership) as fleet:
        await fleet.learner("a")
        await beat(fleet.engine, membership)
        assert [x.learner_id for x in await members_of(membership)] == ["a"]
        assert not await membership.is_seeded()


async def test_silent_member_is_removed_and_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = 100.0
    membership = MemoryMembership(lambda: now)
    async with serving(membership=membership, settings=make_settings()) as fleet:
        await fleet.learner("a")
        await membership.heartbeat({"gone": Incarnation(1, 4)}, 1)
        now += fleet.settings.heartbeat_timeout_s + 1.0
        with caplog.at_level(logging.INFO):
            await beat(fleet.engine, membership)
        assert [x.learner_id for x in await members_of(membership)] == ["a"]
        assert re.search(r"gone \(1\.4\).*removed.*heartbeat", caplog.text)


async def test_deposed_leader_cannot_write_heartbeats() -> None:
    server = MemoryLeaseServer()
    membership = MemoryMembership(server=server)
    async with serving(membership=membership) as fleet:
        await fleet.learner("a")
        term = fleet.engine.core.state.term
        await take(MemoryLease(server), claim_of(InMemoryBackend(), term + 1))
        server.last_seen.clear()
        with pytest.raises(DilocoError) as caught:
            await beat(fleet.engine, membership)
        assert caught.value.reason is Reason.STALE_TERM
        assert await members_of(membership) == []


async def test_membership_outage_and_recovery_are_each_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    membership, probe = MemoryMembership(), LossyLink(MemoryMembership())
    settings = make_settings(heartbeat_interval_s=0.01)
    async with serving(membership=membership, settings=settings) as fleet:
        await fleet.learner("a")
        probe.link = Reachability.CUT
        fleet.engine.spawn(run_heartbeats(fleet.engine, probe))
        with caplog.at_level(logging.INFO):
            await until(lambda: "MEMBERSHIP_UNAVAILABLE" in caplog.text)
            probe.link = Reachability.UP
            await until(lambda: "reachable" in caplog.text)
            await until(lambda: "a" in probe.server.last_seen)
        assert caplog.text.count("MEMBERSHIP_UNAVAILABLE") == 1
