"""Limits on one peer's open streams, message rate and unread responses, and their logging."""

import asyncio
import logging
import re
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.security.identity import Role
from decoupled_diloco.v1 import admin_pb2, synchronizer_pb2_grpc, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from learner_client.core.retry import is_fatal
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.pending_pushes import PendingPush, PendingPushes
from synchronizer_server.rpc import refusals as refusals_module
from synchronizer_server.rpc.access import HEAVY
from synchronizer_server.rpc.guard import FULL_BYTES, Guard
from synchronizer_server.rpc.limits import Outflow, PeerBounds, PeerLimits, Throttle
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.settings import ServerSettings
from tests.support.messages import mentions
from tests.support.synchronizer.access_kit import (
    CallDetails,
    as_,
    by_agent,
    drained,
    once,
    read,
    seeded,
)
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    PATIENCE_S,
    chunk_at,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.guarded_kit import Servicer, guarded

pytestmark = pytest.mark.asyncio

RUN = admin_pb2.GetRunRequest(protocol_version=PROTOCOL_VERSION)


def alone() -> object:
    return make_settings(num_learners=1)


# -- calls and streams ---------------------------------------------------------------------------


async def test_stream_limit_covers_all_connections_of_a_peer() -> None:
    bounds = PeerBounds(max_island_streams=8)
    async with serving(settings=alone(), identify=by_agent, bounds=bounds) as fleet:
        await seeded(fleet, "learner/a", "a")
        await until(lambda: fleet.limits._open["learner/a"] == 1)
        channels = [fleet.channel("learner/a") for _ in range(7)]
        watches = [watching(channel) for channel in channels]
        for watch in watches:
            await watch.read()
        error = await refusal(read(watching(channels[0])))
        assert error.reason is Reason.TOO_MANY_STREAMS
        assert not is_fatal(error), "a learner backs off"
        assert re.search(r"\b8 calls.*learner/a\b", error.message)
        assert fleet.refusals.calls["Watch", "TOO_MANY_STREAMS"] == 1
        other = watching(fleet.channel("learner/b"))
        await other.read()
        other.cancel()
        watches[0].cancel()
        await until(lambda: fleet.limits._open["learner/a"] == 7)
        await watching(channels[0]).read()
        for channel in channels:
            await channel.close()
        await until(lambda: fleet.limits._open["learner/a"] == 1)


def watching(channel: grpc.aio.Channel) -> Any:
    stub = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
    return stub.Watch(pb.WatchRequest(watcher_id="observer"))


async def test_anonymous_streams_do_not_share_a_limit() -> None:
    async with serving(
        settings=alone(), bounds=PeerBounds(max_peer_streams=8, max_island_streams=8)
    ) as fleet:
        await fleet.seeded("a")
        watches = [watching(fleet._channel) for _ in range(20)]
        for watch in watches:
            await watch.read()
            watch.cancel()
        assert not fleet.refusals.calls


# -- how fast ------------------------------------------------------------------------------------


async def test_fast_caller_is_delayed_without_delaying_others() -> None:
    bounds = PeerBounds(peer_message_rate=100.0)
    at_once = int(100.0 * 10.0 / HEAVY)
    async with serving(settings=alone(), identify=by_agent, bounds=bounds) as fleet:
        fleet.limits._clock = lambda: 0.0  # at once, however slowly they come
        hasty, patient = as_(fleet, "viewer/hasty"), as_(fleet, "viewer/patient")
        calls = [hasty.admin.GetRun(RUN, timeout=PATIENCE_S) for _ in range(at_once + 5)]
        await until(lambda: fleet.refusals.num_delayed >= 1)
        num_delayed = fleet.refusals.num_delayed
        await patient.admin.GetRun(RUN, timeout=PATIENCE_S)
        await asyncio.gather(*calls)
        assert num_delayed <= fleet.refusals.num_delayed <= 5, "those beyond the burst"
        assert not fleet.refusals.calls, "later, and not refused"


async def test_streams_of_one_peer_share_its_message_rate() -> None:
    throttle = Throttle(10.0, time.monotonic)
    assert throttle.is_full
    limits = PeerLimits(PeerBounds(peer_message_rate=10.0), lambda: 0.0)
    first, second = limits.enter("learner/a", Role.LEARNER), limits.enter("learner/a", Role.LEARNER)
    assert first is second
    assert limits.enter("learner/b", Role.LEARNER) is not first
    assert first.delay_s(100.0) == 0.0
    assert second.delay_s(10.0) > 0.0, "the first has said it all"
    limits.leave("learner/a")
    assert limits._open["learner/a"] == 1
    limits.leave("learner/a")
    assert limits.enter("learner/a", Role.LEARNER).delay_s() > 0.0, "hanging up forgives nothing"


async def test_throttles_of_idle_peers_are_forgotten(monkeypatch) -> None:
    monkeypatch.setattr("synchronizer_server.rpc.limits._MAX_REMEMBERED", 40)
    now = [0.0]
    limits = PeerLimits(PeerBounds(peer_message_rate=10.0), lambda: now[0])
    for i in range(50):
        limits.enter(f"learner/{i}", Role.LEARNER).delay_s(100.0)
        if i:
            limits.leave(f"learner/{i}")
    assert len(limits._throttles) == 50, "all of them have just talked"
    now[0] = 60.0
    limits.enter("learner/new", Role.LEARNER)
    assert set(limits._throttles) == {"learner/0", "learner/new"}


async def pushing(num_messages: int, num_bytes: int) -> AsyncIterator[pb.PushRequest]:
    for _ in range(num_messages):
        yield pb.PushRequest(chunk=types_pb2.Chunk(data=bytes(num_bytes)))


async def test_bulk_is_never_held_back_by_the_number_of_its_messages() -> None:
    async with guarded(peer_message_rate=20.0) as served:
        await served.stub.Push(pushing(400, FULL_BYTES))
        assert served.servicer.num_messages == 400
        assert served.refusals.num_delayed == 0
        flood = served.stub.Push(pushing(400, 1))
        await until(lambda: served.refusals.num_delayed > 0)
        assert served.servicer.num_messages < 800
        flood.cancel()


# -- slow readers ----------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["Watch", "Recover"])
async def test_a_stream_that_is_not_read_lets_go_of_what_it_sends_and_ends(method: str) -> None:
    async with guarded(stream_timeout_s=0.3) as served:
        watch = method == "Watch"
        call = (
            served.stub.Watch(pb.WatchRequest(watcher_id="a"))
            if watch
            else served.stub.Recover(once(pb.RecoverRequest()))
        )
        await call.read()
        assert served.servicer.most_sending == 1
        await until(lambda: not served.servicer.num_sending)
        assert served.refusals.calls[method, "NO_PROGRESS"] == 1
        assert served.limits._open["learner/a"] == 1, "what gRPC still holds counts"
        error = await refusal(drained(call))
        assert error.reason is Reason.NO_PROGRESS
        assert not is_fatal(error)
        assert "stream_timeout_s" in error.message
        await until(lambda: not served.limits._open["learner/a"])


@pytest.mark.parametrize("method", ["Leave", "Watch"])
async def test_a_call_cannot_be_held_open_for_its_message_to_come_later(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("synchronizer_server.rpc.guard.HELLO_S", 0.0)
    async with guarded(stream_timeout_s=0.05) as served:
        call = served.channel.stream_stream(f"/decoupled_diloco.v1.SynchronizerService/{method}")()
        assert (await refusal(call.read())).reason is Reason.NO_PROGRESS
        assert served.refusals.calls[method, "NO_PROGRESS"] == 1
        await until(lambda: not served.limits._open["learner/a"])


async def test_disconnect_without_reading_logs_no_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with guarded(stream_timeout_s=0.3) as served:
        call = served.stub.Watch(pb.WatchRequest(watcher_id="a"))
        await call.read()
        await until(lambda: served.refusals.calls["Watch", "NO_PROGRESS"])
        call.cancel()
        await until(lambda: not served.limits._open["learner/a"])
        assert not [x for x in caplog.records if x.levelno > logging.WARNING]


class HungUp:
    """A call whose peer has disconnected without gRPC having noticed."""

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("user-agent", "decoupled-diloco-learner/a"),)

    def add_done_callback(self, callback: object) -> None:
        pass

    async def write(self, message: object) -> None:
        raise grpc.aio.InternalError("Failed execute_batch")


async def test_a_peer_that_hangs_up_while_it_is_sent_to_ends_its_call_without_an_error() -> None:
    """For any other error, gRPC logs a traceback."""
    servicer = Servicer()
    watch = grpc.unary_stream_rpc_method_handler(servicer.Watch, pb.WatchRequest.FromString)

    async def find(details: object) -> grpc.RpcMethodHandler[object, object]:
        return watch

    guard = Guard(by_agent, PeerLimits(PeerBounds(), time.monotonic), Refusals())
    details = CallDetails("/decoupled_diloco.v1.SynchronizerService/Watch", ())
    handler = await guard.intercept_service(find, details)
    request = pb.WatchRequest(watcher_id="a").SerializeToString()
    with pytest.raises(asyncio.CancelledError):
        await handler.stream_stream(once(request), HungUp())
    assert servicer.num_sending == 0


async def test_a_slow_reader_is_served_for_as_long_as_it_reads(monkeypatch) -> None:
    """The event loop's clock stands still, except for 0.9 s during some of the writes."""
    async with guarded(stream_timeout_s=1.0) as served:
        call = served.stub.Watch(pb.WatchRequest(watcher_id="a"))
        loop = asyncio.get_running_loop()
        now = loop.time()
        with monkeypatch.context() as patch:
            patch.setattr(loop, "time", lambda: now)
            for _ in range(5):
                num_sent = served.servicer.num_sent
                while served.servicer.num_sent == num_sent:
                    await call.read()
                now += 0.9
        assert served.servicer.num_sending == 1
        call.cancel()
        await until(lambda: not served.servicer.num_sending)
        await until(lambda: not served.limits._open["learner/a"])
        assert not served.refusals.calls


# -- bytes -----------------------------------------------------------------------------------------


def transfer(
    pending: PendingPushes, learner_id: str, global_step: int, num_bytes: int
) -> PendingPush:
    key = PushKey(learner_id, Incarnation(term=1, number=1), global_step, 0)
    taken = pending.take(key, types_pb2.Encoding(payload_bytes=num_bytes))
    pending.reserve(taken)
    return taken


async def test_one_learner_has_its_share_of_the_bytes_in_flight_and_no_more() -> None:
    pending = PendingPushes(max_staged_bytes=100, max_peer_bytes=50)
    assert pending.has_room("a", 60), "one that is larger goes alone"
    transfer(pending, "a", 1, 40)
    assert pending.has_room("a", 10)
    assert not pending.has_room("a", 11)
    assert pending.has_room("b", 50)
    transfer(pending, "b", 1, 50)
    assert not pending.has_room("c", 11), "the whole is bounded too"
    with pending.set_aside("c", 10):
        assert pending.staged_bytes == 100
        assert not pending.has_room("c", 1)
    assert pending.staged_bytes == 90
    key = transfer(pending, "a", 2, 10).key
    for _ in range(2):
        pending.drop(key)
        assert pending.staged_bytes == 90
        assert pending.has_room("a", 10)
        pending.take(key, types_pb2.Encoding(payload_bytes=7))  # not staged, so it never counts


async def test_seed_bytes_are_counted_and_a_second_copy_waits() -> None:
    async with serving(settings=alone(), max_peer_bytes=100) as fleet:
        a = await fleet.learner("a")
        num_elements = a.num_elements(0)
        payload = bytes(4 * num_elements)
        encoding = {"codec": "fp32", "num_elements": num_elements}
        header = a.header(payload, kind=pb.PUSH_KIND_SEED, fragment=0, encoding=encoding)
        rest: asyncio.Event = asyncio.Event()

        async def slowly() -> AsyncIterator[pb.PushRequest]:
            yield pb.PushRequest(header=header)
            await rest.wait()
            yield chunk_at(payload, 0, len(payload))

        push = fleet.stub.Push(slowly(), timeout=PATIENCE_S)
        await until(lambda: fleet.engine.pending_pushes.staged_bytes == len(payload))
        error = await refusal(a.send(header, payload))
        assert error.reason is Reason.OUT_OF_MEMORY_BUDGET
        assert fleet.refusals.calls["Push", "OUT_OF_MEMORY_BUDGET"] == 1
        rest.set()
        assert (await push).outcome == ACCEPTED
        assert fleet.engine.pending_pushes.staged_bytes == 0


async def test_updates_wait_only_for_the_same_watcher() -> None:
    outflow = Outflow()
    with outflow.sending("a", 100):
        await asyncio.wait_for(outflow.room("b", 100), PATIENCE_S)
        await asyncio.wait_for(outflow.room("a", 101), PATIENCE_S)
        waiting = asyncio.ensure_future(outflow.room("a", 100))
        await asyncio.sleep(0)
        with outflow.sending("b", 100):
            pass
        await asyncio.sleep(0)
        assert not waiting.done()
    await asyncio.wait_for(waiting, PATIENCE_S)


async def test_watcher_over_its_byte_limit_gets_the_newest_update_later() -> None:
    async with serving(settings=alone(), max_peer_bytes=1000) as fleet:
        (a,) = await fleet.seeded("a")
        request = pb.WatchRequest(watcher_id="a", incarnation=a.incarnation)
        with fleet.engine.outflow.sending("a", 1000):
            watch = fleet.stub.Watch(request)
            observer = fleet.stub.Watch(pb.WatchRequest(watcher_id="x"))
            assert (await observer.read()).WhichOneof("kind") == "header"
            observer.cancel()
            first = asyncio.ensure_future(watch.read())
            await a.turn()
            await fleet.committed_is(1)
            assert not first.done()
        header = (await asyncio.wait_for(first, PATIENCE_S)).header
        assert header.kind == pb.UPDATE_KIND_FULL
        watch.cancel()


# -- logging ---------------------------------------------------------------------------------------


def error(text: str = "no") -> DilocoError:
    return DilocoError(Reason.PERMISSION_DENIED, text)


async def test_repeated_refusal_is_logged_once_a_minute_and_always_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = [0.0]
    refusals = Refusals(lambda: now[0])
    for _ in range(100):
        refusals.refused("SetQuorum", error(), "learner/a at ipv4:10.0.0.1")
    assert refusals.calls == {("SetQuorum", "PERMISSION_DENIED"): 100}
    [record] = caplog.records
    assert record.levelno == logging.WARNING
    assert record.getMessage() == "SetQuorum of learner/a at ipv4:10.0.0.1: PERMISSION_DENIED: no"
    now[0] += refusals_module.SAME_S
    refusals.refused("SetQuorum", error(), "learner/a at ipv4:10.0.0.1")
    assert mentions(caplog.records[-1].getMessage(), "PERMISSION_DENIED", "99 more")


async def test_a_crowd_that_is_refused_fills_neither_log_nor_memory(
    caplog: pytest.LogCaptureFixture,
) -> None:
    now = [0.0]
    refusals = Refusals(lambda: now[0])
    for i in range(10_000):
        refusals.refused("Join", error(), f"ipv4:10.0.{i // 256}.{i % 256}")
    assert refusals.calls.total() == 10_000
    assert len(caplog.records) == refusals_module.MOST_LINES
    assert len(refusals._logged) <= refusals_module.MOST_LINES
    now[0] += refusals_module.SAME_S
    refusals.refused("Join", error(), "ipv4:10.1.0.0")
    assert "(9970 other lines were suppressed)" in caplog.records[-1].getMessage()


async def test_limits_are_settings_and_cannot_block_all_peers() -> None:
    assert ServerSettings().peer_bounds(overlap=2) == PeerBounds()
    assert ServerSettings(max_peer_streams=1).peer_bounds(overlap=20).max_peer_streams == 112
    for wrong in (
        {"max_peer_streams": 0},
        {"peer_message_rate": 0.0},
        {"peer_message_rate": float("nan")},
        {"stream_timeout_s": 0.0},
        {"max_peer_mb": 0},
    ):
        [name] = wrong
        with pytest.raises(UsageError, match=name):
            ServerSettings(**wrong)  # type: ignore[arg-type]
