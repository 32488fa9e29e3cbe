"""A learner's pushes take turns on its link, and none holds the others back without progress."""

import asyncio
import contextlib

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.sync import uplink
from learner_client.sync.uplink import Uplink, Upload
from learner_client.transport.runtime import Runtime
from tests.support.learner.learner_kit import NAME, make_learner, make_model, make_settings, train
from tests.support.learner.memory_transport import InMemoryTransport
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer
from tests.support.scripted.environment import virtual


@contextlib.asynccontextmanager
async def first_push_blocked(monkeypatch, report_after_s):
    """Pulls twice. Yields the service, the rounds whose pushes have begun, and the unblocking."""
    begun, unblocked, push = [], asyncio.Event(), InMemoryTransport.push

    async def gated(requests):
        header = (await anext(requests)).header
        begun.append(header.global_step)
        yield pb.PushRequest(header=header)
        if header.global_step == 1:
            await unblocked.wait()
        async for request in requests:
            yield request

    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with make_learner(service, model, _runtime=Runtime(has_threads=False)) as learner:
        monkeypatch.setattr(InMemoryTransport, "push", lambda self, x: push(self, gated(x)))
        train(model)
        learner.step(num_tokens=4)
        await until(lambda: service.steps)
        for step in (1, 2):
            pull = pb.Pull(term=1, global_step=step, fragment=step)
            pull.report_preparing_after_seconds = report_after_s
            service.send_to(NAME, pull=pull)
        yield service, begun, unblocked


@pytest.mark.asyncio
async def test_second_push_is_reported_until_the_first_is_sent_and_needs_no_answer(monkeypatch):
    monkeypatch.setattr(uplink, "PATIENCE_S", 3600.0)
    async with first_push_blocked(monkeypatch, 0.01) as (service, begun, unblocked):
        await until(lambda: any(x.global_step == 2 for x in service.preparing))
        assert begun == [1]
        service.hold_pushes = True
        unblocked.set()
        await until(lambda: begun == [1, 2])


@pytest.mark.parametrize(
    ("patience_s", "report_after_s"), [(0.05, 0.01), (3600.0, 0.0)], ids=["stalled", "old leader"]
)
@pytest.mark.asyncio
async def test_second_push_overtakes_a_blocked_one(patience_s, report_after_s, monkeypatch):
    monkeypatch.setattr(uplink, "PATIENCE_S", patience_s)
    async with first_push_blocked(monkeypatch, report_after_s) as (service, _, _):
        await until(lambda: service.pushes)
        assert [x.header.global_step for x in service.pushes] == [2]


@pytest.mark.asyncio
async def test_turns_follow_arrival_and_survive_cancellations(monkeypatch):
    monkeypatch.setattr(uplink, "PATIENCE_S", 3600.0)
    link, begun = Uplink(), []

    async def hold(name):
        async with link.turn(Upload()):
            begun.append(name)
            await asyncio.Event().wait()

    tasks = {name: asyncio.create_task(hold(name)) for name in "abcd"}
    await until(lambda: begun)
    for cancelled, expected in (("b", "a"), ("a", "ac"), ("c", "acd"), ("d", "acd")):
        tasks[cancelled].cancel()
        await asyncio.wait([tasks[cancelled]])
        await until(lambda expected=expected: len(begun) >= len(expected))
        assert "".join(begun) == expected


@virtual
async def test_progress_extends_a_turn(monkeypatch):
    monkeypatch.setattr(uplink, "PATIENCE_S", 0.2)
    link, first, loop = Uplink(), Upload(), asyncio.get_running_loop()

    async def second_begins_at():
        async with link.turn(Upload()):
            return loop.time()

    async with link.turn(first):
        second = asyncio.create_task(second_begins_at())
        await asyncio.wait([second], timeout=0.02)
        first.record_progress()
        assert await second >= first.progressed_at + 0.195
