"""Owners at awkward instants, under limits, and with payloads of more than one chunk."""

from __future__ import annotations

import asyncio
import threading
from contextlib import aclosing

import pytest
import torch

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.rpc.wire import held_to
from decoupled_diloco.v1 import owner_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.sync import routes
from learner_client.transport.tasks import cancel
from synchronizer_server.core.events import PushFailed
from synchronizer_server.leader.watching import watch
from synchronizer_server.owners.pipe import Outbox
from synchronizer_server.rpc.limits import PeerBounds
from tests.support.synchronizer import fake_learner
from tests.support.synchronizer.fake_learner import ACCEPTED, PATIENCE_S, RESUME, until
from tests.support.synchronizer.owner_kit import Spread, StuckRunner, alone, spread, watched

pytestmark = pytest.mark.asyncio


def watch_from_now(s: Spread) -> pb.WatchRequest:
    held = held_to(dict(enumerate(s.learners[0].versions())))
    return pb.WatchRequest(watcher_id="w", held=held, checks_xxh3=True)


async def test_a_push_that_outlives_its_owner_does_not_collide_with_the_next_of_its_round():
    async with spread() as s:
        owner = await s.add(advertise="127.0.0.1:1")
        a, pull = s.learners[0], await s.pulled()
        payload = a.encode(torch.ones(a.num_elements(pull.fragment)))
        old = a.header_for(pull, payload)
        await s.end(owner)
        again = await s.pulled()
        answers = await asyncio.gather(
            s.routes.push(pull.owner, old, payload, 0),
            s.routes.push(again.owner, a.header_for(again, payload), payload, 0),
        )
        assert [x.outcome for x in answers] == [ACCEPTED, ACCEPTED]
        assert s.fleet.engine.core.state.roster.find("a").num_accepted == 1


async def test_an_update_comes_from_the_leader_where_its_owner_stops_half_way(monkeypatch):
    async def stops(_):
        yield pb.WatchResponse()
        await asyncio.Future()

    monkeypatch.setattr(routes, "CHUNK_PATIENCE_S", 0.02)
    async with spread() as s:
        owner, request = await s.add(), watch_from_now(s)
        await s.rounds(1)
        owner.service._fetch = stops
        assert await watched(s, request) == [(1, owner.address)]


async def test_heartbeats_continue_while_a_large_attachment_is_built():
    made, outbox = threading.Event(), Outbox(owner_pb2.OwnRequest)
    outbox.send(owner_pb2.OwnRequest(sum_of=1), lambda: b"x" * made.wait(PATIENCE_S))
    async with aclosing(outbox.messages(0.01)) as messages:
        assert await anext(messages) == owner_pb2.OwnRequest()
        made.set()
        while not (await anext(messages)).sum_of:
            pass
        assert (await anext(messages)).chunk.data == b"x"


async def test_owner_is_not_limited_to_one_learners_message_rate():
    async with spread() as s:
        s.fleet.limits.bounds = PeerBounds(peer_message_rate=0.001)
        await s.add()
        s.fleet.limits.bounds = PeerBounds()
        await s.rounds(1)
        assert s.fleet.engine.owners.status()[0].num_rounds == 1


async def test_an_update_that_no_watcher_would_get_is_not_sent_to_its_owner():
    async with spread(codec_down="fp32") as s:
        owner, request = await s.add(), watch_from_now(s)
        await s.rounds(1)
        assert await watched(s, request) == [(1, "")]
        assert not owner.service.group._updates


async def test_fetches_of_one_watcher_wait_for_one_another_beyond_its_bytes():
    async with spread() as s:
        engine, base = s.fleet.engine, s.learners[0].versions()[1]
        await s.rounds(1)
        object.__setattr__(engine.deps, "max_staged_bytes", 1)
        name = types_pb2.UpdateName(fragment=1, digest=engine.updates.plan(1, base)[0].digest())
        request = pb.WatchRequest(watcher_id="w", fetch=name)
        first, second = watch(engine, request), watch(engine, request)
        chunk = await anext(first)
        waiting = asyncio.ensure_future(anext(second))
        await asyncio.sleep(0)
        assert not waiting.done()
        await first.aclose()
        assert await asyncio.wait_for(waiting, PATIENCE_S) == chunk
        await second.aclose()


async def test_a_push_that_broke_off_resumes_at_its_owner():
    async with spread() as s:
        owner = await s.add()
        a, pull = s.learners[0], await s.pulled()
        payload = a.encode(torch.ones(a.num_elements(pull.fragment)))
        header = a.header_for(pull, payload)
        for sent in (payload[:8], payload):
            answer = await s.routes.push(pull.owner, header, sent, 0)
            assert (answer.outcome, answer.staged_bytes) == (RESUME, 8)
        other = await s.push(1, pull)
        answers = await asyncio.gather(s.routes.push(pull.owner, header, payload, 8), other)
        assert [x.outcome for x in answers] == [ACCEPTED, ACCEPTED]
        await until(lambda: not owner.service.group._pending_pushes.staged_bytes)


async def test_payloads_of_several_chunks_give_the_result_of_one_process(monkeypatch):
    large = [TensorSpec(name=x, shape=(CHUNK_BYTES // 2 + 8,), dtype="float32") for x in "ab"]
    monkeypatch.setattr(fake_learner, "TENSORS", large)
    monkeypatch.setattr(fake_learner.FakeLearner.send, "__defaults__", (CHUNK_BYTES,))
    settings = {"num_fragments": 2, "overlap": 1}
    async with spread(**settings) as s:
        owner, request = await s.add(), watch_from_now(s)
        await s.rounds(1)
        assert await watched(s, request) == [(1, owner.address)]
        assert s.fleet.published() == await alone(1, **settings)


async def test_a_round_of_which_its_owner_confirms_no_push_is_summed_by_the_leader():
    async with spread() as s:
        owner = await s.add(runner=StuckRunner(1))
        engine, pull = s.fleet.engine, await s.pulled()
        pushing = [asyncio.create_task(s.push(index, pull)) for index in range(2)]
        expected = engine.owners.sum_of(1).owner.pushes
        await until(lambda: len(expected) == 2)
        for transfer in list(expected.values()):
            late = {"reason": Reason.TOO_LATE, "message": "", "refused": False}
            engine.handle(PushFailed(key=transfer.key, **late))
        await asyncio.gather(*await asyncio.gather(*pushing))
        await s.rounds(1)
        assert owner.address in s.groups()
        assert s.fleet.published() == await alone(1)


async def test_an_owner_whose_leader_ends_takes_nothing_of_its_sum_to_the_next():
    async with spread() as second:
        async with spread() as first:
            owner = await first.add(peers=f"{first.fleet.address},{second.fleet.address}")
            second.tasks[owner] = first.tasks.pop(owner)
            await cancel(await first.push(0, await first.pulled()))
        await until(second.groups)
        await second.rounds(1)
        assert second.fleet.engine.owners.status()[0].num_rounds == 1
        assert second.fleet.published() == await alone(1)
