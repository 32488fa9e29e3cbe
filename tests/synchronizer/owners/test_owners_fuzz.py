"""Fuzzes an owner's port with mutated messages."""

from __future__ import annotations

import asyncio
import random

import pytest

from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import UpdateName
from synchronizer_server.owners import group
from tests.support.fuzz.calls import OK, exchange
from tests.support.fuzz.leader import errors_logged
from tests.support.fuzz.mutate import Mutator
from tests.support.fuzz.sequences import METHODS
from tests.support.synchronizer.fake_learner import ACCEPTED, REFUSED, chunk_at, until
from tests.support.synchronizer.owner_kit import spread
from tests.support.synchronizer.vectors import vector_for

pytestmark = pytest.mark.asyncio

CALLS = 60


async def test_an_announced_push_is_taken_whole_or_refused_and_its_owner_stays(monkeypatch):
    monkeypatch.setattr(group, "HELLO_S", 0.0)  # for a header that names what is never announced
    mutator, words, outcomes = Mutator(random.Random(1)), set(), set()
    with errors_logged() as log:
        async with spread(quarantine_after=0, overlap=1, grace=False) as s:
            owner = await s.add()
            served, [learner, other] = owner.service.group, s.learners
            s.fleet.engine.core.state.quorum = 1
            other.hang_up()
            async with open_channel(owner.address, "test") as channel:
                for _ in range(CALLS):
                    await learner.step()
                    pull = await learner.expect("pull")
                    payload = learner.encode(
                        vector_for(pull.fragment, learner.num_elements(pull.fragment), 1)
                    )
                    header = learner.header_for(pull, payload, payload_at_owner=True)
                    right = [pb.PushRequest(header=header)]
                    right += [chunk_at(payload, i) for i in range(0, len(payload), 32)]
                    told = asyncio.create_task(learner.send_all(right))
                    if pull.owner:
                        await until(lambda: served._pushes)
                        answer = await exchange(channel, METHODS["Push"], mutator.sequence(right))
                        words.add(answer.code)
                        if served._pushes:  # still open: the payload goes through the leader
                            await learner.send(learner.header_for(pull, payload), payload)
                    outcome = (await told).outcome
                    outcomes.add(outcome)
                    if outcome == ACCEPTED:
                        await s.fleet.committed_is(pull.global_step)
                    await until(lambda: not served._pushes)
            assert owner.service.group is served
    assert log.lines == []
    # gRPC's client forgets the status of a call that ends while it writes.
    assert words - {"UNAVAILABLE"} == {OK, "RESUME", "MALFORMED", "NOT_ASKED"}
    assert outcomes == {ACCEPTED, REFUSED}


async def test_fetch_is_answered_or_refused_and_rounds_continue(monkeypatch):
    monkeypatch.setattr("tests.support.fuzz.calls.WAITING", ())  # at an owner every Watch ends
    mutator, words = Mutator(random.Random(1)), set()
    with errors_logged() as log:
        async with spread() as s:
            owner = await s.add()
            await s.rounds(1)
            name = UpdateName(fragment=1, digest=owner.service.group._updates[1][0])
            right = pb.WatchRequest(watcher_id="a", fetch=name)
            async with open_channel(owner.address, "test") as channel:
                for _ in range(2 * CALLS):
                    answer = await exchange(channel, METHODS["Watch"], [mutator.message(right)])
                    words.add(answer.code)
            await s.rounds(2)
            assert [x.num_rounds for x in s.fleet.engine.owners.status()] == [2]
    assert log.lines == []
    assert words == {OK, "MALFORMED", "NOT_LEADING"}
