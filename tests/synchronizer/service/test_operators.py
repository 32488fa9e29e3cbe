"""Operators' commands over gRPC: quorum, drain and fragment rollback."""

import asyncio
import logging

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.wire import held_to
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2
from synchronizer_server.core import events as ev
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.messages import mentions, numbers
from tests.support.synchronizer.fake_learner import (
    PATIENCE_S,
    FakeLearner,
    LoopbackLeader,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.asyncio


def set_quorum(fleet: LoopbackLeader, quorum: int, request_id: str = "q") -> object:
    request = pb.SetQuorumRequest(request_id=request_id, quorum=quorum)
    return fleet.admin.SetQuorum(request, timeout=PATIENCE_S)


def drain(fleet: LoopbackLeader, learner_id: str, request_id: str = "d") -> object:
    request = pb.DrainLearnerRequest(
        request_id=request_id, learner_id=learner_id, reason="new\ndisk"
    )
    return fleet.admin.DrainLearner(request, timeout=PATIENCE_S)


def roll_back(
    fleet: LoopbackLeader, fragment: int, *, request_id: str = "r", reason: str = "it went bad"
) -> object:
    request = pb.RollBackFragmentRequest(request_id=request_id, fragment=fragment, reason=reason)
    return fleet.admin.RollBackFragment(request, timeout=PATIENCE_S)


async def test_quorum_is_set_once_and_warns_above_the_live_learners(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with serving(settings=make_settings(grace=False)) as fleet:
        (a,) = await fleet.seeded("a")
        with caplog.at_level(logging.WARNING):
            assert (await set_quorum(fleet, 2)).quorum == 2
        assert "only 1 learners are live" in caplog.text
        assert (await fleet.status()).quorum == 2
        await set_quorum(fleet, 1, "other")
        assert (await set_quorum(fleet, 2)).quorum == 2, "the answer of the first time"
        assert (await fleet.status()).quorum == 1, "and nothing else"
        await a.turn()
        await fleet.committed_is(1)


@pytest.mark.parametrize("quorum", [0, 100_001, 2**32 - 1])
async def test_invalid_quorum_is_refused(quorum: int) -> None:
    async with serving() as fleet:
        assert (await refusal(set_quorum(fleet, quorum))).reason is Reason.CONFIG_INVALID
        assert (await refusal(set_quorum(fleet, 1, ""))).reason is Reason.MALFORMED
        assert (await fleet.status()).quorum == 1
        assert (await set_quorum(fleet, 1, "q")).quorum == 1, "a refusal is no answer to keep"


async def test_quorum_above_the_fixed_shards_is_refused() -> None:
    async with serving(settings=make_settings(num_learners=3, data_mode="shards")) as fleet:
        error = await refusal(set_quorum(fleet, 4))
        assert error.reason is Reason.QUORUM_ABOVE_LEARNERS
        assert numbers(error.message)[:2] == [4, 3]
        assert (await fleet.status()).quorum == 1
        assert (await set_quorum(fleet, 3, "all")).quorum == 3
    leased = make_settings(num_learners=3, data_mode="leases", grace=False)
    async with serving(settings=leased) as fleet:
        await fleet.seeded("a")
        assert (await set_quorum(fleet, 4)).quorum == 4, "more may join"
        (wait,) = [x for x in (await fleet.status()).waits if x.reason == "quorum"]
        assert mentions(wait.detail, "3 more", "never joined")


@pytest.mark.parametrize("kept", [True, False])
async def test_the_quorum_outlives_a_restart_in_the_membership_or_in_the_record(
    kept: bool,
) -> None:
    store, membership = StoreInMemory(), MemoryMembership()
    settings = make_settings(num_learners=2)
    first = await LoopbackLeader(settings=settings, store=store, membership=membership).start()
    a, b = await first.seeded("a", "b")
    await set_quorum(first, 2)
    for learner in (a, b):
        await learner.step()
    for learner in (a, b):
        await learner.push(await learner.expect("pull"))
    await first.committed_is(1)
    await first.stop()
    again = membership if kept else MemoryMembership()
    async with serving(settings=settings, store=store, membership=again) as second:
        assert (await second.status()).quorum == 2


async def test_a_learner_is_asked_to_leave_on_its_report_stream() -> None:
    async with serving() as fleet:
        a = await fleet.learner("a")
        await drain(fleet, "a")
        told = await a.expect("drain")
        assert isinstance(told, synchronizer_pb2.Drain)
        assert told.reason == "new disk"
        error = await refusal(drain(fleet, "b", "d2"))
        assert error.reason is Reason.UNKNOWN_LEARNER
        assert "learners are a" in error.message


async def lose(fleet: LoopbackLeader, learner: FakeLearner, *, says_goodbye: bool = False) -> None:
    if says_goodbye:
        goodbye = {"learner_id": learner.learner_id, "incarnation": learner.incarnation}
        await fleet.stub.Leave(synchronizer_pb2.LeaveRequest(**goodbye), timeout=PATIENCE_S)
    learner.hang_up()
    await until(lambda: learner.learner_id not in fleet.engine.streams)


@pytest.mark.parametrize("says_goodbye", [False, True])
async def test_retiring_an_absent_learner_frees_its_shard(says_goodbye: bool) -> None:
    async with serving(settings=make_settings(num_learners=2, data_mode="shards")) as fleet:
        _, b = await fleet.seeded("a", "b")
        await lose(fleet, b, says_goodbye=says_goodbye)
        error = await refusal(FakeLearner(fleet, "c").join())
        assert mentions(error.message, "diloco drain", "retires", "(b)")
        assert (await drain(fleet, "b")).retired
        assert (await drain(fleet, "b", "again")).already_drained
        assert (await fleet.learner("c")).joined.shard == b.joined.shard
        assert states(await fleet.status()) == {"a": "live", "b": "drained", "c": "live"}


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_retired_process_that_was_only_cut_off_does_not_train_on(is_replaced: bool) -> None:
    async with serving(settings=make_settings(num_learners=2)) as fleet:
        _, b = await fleet.seeded("a", "b")
        await lose(fleet, b)
        await drain(fleet, "b")
        if is_replaced:
            await fleet.learner("c")
        await b.open(read=False)
        assert (await refusal(b.call.read())).reason is Reason.UNKNOWN_LEARNER, "join again"
        joining = b.join(previous_incarnation=b.incarnation)
        if is_replaced:
            assert (await refusal(joining)).reason is Reason.NO_SHARD_LEFT
        else:
            await joining
            await b.open()
            assert (await b.expect("drain")).reason == "new disk"


async def test_a_retirement_survives_failovers_without_a_round() -> None:
    same = {
        "settings": make_settings(num_learners=1),
        "store": StoreInMemory(),
        "membership": MemoryMembership(),
    }
    async with serving(**same) as fleet:
        await lose(fleet, await trained(fleet, 1))
        assert (await drain(fleet, "a")).retired
    for _ in range(2):
        async with serving(**same) as later:
            assert states(await later.status()) == {"a": "drained"}
    async with serving(**same) as later:
        a = await later.learner("a")
        await a.turn()
        await later.committed_is(2)
        await lose(later, a, says_goodbye=True)
    async with serving(**same) as last:
        assert states(await last.status()) == {"a": "disconnected"}, "started again, it was let in"


async def test_a_learner_is_starting_until_its_first_step() -> None:
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        (a,) = await fleet.seeded("a")
        assert [x.starting for x in (await fleet.status()).learners] == [True]
        await a.turn()
        assert [x.starting for x in (await fleet.status()).learners] == [False]
        await a.join(request_id="same-process", previous_incarnation=a.incarnation)
        await a.open()
        assert [x.starting for x in (await fleet.status()).learners] == [False]
        await fleet.learner("a", request_id="new-process")
        assert [x.starting for x in (await fleet.status()).learners] == [True]


async def test_drained_state_survives_a_restart() -> None:
    store, settings = StoreInMemory(), make_settings(num_learners=2)
    async with serving(settings=settings, store=store) as fleet:
        a, b = await fleet.seeded("a", "b")
        await drain(fleet, "b")
        await b.expect("drain")
        goodbye = synchronizer_pb2.LeaveRequest(learner_id="b", incarnation=b.incarnation)
        await fleet.stub.Leave(goodbye, timeout=PATIENCE_S)
        assert states(await fleet.status()) == {"a": "live", "b": "drained"}
        assert (await drain(fleet, "b", "again")).already_drained
        await a.turn()
        await fleet.committed_is(1)
    async with serving(settings=settings, store=store) as later:
        assert states(await later.status()) == {"a": "disconnected", "b": "drained"}
        assert (await drain(later, "b", "again")).already_drained
        await later.learner("b")
        assert states(await later.status())["b"] == "live", "started again, it is let in"
        assert not (await drain(later, "b", "anew")).already_drained


def states(status: pb.GetStatusResponse) -> dict[str, str]:
    return {x.learner_id: x.state for x in status.learners}


async def trained(fleet: LoopbackLeader, rounds: int) -> FakeLearner:
    (a,) = await fleet.seeded("a")
    for step in range(1, rounds + 1):
        await a.turn()
        await fleet.committed_is(step)
    return a


async def test_rollback_is_exact_persisted_and_sent_as_a_full_fragment() -> None:
    store = StoreInMemory()
    async with serving(settings=make_settings(num_learners=1), store=store) as fleet:
        a = await trained(fleet, 8)
        engine = fleet.engine
        await until(lambda: engine.core.state.last_opened > fleet.committed)
        ordinary_steps = range(fleet.committed + 1, engine.core.state.last_opened + 1)
        fragment = ordinary_steps.stop % 4
        before = engine.core.state.lineage.before(fragment)
        assert before is not None
        older = store.state_at(fragment, before).published
        assert not np.array_equal(older, engine.updates.published(fragment))
        held = held_to(dict(enumerate(engine.updates.versions())))
        answer = asyncio.ensure_future(roll_back(fleet, fragment))
        await until(lambda: engine.core.state.roll_backs or answer.done())
        for step in ordinary_steps:
            assert (await a.turn()).fragment != fragment
            await fleet.committed_is(step)
        version = (await answer).version
        assert version.digest == before.digest
        assert np.array_equal(engine.updates.published(fragment), older)
        state = engine.updates.state(fragment)
        assert not state.residual.any()
        assert not state.momentum.any()
        record, _ = store.load()
        assert (record.fragment, record.rolled_back) == (fragment, "it went bad")
        updates = engine.updates.plan(fragment, engine.updates.version(fragment))
        assert updates == []
        (update,) = engine.updates.plan(fragment, None)
        assert update.base is None
        watch = fleet.stub.Watch(synchronizer_pb2.WatchRequest(watcher_id="w", held=held))
        async for message in watch:
            if message.WhichOneof("kind") == "header" and message.header.fragment == fragment:
                assert message.header.kind == synchronizer_pb2.UPDATE_KIND_FULL
                assert message.header.result == version
                break
        watch.cancel()
        again = await roll_back(fleet, fragment)
        assert again.version == version, "the same request is done once"
        error = await refusal(roll_back(fleet, fragment, request_id="r2"))
        assert error.reason is Reason.STALE_BASE, "nothing older is a base any more"
    async with serving(settings=make_settings(num_learners=1), store=store) as second:
        assert second.engine.updates.version(fragment).digest == before.digest


async def test_rounds_continue_after_a_rollback() -> None:
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        a = await trained(fleet, 8)
        answer = asyncio.ensure_future(roll_back(fleet, 2))
        await until(lambda: fleet.engine.core.state.roll_backs or answer.done())
        async with asyncio.timeout(3 * PATIENCE_S):
            while fleet.committed < 16:  # a learner steps on, whether it is asked or not
                await a.step()
                try:
                    async with asyncio.timeout(0.5):
                        pull = await a.expect("pull")
                except TimeoutError:
                    continue
                await a.push(pull)
        await answer
        assert fleet.engine.updates.version(2).global_step > 8
        assert {v.global_step > 8 for v in fleet.engine.updates.versions()} == {True}


async def test_impossible_rollback_is_refused_and_pending_one_fails_at_the_end() -> None:
    fleet = await LoopbackLeader(settings=make_settings(num_learners=1)).start()
    assert (await refusal(roll_back(fleet, 0))).reason is Reason.STARTING
    await trained(fleet, 5)
    error = await refusal(roll_back(fleet, 4))
    assert error.reason is Reason.UNKNOWN_FRAGMENT
    assert numbers(error.message) == [4, 0, 3]
    error = await refusal(roll_back(fleet, 1, reason=" \n"))
    assert error.reason is Reason.CONFIG_INVALID
    impatient = roll_back(fleet, 1, request_id="late")
    await until(lambda: fleet.engine.core.state.roll_backs)
    assert impatient.cancel(), "it has no answer yet"
    await fleet.status()
    assert fleet.engine.core.state.roll_backs, "whoever hangs up has ordered it all the same"
    waiting = asyncio.ensure_future(refusal(roll_back(fleet, 1, request_id="late")))
    fleet.engine.handle(ev.DrainStarted())
    assert (await waiting).reason is Reason.DRAINING
    await fleet.stop()
