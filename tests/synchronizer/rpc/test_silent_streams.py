"""Streams that never send a hello are limited in number and time out."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc.aio
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import error_from_rpc, open_channel
from decoupled_diloco.v1 import replication_pb2_grpc as rpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc import limits
from tests.support.synchronizer.fake_learner import LoopbackLeader, make_settings, serving
from tests.support.synchronizer.replication_kit import Lineage, Standby, leading

pytestmark = pytest.mark.asyncio


async def silence() -> AsyncIterator[Any]:
    await asyncio.Event().wait()
    yield


async def ending(call: Any) -> DilocoError:
    try:
        async for _ in call:
            pass
    except grpc.aio.AioRpcError as error:
        return error_from_rpc(error)
    raise AssertionError("a plain end")


async def test_silent_replication_streams_are_bounded_and_keep_no_standby_out() -> None:
    lineage = Lineage()
    async with leading(lineage) as led:
        channel = open_channel(led.address, "hostile")
        stub = rpc.ReplicationServiceStub(channel)
        ends = [asyncio.ensure_future(ending(stub.Replicate(silence()))) for _ in range(300)]
        await until(lambda: sum(x.done() for x in ends) >= 300 - limits.MAX_SILENT)
        assert {x.result().reason for x in ends if x.done()} == {Reason.TOO_MANY_STREAMS}
        async with Standby().following(led.address) as standby:
            await standby.has(lineage)
        for end in ends:
            end.cancel()
        await channel.close()


async def test_silent_recovery_or_replication_stream_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "HELLO_S", 0.05)
    async with serving() as fleet, leading(Lineage()) as led:
        channel = open_channel(led.address, "hostile")
        stub = rpc.ReplicationServiceStub(channel)
        for call in (fleet.stub.Recover(silence()), stub.Replicate(silence())):
            error = await asyncio.wait_for(ending(call), 20.0)
            assert error.reason is Reason.NO_PROGRESS
        await channel.close()


async def test_silent_recoveries_are_bounded() -> None:
    async with serving() as fleet:
        channel = fleet.channel("hostile")
        stub = type(fleet.stub)(channel)
        ends = [asyncio.ensure_future(ending(stub.Recover(silence()))) for _ in range(300)]
        await until(lambda: sum(x.done() for x in ends) >= 300 - limits.MAX_SILENT)
        assert {x.result().reason for x in ends if x.done()} == {Reason.TOO_MANY_STREAMS}
        for end in ends:
            end.cancel()
        await channel.close()


async def test_a_large_fleet_that_opens_all_its_streams_at_once_is_kept_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All learners are pulled at once, and none of their pushes is closed as silent."""
    monkeypatch.setattr(limits, "MAX_SILENT", 2)
    async with serving(settings=make_settings(num_learners=4)) as fleet:
        learners = await fleet.seeded("a", "b", "c", "d")
        most = 2 + limits.SILENT_PER_LEARNER * 4
        calls = await silent_pushes(fleet, most)
        assert not [x for x in calls if x.done()]
        (last,) = await silent_pushes(fleet, 1)
        await given_up(calls, 1)
        for learner in learners[1:]:
            await fleet.stub.Leave(
                pb.LeaveRequest(learner_id=learner.learner_id, incarnation=learner.incarnation)
            )
        await silent_pushes(fleet, 1)  # those who have left have no streams to come
        await given_up(calls, 2)
        for call in (*calls, last):
            call.cancel()


async def given_up(calls: list[asyncio.Future[object]], number: int) -> None:
    """Checks how many streams were closed to make room. They may arrive in any order."""
    await until(lambda: sum(call.done() for call in calls) >= number)
    ended = [error_from_rpc(call.exception()) for call in calls if call.done()]
    assert [error.reason for error in ended] == [Reason.TOO_MANY_STREAMS] * number


async def silent_pushes(fleet: LoopbackLeader, number: int) -> list[asyncio.Future[object]]:
    """Opens pushes that reach the synchronizer and send nothing."""
    before = fleet.engine.limits._serial
    calls = [asyncio.ensure_future(_answer(fleet)) for _ in range(number)]
    await until(lambda: fleet.engine.limits._serial == before + number)
    return calls


async def _answer(fleet: LoopbackLeader) -> object:
    return await fleet.stub.Push(silence())
