"""Report over gRPC: admission, messages, and learners that stop reading."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import events as ev
from synchronizer_server.leader.streams import ReportStream
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    FakeLearner,
    LoopbackLeader,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.asyncio


async def ends_with(fleet: LoopbackLeader, *messages: pb.ReportRequest) -> DilocoError:
    """Sends these messages on a report stream and returns its error."""
    call = fleet.stub.Report(iter(messages))

    async def read() -> None:
        async for _ in call:
            pass

    return await refusal(read())


def hello(learner_id: str, term: int, number: int) -> pb.ReportRequest:
    incarnation = types_pb2.Incarnation(term=term, number=number)
    return pb.ReportRequest(hello=pb.ReportHello(learner_id=learner_id, incarnation=incarnation))


async def test_stream_without_a_valid_hello_is_refused() -> None:
    async with serving() as fleet:
        await FakeLearner(fleet, "a").join()
        heartbeat = pb.ReportRequest(heartbeat=pb.Heartbeat())
        for messages, reason in [
            ([], Reason.MALFORMED),
            ([heartbeat], Reason.MALFORMED),
            ([pb.ReportRequest()], Reason.MALFORMED),
            ([hello("nobody", 1, 1)], Reason.UNKNOWN_LEARNER),
            ([hello("a", 1, 2)], Reason.UNKNOWN_LEARNER),
            ([hello("a", 0, 1)], Reason.FENCED),
        ]:
            assert (await ends_with(fleet, *messages)).reason is reason
        assert not fleet.engine.streams


@pytest.mark.parametrize("what", ["hello twice", "nothing", "local step", "tokens"])
async def test_invalid_report_ends_the_stream_and_changes_nothing(
    what: str,
) -> None:
    async with serving() as fleet:
        a = await fleet.learner("a")
        huge = 1 << 63
        step = pb.InnerStep(clock=types_pb2.Clock(own_step=1), num_steps=1)
        match what:
            case "hello twice":
                await a.send_report(hello=pb.ReportHello(learner_id="a", incarnation=a.incarnation))
            case "nothing":
                await a.send_report()
            case "local step":
                step.clock.own_step = huge
                await a.send_report(inner_step=step)
            case "tokens":
                step.num_tokens = huge
                await a.send_report(inner_step=step)
        end = await a.end()
        assert end is not None
        assert end.reason is Reason.MALFORMED
        learner = fleet.engine.core.state.roster.find("a")
        assert learner is not None
        assert (str(learner.state), learner.local_step) == ("disconnected", 0)


async def test_incarnation_from_before_a_restart_must_rejoin() -> None:
    store = StoreInMemory()
    fleet = await LoopbackLeader(store=store).start()
    (a,) = await fleet.seeded("a")
    await fleet.stop()
    async with serving(store=store) as again:
        end = await ends_with(again, hello("a", 1, 1))
        assert end.reason is Reason.STALE_TERM
        a.fleet = again
        joined = await a.join()
        assert (joined.incarnation.term, joined.incarnation.number) == (2, 2)
        assert (await ends_with(again, hello("a", 1, 1))).reason is Reason.FENCED


async def test_a_second_stream_of_the_same_incarnation_replaces_the_first() -> None:
    async with serving() as fleet:
        a, _ = await fleet.seeded("a", "b")
        first_queue = a.received
        a.received = asyncio.Queue()
        await a.open()
        second_queue, a.received = a.received, first_queue
        assert await a.end() is None
        a.received = second_queue
        await a.step()
        await a.expect("schedule")
        assert list(fleet.engine.streams) == ["a", "b"] or len(fleet.engine.streams) == 2
        learner = fleet.engine.core.state.roster.find("a")
        assert learner is not None
        assert learner.live


async def test_disconnected_or_departed_learner_is_removed_at_once() -> None:
    async with serving(settings=make_settings(quorum=1)) as fleet:
        a, b, c = await fleet.seeded("a", "b", "c")
        for learner in (a, b, c):
            await learner.step()
        for learner in (a, b, c):
            await learner.expect("pull")
        b.hang_up()
        await fleet.stub.Leave(pb.LeaveRequest(learner_id="c", incarnation=c.incarnation))
        pull = pb.Pull(global_step=1, fragment=1)
        assert (await a.push(pull)).outcome == ACCEPTED
        await fleet.committed_is(1)
        states = {x.learner_id: x.state for x in (await fleet.status()).learners}
        assert states == {"a": "live", "b": "disconnected", "c": "left"}


async def test_silent_learner_gets_learner_gone_and_may_reconnect() -> None:
    async with serving() as fleet:
        a = await fleet.learner("a")
        fleet.skip(fleet.settings.heartbeat_timeout_s)
        end = await a.end()
        assert end is not None
        assert end.reason is Reason.LEARNER_GONE
        await a.join()
        await a.open()


async def test_heartbeats_alone_keep_a_learner_live() -> None:
    async with serving() as fleet:
        a, b = await fleet.learner("a"), await fleet.learner("b")
        learner = fleet.engine.core.state.roster.find("a")
        fleet.skip(fleet.settings.heartbeat_timeout_s / 2)
        sent_at = fleet.engine.clock()
        await a.send_report(heartbeat=pb.Heartbeat())
        await until(lambda: learner.last_seen_at >= sent_at)
        fleet.skip(fleet.settings.heartbeat_timeout_s / 2)
        assert (await b.end()).reason is Reason.LEARNER_GONE
        assert learner.live


async def test_learner_that_does_not_read_is_cut_off_without_blocking_others() -> None:
    """Its queue is thrown away, its reports are no longer taken, and no round asks it."""
    async with serving(settings=make_settings(num_learners=2, grace=False)) as fleet:
        (a,) = await fleet.seeded("a")
        deaf = FakeLearner(fleet, "deaf")
        await deaf.join()
        deaf.fleet.stub = type(fleet.stub)(channel := fleet.channel("deaf"))
        await deaf.open(read=False)
        roster = fleet.engine.core.state.roster
        await until(lambda: roster.find("deaf").live)
        stream = fleet.engine.streams["deaf"]
        await fill(stream)
        assert not stream.closed
        for _ in range(1024):
            fleet.engine.send(stream, pb.ReportResponse(stop=pb.Stop()))
        assert stream.closed
        await until(lambda: not roster.find("deaf").live)
        assert "deaf" not in fleet.engine.streams
        assert not stream._queue
        await a.turn()
        await fleet.committed_is(1)
        await channel.close()


async def test_a_learner_that_dies_while_it_does_not_read_is_out_at_once() -> None:
    """Its stream is then blocked in a write that never completes."""
    async with serving() as fleet:
        deaf = FakeLearner(fleet, "deaf")
        await deaf.join()
        deaf.fleet.stub = type(fleet.stub)(channel := fleet.channel("deaf"))
        await deaf.open(read=False)
        await until(lambda: "deaf" in fleet.engine.streams)
        stream = fleet.engine.streams["deaf"]
        await fill(stream)
        assert not stream.closed
        await channel.close()
        await until(lambda: "deaf" not in fleet.engine.streams)


async def fill(stream: ReportStream) -> None:
    """Sends messages until flow control blocks the stream."""
    for _ in range(512):
        stream.send(pb.ReportResponse(drain=pb.Drain(reason="x" * 100_000)))
    before = 0
    while before != len(stream._queue):
        before = len(stream._queue)
        await asyncio.sleep(0.05)
    assert before > 0, "50 MB fit in no window"


async def test_internal_error_during_a_report_stops_the_engine(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fleet = await LoopbackLeader().start()
    a = await fleet.learner("a")
    handle = fleet.engine.core.handle

    def broken(event: ev.Event, now: float) -> list[object]:
        if not isinstance(event, ev.StepReported):
            return handle(event, now)
        raise RuntimeError("a fault of ours")

    monkeypatch.setattr(fleet.engine.core, "handle", broken)
    await a.step()
    end = await a.end()
    assert end is not None
    assert end.reason is Reason.INTERNAL
    assert "a fault of ours" not in end.message
    assert fleet.engine.fatal.is_set()
    assert str(fleet.engine.failure) == "a fault of ours"
    assert "cannot continue" in caplog.text
    await fleet.stop()


async def test_complete_run_sends_stop_to_current_and_later_learners() -> None:
    settings = make_settings(num_learners=2, total_global_steps=2, grace=False)
    async with serving(settings=settings) as fleet:
        a, b = await fleet.seeded("a", "b")
        await fleet.stub.Leave(pb.LeaveRequest(learner_id="b", incarnation=b.incarnation))
        for _ in range(2):
            await a.turn()
        assert (await a.expect("stop")).global_step == 2
        assert fleet.engine.complete.is_set()
        assert (await fleet.status()).state == "complete"
        late = FakeLearner(fleet, "b")
        await late.join(request_id="another-process")
        await late.open()
        assert (await late.expect("stop")).global_step == 2


@pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="needs the kernel's own count")
async def test_reports_use_their_own_connection() -> None:
    """Two channels with connections of their own are two sockets of the server."""
    async with serving() as fleet:
        before = num_connections(fleet.port)
        control, bulk = fleet.channel("control"), fleet.channel("bulk")
        stub = type(fleet.stub)
        watch = stub(bulk).Watch(pb.WatchRequest(watcher_id="w"))
        report = stub(control).Report()
        await until(lambda: num_connections(fleet.port) == before + 2)
        watch.cancel()
        report.cancel()
        await control.close()
        await bulk.close()


def num_connections(port: int) -> int:
    """Established connections to a local port, as the kernel counts them."""
    tables = [Path("/proc/net/tcp"), Path("/proc/net/tcp6")]
    lines = [line.split() for t in tables if t.exists() for line in t.read_text().splitlines()]
    return sum(x[1].endswith(f":{port:04X}") and x[3] == "01" for x in lines)


async def test_unsent_schedules_are_coalesced_and_keep_their_order() -> None:
    def schedule(global_step):
        return pb.ReportResponse(schedule=pb.Schedule(global_step=global_step))

    def pull(**fields):
        return pb.ReportResponse(pull=pb.Pull(global_step=3, **fields))

    stream, stop = ReportStream("a", None), pb.ReportResponse(stop=pb.Stop())
    for message in (schedule(1), schedule(2), pull(), schedule(3), stop, schedule(4)):
        stream.send(message)
    stream.close()
    first = pull(schedule={"global_step": 2})
    assert [x async for x in stream.messages()] == [first, schedule(3), stop, schedule(4)]
