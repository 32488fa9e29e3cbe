"""LeaseData over gRPC, and joins beyond the planned number of learners."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.core.records import Extensions
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.core.state import CoreState
from synchronizer_server.leader import joining
from tests.support.synchronizer.calls import WEB, request_of, wish_for
from tests.support.synchronizer.fake_learner import (
    PATIENCE_S,
    FakeLearner,
    LoopbackLeader,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.lease_stores import members_of
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.asyncio

LEASES = {"data_mode": "leases", "data_length": 40, "data_lease_length": 10}


@pytest_asyncio.fixture
async def fleet() -> AsyncIterator[LoopbackLeader]:
    async with serving(settings=make_settings(**LEASES)) as served:
        yield served


def one_lease(learner: FakeLearner, request_id: str) -> pb.LeaseDataRequest:
    request = request_of(learner, request_id)
    request.wishes.add()
    return request


def claims_of(*leases: pb.DataLease, length: int = 40) -> list[pb.SourceLeases]:
    return [pb.SourceLeases(source=pb.DataSource(length=length), leases=leases)]


async def lease(
    fleet: LoopbackLeader, learner: FakeLearner, request_id: str
) -> tuple[int, int, int, int]:
    response = await fleet.stub.LeaseData(one_lease(learner, request_id), timeout=PATIENCE_S)
    [got] = response.granted[0].leases
    return got.lease_id, got.epoch, got.start, got.stop


async def refused(fleet: LoopbackLeader, request: pb.LeaseDataRequest) -> DilocoError:
    return await refusal(fleet.stub.LeaseData(request, timeout=PATIENCE_S))


def core_of(fleet: LoopbackLeader) -> CoreState:
    return fleet.engine.core.state


async def test_ranges_are_leased_on_request_and_requests_are_idempotent(fleet):
    a, b = await fleet.learner("a"), await fleet.learner("b")
    assert await lease(fleet, a, "1") == (1, 0, 0, 10)
    assert await lease(fleet, b, "1") == (2, 0, 10, 20)
    assert await lease(fleet, a, "1") == (1, 0, 0, 10)
    assert await lease(fleet, a, "2") == (3, 0, 20, 30)
    status = await fleet.status()
    assert status.data.mode == "leases"
    assert (status.data.num_free, status.data.num_leased, status.data.num_merged) == (10, 30, 0)
    (first, _) = status.learners
    assert (first.data_position, first.data_stop) == (0, 10)


async def test_lease_request_with_fixed_shards_is_refused_with_a_remedy():
    async with serving(settings=make_settings(data_mode="shards")) as fleet:
        learner = await fleet.learner("a")
        error = await refused(fleet, one_lease(learner, "1"))
        assert error.reason is Reason.CONFIG_CONFLICT
        assert "data_mode = leases" in error.message
        assert (await fleet.status()).data.mode == "shards"


async def test_unknown_learners_and_invalid_requests_get_no_lease(fleet):
    learner = await fleet.learner("a")
    stranger = FakeLearner(fleet, "nobody")
    stranger.incarnation = learner.incarnation
    assert (await refused(fleet, one_lease(stranger, "1"))).reason is Reason.UNKNOWN_LEARNER
    assert (await refused(fleet, one_lease(learner, ""))).reason is Reason.MALFORMED
    assert (await refused(fleet, request_of(learner, "1"))).reason is Reason.MALFORMED
    assert core_of(fleet).data.unnamed.record.num_issued == 0


async def test_silent_learner_loses_its_leases_and_is_notified():
    settings = make_settings(**LEASES, num_learners=1)
    async with serving(settings=settings) as fleet:
        learner = await fleet.learner("a")
        await lease(fleet, learner, "1")
        found = core_of(fleet).roster.find("a")
        fleet.skip(settings.heartbeat_timeout_s)
        await until(lambda: found.state is LearnerState.GONE)
        other = await fleet.learner("b")
        for number in range(4):  # The last lease lies in the next epoch.
            await lease(fleet, other, str(number))
        for _ in range(2):
            fleet.skip(settings.heartbeat_timeout_s / 2)
            await other.step()
        await until(lambda: found.lease_lost)
        assert core_of(fleet).data.unnamed.record.num_returned == 10
        assert (await refused(fleet, one_lease(learner, "2"))).reason is Reason.LEASE_LOST
        old = learner.incarnation
        await learner.join(request_id=learner.request_id)
        assert learner.incarnation.number == old.number + 1, "the same process gets a new life"


async def test_claims_after_a_restart_are_kept_and_nothing_is_leased_before():
    store = StoreInMemory()
    settings = make_settings(**LEASES, num_learners=1)
    async with serving(settings=settings, store=store) as fleet:
        (learner,) = await fleet.seeded("a")
        await lease(fleet, learner, "1")
        before = learner.incarnation
    claim = pb.DataLease(lease_id=1, epoch=0, start=0, stop=10)
    async with serving(settings=settings, store=store) as fleet:
        assert core_of(fleet).term == 2
        again = FakeLearner(fleet, "a")
        await again.join(previous_incarnation=before, source_leases=claims_of(claim))
        (kept,) = core_of(fleet).data.unnamed.record.leases
        assert (kept.lease_id, kept.start, kept.stop) == (1, 0, 10)
        error = await refused(fleet, one_lease(again, "2"))
        assert error.reason is Reason.STARTING
        core_of(fleet).claims_until = 0.0
        assert (await lease(fleet, again, "2"))[2:] == (10, 20)
        other = FakeLearner(fleet, "b")
        error = await refusal(
            other.join(previous_incarnation=before, source_leases=claims_of(claim))
        )
        assert error.reason is Reason.LEASE_LOST
        members = await members_of(fleet.membership)
        assert [x.learner_id for x in members] == ["a"], "who is refused leaves nothing behind"


@pytest.mark.parametrize(
    "claim",
    [
        pb.DataLease(lease_id=0, start=0, stop=1),
        pb.DataLease(lease_id=1, start=5, stop=5),
        pb.DataLease(lease_id=1, start=0, stop=2**64 - 1),
        pb.DataLease(lease_id=2**64 - 1, start=0, stop=1),
    ],
    ids=str,
)
async def test_invalid_lease_claim_is_refused(fleet, claim):
    learner = FakeLearner(fleet, "a")
    assert (await refusal(learner.join(source_leases=claims_of(claim)))).reason is Reason.MALFORMED
    many = [pb.DataLease(lease_id=i + 1, start=0, stop=1) for i in range(2049)]
    assert (await refusal(learner.join(source_leases=claims_of(*many)))).reason is Reason.MALFORMED


async def test_claims_give_a_new_leader_the_length_that_no_record_has():
    store, settings = StoreInMemory(), make_settings(data_mode="leases", num_learners=1)
    async with serving(settings=settings, store=store) as fleet:
        (learner,) = await fleet.seeded("a")
    async with serving(settings=settings, store=store) as fleet:
        again, before = FakeLearner(fleet, "a"), {"previous_incarnation": learner.incarnation}
        later = again.join(
            **before, source_leases=claims_of(pb.DataLease(lease_id=1, epoch=1, stop=10))
        )
        assert (await refusal(later)).reason is Reason.LEASE_LOST
        await again.join(**before, source_leases=claims_of(pb.DataLease(lease_id=1, stop=10)))
        assert again.joined.settings.data_length == core_of(fleet).data.record.length == 40


async def test_any_number_of_learners_may_join_where_data_is_leased(fleet):
    joined = [await fleet.learner(f"l{i}") for i in range(6)]
    assert sorted(x.joined.shard for x in joined) == list(range(6))


async def test_refusal_of_an_extra_learner_suggests_data_leases():
    async with serving(settings=make_settings(num_learners=1, data_mode="shards")) as fleet:
        await fleet.learner("a")
        error = await refusal(FakeLearner(fleet, "b").join())
        assert error.reason is Reason.NO_SHARD_LEFT
        assert "data_mode = leases" in error.message


async def test_the_number_of_learner_ids_is_bounded(fleet, monkeypatch):
    monkeypatch.setattr(joining, "MAX_LEARNERS", 2)
    for name in ("a", "b"):
        await fleet.learner(name)
    error = await refusal(FakeLearner(fleet, "c").join())
    assert error.reason is Reason.NO_SHARD_LEFT
    assert "2 learner ids" in error.message
    await fleet.learner("a")


async def test_named_sources_are_leased_idempotently(fleet):
    new = await fleet.learner("a")
    for _ in range(2):
        response = await fleet.stub.LeaseData(wish_for(new, WEB), timeout=PATIENCE_S)
        assert list(response.granted) == [
            pb.SourceLeases(source=WEB, leases=[pb.DataLease(lease_id=1, stop=3)])
        ]


async def test_a_source_keeps_the_order_that_was_declared_first(fleet):
    new = await fleet.learner("a")
    blocks = pb.DataSource(name="web", length=50, seed="7", block_size=5, open_blocks=2)
    for request_id, declared in (("1", blocks), ("2", WEB)):
        request = wish_for(new, declared)
        request.request_id = request_id
        [granted] = (await fleet.stub.LeaseData(request, timeout=PATIENCE_S)).granted
        assert (granted.source, len(granted.leases)) == (blocks, 1)


async def test_invalid_sources_are_refused_and_not_recorded(fleet):
    learner = await fleet.learner("a")
    many = [pb.DataSource(name=str(i), length=1) for i in range(1025)]
    assert (await refused(fleet, wish_for(learner, *many))).reason is Reason.CONFIG_CONFLICT
    for bad in (
        WEB,
        pb.DataSource(name="a b", length=1),
        pb.DataSource(name="a", length=1, block_size=1),
        pb.DataSource(name="a", length=1, growth=[pb.SourceGrowth(length=1)]),
        pb.DataSource(name="a", length=1, given_name="a b"),
        pb.DataSource(name="a", length=1, set_aside=[pb.DataLease(stop=2**40)]),
        pb.DataSource(name="a"),
        pb.DataSource(seed="x"),
    ):
        assert (await refused(fleet, wish_for(learner, WEB, bad))).reason is Reason.MALFORMED
    assert not core_of(fleet).data.has_named


async def test_claims_give_a_new_leader_a_source_and_unknown_extensions_survive():
    store, settings = StoreInMemory(), make_settings(**LEASES, num_learners=1)
    async with serving(settings=settings, store=store) as fleet:
        core_of(fleet).extensions = Extensions(unknown={"later": "[1]"})
        (learner,) = await fleet.seeded("a")
    async with serving(settings=settings, store=store) as fleet:
        again = FakeLearner(fleet, "a")
        claims = pb.SourceLeases(source=WEB, leases=[pb.DataLease(lease_id=1, stop=30)])
        await again.join(previous_incarnation=learner.incarnation, source_leases=[claims])
        assert WEB in again.joined.sources
        assert core_of(fleet).data.totals_by_source()["web"].leased == 30
        assert core_of(fleet).extensions.unknown == {"later": "[1]"}
