"""A stopped or killed synchronizer resumes without losing a round or merging one twice."""

import asyncio
import json
import logging
from pathlib import Path

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.work import Work
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.leader.round_work import RoundWork
from synchronizer_server.membership.base import MembershipState
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.envelope import encode_run
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.messages import log_lines
from tests.support.outer_optimizers import outer_settings
from tests.support.synchronizer.fake_learner import (
    DROPPED,
    REFUSED,
    FakeLearner,
    LoopbackLeader,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.fake_watcher import FakeWatcher
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.asyncio

SETTINGS = {
    "num_learners": 2, "grace": False, "outer_learning_rate": 0.7, "outer_momentum": 0.3,
}  # fmt: skip


def fleet_on(path: Path, **changes: object) -> LoopbackLeader:
    store = DiskStore(path / "store", "run", durability="async")
    return LoopbackLeader(settings=make_settings(**SETTINGS), store=store, **changes)


async def back(fleet: LoopbackLeader, learner_id: str) -> FakeLearner:
    """The same process comes back: same id, same request id."""
    learner = FakeLearner(fleet, learner_id)
    await learner.join()
    await learner.open()
    return learner


async def turns(fleet: LoopbackLeader, learners: list[FakeLearner], num_rounds: int) -> None:
    """Rounds with one contributor each, in turn, with pushes that depend on the round alone."""
    for _ in range(num_rounds):
        step = fleet.committed + 1
        learner = learners[step % len(learners)]
        # After two slow turns on a busy machine, a span would also pull the other learner.
        for known in fleet.engine.core.state.roster:
            known.span.end()
        await learner.step()
        pull = await learner.expect("pull")
        generator = torch.Generator().manual_seed(step)
        vector = torch.randn(learner.num_elements(pull.fragment), generator=generator)
        answer = await learner.push(pull, vector)
        assert answer.reason == "", answer
        await fleet.committed_is(step)


def states_of(fleet: LoopbackLeader) -> list[bytes]:
    """Published copy, residual and momentum of every fragment, bit for bit."""
    states = [fleet.engine.updates.state(i) for i in range(fleet.layout.num_fragments)]
    vectors = [t for s in states for t in (s.published, s.residual, s.momentum)]
    return [t.tobytes() for t in vectors]


@pytest.mark.each_value
@pytest.mark.parametrize("drain", [True, False], ids=["drained", "crashed"])
@pytest.mark.parametrize("optimizer", ["nesterov", "sgd", "heloco", "isoloco", "cgad"])
async def test_a_restart_in_the_middle_changes_no_bit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, drain: bool, optimizer: str
) -> None:
    """Ten rounds with a restart in between end as ten rounds without one."""
    for name, value in outer_settings(optimizer).items():
        monkeypatch.setitem(SETTINGS, name, value)
    async with serving(settings=make_settings(**SETTINGS)) as whole:
        await turns(whole, await whole.seeded("a", "b"), 10)
        expected = states_of(whole)

    first = await fleet_on(tmp_path).start()
    await turns(first, await first.seeded("a", "b"), 6)
    before = first.published()
    shards = {x.learner_id: x.shard for x in (await first.status()).learners}
    await first.stop(drain=drain)

    second = await fleet_on(tmp_path).start()
    try:
        assert second.committed == 6
        assert second.published() == before
        state = second.engine.core.state
        assert state.term == 2
        steps = {x.learner_id: (x.local_step, x.shard) for x in state.roster}
        assert steps == {"a": (3, shards["a"]), "b": (3, shards["b"])}
        learners = [await back(second, x) for x in ("a", "b")]
        assert [x.joined.incarnation.number for x in learners] == [2, 2]
        assert [x.joined.local_step for x in learners] == [3, 3]
        assert not any(x.joined.seed for x in learners)
        await turns(second, learners, 4)
        assert states_of(second) == expected
        assert second.engine.core.state.account.of("a").merged == 5 * 64
    finally:
        await second.stop()


async def test_a_contribution_whose_answer_was_lost_is_not_merged_twice(tmp_path: Path) -> None:
    first = await fleet_on(tmp_path).start()
    a, b = await first.seeded("a", "b")
    await turns(first, [b, a], 4)
    base = version_to(first.engine.updates.version(1))
    await a.step()
    pull = await a.expect("pull")
    payload = a.encode(torch.ones(a.num_elements(1)))
    header = a.header_for(pull, payload)
    await a.send(header, payload)  # the answer never reaches the learner
    await first.committed_is(5)
    await first.stop()

    async with serving(settings=first.settings, store=reopened(tmp_path)) as second:
        published = second.published()
        a.fleet = second
        answer = await a.send(header, payload)
        assert (answer.outcome, answer.reason) == (REFUSED, "STALE_TERM")
        again = await back(second, "a")
        again.local_step = a.local_step
        await again.step()
        pull = await again.expect("pull")
        while pull.fragment != 1:
            await again.push(pull)
            await second.committed_is(pull.global_step)
            published = second.published()
            await again.step()
            pull = await again.expect("pull")
        answer = await again.push(pull, torch.ones(a.num_elements(1)), base=base)
        assert (answer.outcome, answer.reason) == (DROPPED, "STALE_BASE")
        assert second.published()[1] == published[1]


def reopened(path: Path) -> DiskStore:
    return DiskStore(path / "store", "run", durability="async")


async def test_a_kill_between_persist_and_publish_loses_no_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await fleet_on(tmp_path).start()
    a, _ = await first.seeded("a", "b")
    await turns(first, [a], 2)
    watcher = FakeWatcher(first).start()
    await until(watcher.follows)

    class KilledError(Exception):
        pass

    def die(*_: object) -> None:
        raise KilledError

    monkeypatch.setattr(RoundWork, "publish", die)
    await a.step()
    await a.push(await a.expect("pull"))
    await until(first.engine.fatal.is_set)
    assert isinstance(first.engine.failure, KilledError)
    assert watcher.held[3][0].global_step == 0, "nothing was published"
    monkeypatch.undo()
    await first.stop()

    async with serving(settings=first.settings, store=reopened(tmp_path)) as second:
        assert second.committed == 3
        follower = FakeWatcher(second).start(watcher.held)
        await until(lambda: follower.caught_up)
        assert follower.follows()
        assert [f for f, _ in follower.kinds] == [3]
        assert follower.held[3][0].global_step == 3
        await follower.stop()


async def test_a_run_that_was_joined_but_never_seeded_begins_anew(tmp_path: Path) -> None:
    first = await fleet_on(tmp_path).start()
    a = await first.learner("a")
    await a.seed_fragment(0)
    await first.stop()
    async with serving(settings=first.settings, store=reopened(tmp_path)) as second:
        b = FakeLearner(second, "b")
        assert (await b.join()).seed
        await b.open()
        await b.seed()
        await until(lambda: second.engine.core.state.seeded)


async def test_an_empty_store_of_a_run_that_has_merged_is_never_seeded_again() -> None:
    membership = MemoryMembership()
    await membership.mark_seeded(1)
    with pytest.raises(DilocoError) as caught:
        await LoopbackLeader(membership=membership).start()
    assert caught.value.reason is Reason.STORE_LOST
    assert "new run_id" in caught.value.message


async def test_a_restart_marks_the_seed_that_the_membership_missed() -> None:
    store, membership = StoreInMemory(), MemoryMembership()
    first = await LoopbackLeader(store=store).start()
    await first.seeded("a")
    await first.stop()
    async with serving(store=store, membership=membership):
        assert await membership.is_seeded()


@pytest.mark.parametrize("changes", [{"strategy": "tensor"}, {"num_fragments": 3}])
async def test_settings_that_change_the_layout_of_a_run_are_refused(
    changes: dict[str, object],
) -> None:
    store = StoreInMemory()
    first = await LoopbackLeader(store=store).start()
    await first.seeded("a")
    await first.stop()
    with pytest.raises(DilocoError) as caught:
        await LoopbackLeader(store=store, settings=make_settings(**changes)).start()
    assert caught.value.reason is Reason.CONFIG_CONFLICT
    assert "'balanced' with 4 fragments" in caught.value.message


async def test_the_quorum_of_an_operator_outlives_a_restart() -> None:
    store, membership = StoreInMemory(), MemoryMembership()
    first = await LoopbackLeader(store=store, membership=membership).start()
    await first.seeded("a")
    await first.stop()
    await membership.set_quorum(3, 1)
    async with serving(store=store, membership=membership) as second:
        assert (await second.status()).quorum == 3


@pytest.mark.parametrize("operator_set", [False, True])
async def test_without_membership_the_quorum_comes_from_the_record_then_the_settings(
    operator_set: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def away(self: MemoryMembership) -> MembershipState:
        raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "redis does not answer")

    store = StoreInMemory()
    first = await LoopbackLeader(store=store).start()
    if operator_set:
        first.engine.handle(ev.QuorumSet(quorum=3))
    await first.seeded("a")
    await first.stop()
    monkeypatch.setattr(MemoryMembership, "read_back", away)
    async with serving(store=store, settings=make_settings(quorum=2)) as second:
        assert (await second.status()).quorum == (3 if operator_set else 2)
    assert log_lines(caplog, logging.WARNING, "quorum", Reason.MEMBERSHIP_UNAVAILABLE)


@pytest.mark.parametrize("layout", [None, {}, {"tensors": [{}], "fingerprint": "x"}])
async def test_a_layout_that_cannot_be_read_is_a_corrupt_store(layout: object) -> None:
    store = StoreInMemory()
    first = await LoopbackLeader(store=store).start()
    await first.seeded("a")
    await first.stop()
    store.volume.plant(store.volume.root / "run.json", encode_run("run", {"layout": layout}))
    with pytest.raises(DilocoError) as caught:
        await LoopbackLeader(store=store).start()
    assert caught.value.reason is Reason.STORE_CORRUPT


async def test_a_record_holds_what_happened_in_its_round(tmp_path: Path) -> None:
    journal = tmp_path / "events.jsonl"
    first = await fleet_on(tmp_path, journal=journal).start()
    a, b = await first.seeded("a", "b")
    await turns(first, [b, a], 2)
    await first.stop(drain=True)
    loaded = reopened(tmp_path)
    record, tensors = loaded.load()
    loaded.close()
    assert isinstance(record, RoundRecord)
    assert (record.global_step, record.fragment, len(tensors)) == (2, 2, 4)
    (contribution,) = record.contributions
    assert (contribution.learner_id, contribution.num_tokens) == ("b", 64)
    assert record.num_tokens_merged == 128
    lines = [json.loads(line) for line in journal.read_text().splitlines()]
    kinds = [x["kind"] for x in lines if x["kind"] not in {"learner", "wait"}]
    assert kinds == ["start", "seeded", "round", "round", "account", "drained"]
    rounds = [x for x in lines if x["kind"] == "round"]
    assert [(x["global_step"], x["contributors"]) for x in rounds] == [(1, ["a"]), (2, ["b"])]
    assert all("time" in x for x in lines)


async def test_a_hung_learner_does_not_block_the_drain_forever() -> None:
    """A drain waits for rounds in flight; a crash of the process in it loses nothing either."""
    fleet = await LoopbackLeader(
        settings=make_settings(num_learners=1, strategy="balanced")
    ).start()
    (a,) = await fleet.seeded("a")
    fleet.shorten(push_floor_s=0.3, push_timeout_s=0.3)
    await a.step()
    await a.expect("pull")
    await asyncio.wait_for(fleet.stop(drain=True), 15)
    assert fleet.committed == 0


async def test_a_join_during_the_drain_must_retry_later() -> None:
    settings = make_settings(num_learners=2, grace=False)
    fleet = await LoopbackLeader(settings=settings).start()
    (a,) = await fleet.seeded("a")
    await a.step()
    pull = await a.expect("pull")
    stopping = asyncio.ensure_future(fleet.stop(drain=True))
    await until(lambda: fleet.engine.core.state.draining)
    assert (await refusal(FakeLearner(fleet, "b").join())).reason is Reason.DRAINING
    assert (await fleet.status()).state == "draining"
    await a.push(pull)
    await stopping
    assert fleet.committed == 1, "the round in flight was finished"


async def test_a_learner_missing_from_the_record_keeps_its_shard_if_it_is_free() -> None:
    """It joined under a leader that died before the next round: its data must stay its own."""
    async with serving() as fleet:
        b = FakeLearner(fleet, "b")
        assert (await b.join(shard=2)).shard == 2
        c = FakeLearner(fleet, "c")
        assert (await c.join(shard=2)).shard == 0, "taken: the lowest that is free"
        assert (await FakeLearner(fleet, "d").join(shard=99)).shard == 1
        assert (await b.join(shard=1)).shard == 2, "what is known of it counts"


async def test_the_account_of_departed_learners_survives_a_restart(tmp_path, monkeypatch) -> None:
    async def accounts(fleet: LoopbackLeader) -> dict[str, tuple[int, Work]]:
        state = fleet.engine.core.state
        shown = (await fleet.status()).learners
        return {x.learner_id: (x.shard, state.account.of(x.learner_id).work) for x in shown}

    monkeypatch.setattr("synchronizer_server.core.state.DEPART_TOGETHER", 1)
    journal = tmp_path / "events.jsonl"
    first = await fleet_on(tmp_path, journal=journal).start()
    a, b = await first.seeded("a", "b")
    await turns(first, [a, b], 2)
    await first.stub.Leave(pb.LeaveRequest(learner_id="b", incarnation=b.incarnation))
    await turns(first, [a], 10)
    before = await accounts(first)
    await first.stop()
    assert before["b"][1].merged == 64
    assert len(list(tmp_path.glob("store/*/*/departed-*"))) == 1
    lines = [x for x in map(json.loads, journal.read_text().splitlines()) if x["kind"] == "account"]
    assert [list(x["departed"]) for x in lines if "departed" in x] == [[], ["b"]]
    assert list(lines[-1]["learners"]) == ["a"]
    second = await fleet_on(tmp_path).start()
    try:
        assert await accounts(second) == before
        assert (await back(second, "b")).incarnation.number == 2
    finally:
        await second.stop()
