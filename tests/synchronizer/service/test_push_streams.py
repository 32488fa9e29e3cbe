"""Push streams: broken pushes resume, and repeated or late pushes get one answer."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import get_codec, payload_digest
from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.core import events as ev
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    DROPPED,
    REFUSED,
    RESUME,
    FakeLearner,
    LoopbackLeader,
    chunk_at,
    make_settings,
    serving,
)
from tests.support.synchronizer.vectors import vector_for

pytestmark = pytest.mark.asyncio


class BrokenPush:
    """A push whose connection is its own, so that it can break."""

    def __init__(self, learner: FakeLearner, messages: list[pb.PushRequest]) -> None:
        self._channel = learner.fleet.channel("broken")
        self._messages = messages
        stub = type(learner.fleet.stub)(self._channel)
        self.call = stub.Push(self._requests())

    async def _requests(self) -> AsyncIterator[pb.PushRequest]:
        for message in self._messages:
            yield message
        await asyncio.Event().wait()

    async def break_off(self) -> None:
        await self._channel.close()


def staged_bytes(fleet: LoopbackLeader) -> int:
    return sum(t.stager.num_bytes for t in fleet.engine.pending_pushes if t.stager is not None)


async def test_a_push_that_broke_in_the_middle_is_resumed_where_it_stopped() -> None:
    async with serving(settings=make_settings(num_learners=1, codec_up="fp32")) as fleet:
        (a,) = await fleet.seeded("a")
        await a.step()
        pull = await a.expect("pull")
        payload = a.encode(vector_for(pull.fragment, a.num_elements(pull.fragment), 1))
        header = a.header_for(pull, payload)
        begun = [pb.PushRequest(header=header), chunk_at(payload, 0, 24)]
        broken = BrokenPush(a, begun)
        await until(lambda: staged_bytes(fleet) == 24)
        await broken.break_off()
        again = await a.send_all([pb.PushRequest(header=header)])
        assert (again.outcome, again.staged_bytes) == (RESUME, 24)
        header.offset_bytes = 24
        assert (await a.send(header, payload)).outcome == ACCEPTED
        await fleet.committed_is(1)
        assert not list(fleet.engine.pending_pushes)


async def test_newest_stream_of_a_push_wins_and_the_older_gets_resume() -> None:
    async with serving(settings=make_settings(num_learners=1, codec_up="fp32")) as fleet:
        (a,) = await fleet.seeded("a")
        await a.step()
        pull = await a.expect("pull")
        payload = a.encode(vector_for(pull.fragment, a.num_elements(pull.fragment), 1))
        header = a.header_for(pull, payload)
        older = fleet.stub.Push()
        await older.write(pb.PushRequest(header=header))
        await older.write(chunk_at(payload, 0, 16))
        await until(lambda: staged_bytes(fleet) == 16)
        newer = fleet.stub.Push()
        header.offset_bytes = 16
        await newer.write(pb.PushRequest(header=header))
        await newer.write(chunk_at(payload, 16, 16))
        await until(lambda: staged_bytes(fleet) == 32)
        await older.write(chunk_at(payload, 32, 16))
        answer = await older
        assert (answer.outcome, answer.staged_bytes) == (RESUME, 32)
        await newer.write(chunk_at(payload, 32, 1 << 20))
        await newer.done_writing()
        assert (await newer).outcome == ACCEPTED


async def test_push_resumed_with_a_different_payload_is_refused() -> None:
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        (a,) = await fleet.seeded("a")
        await a.step()
        pull = await a.expect("pull")
        n = a.num_elements(pull.fragment)
        first, second = (a.encode(vector_for(1, n, seed)) for seed in (1, 2))
        begun = [pb.PushRequest(header=a.header_for(pull, first)), chunk_at(first, 0, 8)]
        assert (await a.send_all(begun)).outcome == RESUME
        answer = await a.send(a.header_for(pull, second), second)
        assert (answer.outcome, answer.reason) == (REFUSED, "MALFORMED")


@pytest.mark.parametrize(
    ("num_chunks", "reason"), [(0, "NO_PROGRESS"), (1, "TOO_LATE")], ids=["no bytes", "some"]
)
async def test_stalled_push_is_answered_and_does_not_block_the_round(
    num_chunks: int, reason: str
) -> None:
    settings = make_settings(quorum=1, num_learners=2, push_floor_s=20.0, push_timeout_s=20.0)
    async with serving(settings=settings) as fleet:
        a, b = await fleet.seeded("a", "b")
        for learner in (a, b):
            await learner.step()
        pulls = {x.learner_id: await x.expect("pull") for x in (a, b)}
        payload = b.encode(vector_for(1, b.num_elements(1), 1))
        chunks = [chunk_at(payload, 0, 8)] * num_chunks
        header = b.header_for(pulls["b"], payload)
        stalled = BrokenPush(b, [pb.PushRequest(header=header), *chunks])
        await fleet.has_staged("b", 8 * num_chunks)
        assert (await a.push(pulls["a"])).outcome == ACCEPTED
        fleet.skip(settings.push_timeout_s)
        answer = await asyncio.wait_for(stalled.call, 10)
        assert (answer.outcome, answer.reason) == (DROPPED, reason)
        await fleet.committed_is(1)
        assert not list(fleet.engine.pending_pushes)
        late = await b.send(header, payload)
        assert (late.outcome, late.reason) == (DROPPED, reason), "the first answer stands"
        await stalled.break_off()


async def test_a_repeated_push_gets_the_first_answer_and_is_merged_once() -> None:
    """Also where both are sent at the same time."""
    results = []
    for num_copies in (1, 3):
        settings = make_settings(num_learners=1, outer_learning_rate=0.5)
        async with serving(settings=settings) as fleet:
            (a,) = await fleet.seeded("a")
            await a.step()
            pull = await a.expect("pull")
            copies = [a.push(pull) for _ in range(num_copies)]
            answers = await asyncio.gather(*copies, return_exceptions=True)
            assert all(x.outcome in {ACCEPTED, RESUME} for x in answers)
            assert any(x.outcome == ACCEPTED for x in answers)
            await fleet.committed_is(1)
            again = await a.push(pull, base=version_to(fleet.engine.updates.version(0)))
            assert (again.outcome, again.reason) == (ACCEPTED, "DUPLICATE")
            results.append(fleet.published()[pull.fragment][1])
            assert (await fleet.status()).totals.contributions == 1
    assert results[0] == results[1]


async def test_pushes_wait_for_staging_room_in_order_and_beyond_their_time_limit() -> None:
    settings = make_settings(quorum=3, num_learners=3, codec_up="fp32")
    async with serving(settings=settings, max_staged_bytes=100) as fleet:
        a, b, c = await fleet.seeded("a", "b", "c")
        for learner in (a, b, c):
            await learner.step()
        pulls = {x.learner_id: await x.expect("pull") for x in (a, b, c)}
        round_ = fleet.engine.core.state.rounds[0]
        payload = a.encode(vector_for(1, a.num_elements(1), 1))
        begun = [pb.PushRequest(header=a.header_for(pulls["a"], payload)), chunk_at(payload, 0, 8)]
        assert (await a.send_all(begun)).outcome == RESUME
        waiting = []
        for name, learner in (("c", c), ("b", b)):
            waiting.append(asyncio.ensure_future(learner.push(pulls[name])))
            await until(lambda name=name: round_.pending[name].held_for)
            round_.pending[name].limit_s = round_.pending[name].late_at = 0.0
        fleet.engine.core.next_deadline = 0.0
        fleet.engine.handle(ev.Tick())
        assert fleet.engine.pending_pushes.staged_bytes == len(payload)
        header = a.header_for(pulls["a"], payload, offset_bytes=8)
        assert (await a.send(header, payload)).outcome == ACCEPTED
        assert [x.outcome for x in await asyncio.gather(*waiting)] == [ACCEPTED, ACCEPTED]
        assert list(round_.accepted) == ["a", "c", "b"]
        assert fleet.engine.pending_pushes.staged_bytes == 0


async def test_a_push_that_is_dropped_while_it_waits_gives_up_its_place() -> None:
    settings = make_settings(quorum=1, num_learners=3, codec_up="fp32")
    async with serving(settings=settings, max_staged_bytes=100) as fleet:
        a, b, c = await fleet.seeded("a", "b", "c")
        for learner in (a, b, c):
            await learner.step()
        pulls = {x.learner_id: await x.expect("pull") for x in (a, b, c)}
        round_ = fleet.engine.core.state.rounds[0]
        payload = a.encode(vector_for(1, a.num_elements(1), 1))
        await a.send_all([pb.PushRequest(header=a.header_for(pulls["a"], payload))])
        waiting = []
        for name, learner in (("b", b), ("c", c)):
            waiting.append(asyncio.ensure_future(learner.push(pulls[name])))
            await until(lambda name=name: round_.pending[name].held_for)
        b.hang_up()
        assert (await waiting[0]).reason == Reason.LEARNER_GONE
        assert fleet.engine.pending_pushes.staged_bytes == len(payload)
        a.hang_up()
        assert (await waiting[1]).outcome == ACCEPTED
        assert fleet.engine.pending_pushes.staged_bytes == 0


async def test_time_behind_other_tensor_work_is_not_the_learners() -> None:
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        (a,) = await fleet.seeded("a")
        await a.step()
        pull = await a.expect("pull")
        is_free = threading.Event()
        busy = fleet.engine.tensors_runner.submit(is_free.wait)
        try:
            push = asyncio.ensure_future(a.push(pull))
            pending = fleet.engine.core.state.rounds[0].pending["a"]
            await until(lambda: pending.held_for == ev.WAIT_FOR_VALIDATION)
        finally:
            is_free.set()
        await busy
        assert (await push).outcome == ACCEPTED


async def test_an_older_base_is_carried_over_exactly() -> None:
    """v + (now - base), bit for bit, where another learner was merged in between."""
    settings = make_settings(
        num_learners=2,
        grace=False,
        merge="average",
        codec_up="fp32",
        codec_down="fp32",
        outer_optimizer="nesterov",  # The formula below does not flatten.
        recipe="classic",
    )
    async with serving(settings=settings) as fleet:
        a, b = await fleet.seeded("a", "b")
        seed = fleet.engine.updates.published(1)
        base = version_to(fleet.engine.updates.version(1))
        for step in range(1, 5):
            await a.turn()
            await fleet.committed_is(step)
        now = fleet.engine.updates.published(1)
        residual = fleet.engine.updates.state(1).residual
        assert not np.array_equal(now, seed)
        v = vector_for(1, b.num_elements(1), 77).numpy()
        await b.step()
        pull = await b.expect("pull")
        assert (pull.global_step, pull.fragment) == (5, 1)
        assert (await b.push(pull, v, base=base)).outcome == ACCEPTED
        await fleet.committed_is(5)
        merged = v + (now - seed)
        exact = (now + residual) - merged
        delta = get_codec("fp32").decode(get_codec("fp32").encode(exact - now), len(exact))
        assert np.array_equal(fleet.engine.updates.published(1), now + delta)
        wrong = (now + residual) - v
        assert not np.array_equal(fleet.engine.updates.published(1), wrong)


async def test_a_base_older_than_its_own_contribution_is_refused() -> None:
    settings = make_settings(num_learners=1)
    async with serving(settings=settings) as fleet:
        (a,) = await fleet.seeded("a")
        base = version_to(fleet.engine.updates.version(1))
        for step in range(1, 5):
            await a.turn()
            await fleet.committed_is(step)
        await a.step()
        answer = await a.push(await a.expect("pull"), base=base)
        assert (answer.outcome, answer.reason) == (REFUSED, "ALREADY_MERGED")


async def test_decoding_a_dropped_push_does_not_affect_its_successor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A push is dropped while it is decoded; its learner, asked again, sends another one."""
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        (a,) = await fleet.seeded("a")
        await a.step()
        pull = await a.expect("pull")
        gate: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        submit = fleet.engine.tensors_runner.submit

        def held(job: Callable[[], object]) -> Awaitable[object]:
            async def late() -> object:
                await gate
                return await submit(job)

            return asyncio.ensure_future(late())

        monkeypatch.setattr(fleet.engine.tensors_runner, "submit_brief", held)
        size = len(a.encode(vector_for(1, a.num_elements(1), 1)))
        first = asyncio.ensure_future(a.push(pull))
        await until(
            lambda: [
                t for t in fleet.engine.pending_pushes if t.stager and t.stager.num_bytes == size
            ]
        )
        declined = pb.PullDeclined(global_step=1, fragment=1, reason="NOT_READY")
        await a.send_report(pull_declined=declined)
        await until(lambda: not list(fleet.engine.pending_pushes))
        await a.step()
        again = await a.expect("pull")
        payload = a.encode(vector_for(1, a.num_elements(1), 2))
        header = a.header_for(again, payload)
        begun = [pb.PushRequest(header=header), chunk_at(payload, 0, 8)]
        assert (await a.send_all(begun)).outcome == RESUME
        gate.set_result(None)
        assert (await first).outcome == DROPPED
        header.offset_bytes = 8
        assert (await a.send(header, payload)).outcome == ACCEPTED
        assert payload_digest(payload) == header.encoding.digest
