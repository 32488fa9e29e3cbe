"""Owners of fragments change where the work is done, and never a bit of its result."""

from __future__ import annotations

import asyncio

import pytest
import torch

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.wire import held_to, version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.node.owner import OwnerProcess
from synchronizer_server.runner import InlineRunner
from synchronizer_server.settings import ServerSettings
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    DROPPED,
    KEY,
    PATIENCE_S,
    REFUSED,
    until,
)
from tests.support.synchronizer.owner_kit import StuckRunner, alone, spread, watched

pytestmark = pytest.mark.asyncio

NOWHERE = "127.0.0.1:1"


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"merge": "average"},
        {"outer_optimizer": "sgd"},
        {"granularity": "row", "codec_up": "int4+zstd"},
    ],
)
async def test_fragments_move_as_owners_come_and_go_and_the_result_is_that_of_one_process(settings):
    async with spread(**settings) as s:
        first = await s.add()
        assert s.groups() == {first.address: [1, 3]}
        await s.rounds(4)
        second = await s.add()
        assert s.groups() == {first.address: [1], second.address: [2]}
        await s.rounds(4)
        done = [(x.num_rounds, x.num_relayed) for x in (await s.fleet.status()).owners]
        assert done == [(3, 0), (1, 0)]
        await s.end(first)
        assert s.groups() == {second.address: [1, 3]}
        await s.rounds(2)
        assert s.fleet.published() == await alone(10, **settings)


async def test_learner_that_cannot_reach_an_owner_pushes_through_the_leader():
    async with spread() as s:
        await s.add(advertise=NOWHERE)
        await s.rounds(3)
        [owner] = (await s.fleet.status()).owners
        assert (owner.num_rounds, owner.num_relayed) == (2, 4)
        assert s.fleet.published() == await alone(3)


async def test_a_push_on_an_older_base_is_carried_over_as_the_leader_would():
    results = []
    for has_owner in (True, False):
        async with spread(quorum=1) as s:
            if has_owner:
                await s.add()
            base = version_to(s.learners[1].versions()[1])
            for t in range(1, 6):
                s.fleet.engine.core.state.quorum = 2
                pull = await s.pulled()
                s.fleet.engine.core.state.quorum = 1
                how = {1: {"num_steps": 0}, 5: {"base": base}}.get(t, {})
                _, late = await asyncio.gather(await s.push(0, pull), await s.push(1, pull, **how))
                await s.fleet.committed_is(t)
            assert late.outcome == ACCEPTED
            results.append(s.fleet.published())
    assert results[0] == results[1]


@pytest.mark.parametrize("num_summed", [1, 2])
async def test_lost_sum_is_never_accepted_and_its_work_counts_once(
    num_summed,
):
    async with spread() as s:
        owner = await s.add(runner=StuckRunner(1 + 2 * num_summed))
        pull = await s.pulled()
        pushes = [await s.push(index, pull) for index in range(num_summed)]
        state = s.fleet.engine.core.state
        assert len(state.round(1).accepted) == num_summed
        await s.end(owner)
        for answer in await asyncio.gather(*pushes):
            assert (answer.outcome, answer.reason) == (DROPPED, Reason.UNAVAILABLE)
        await s.rounds(2)
        assert s.fleet.published() == await alone(2)
        assert [x.num_tokens_merged for x in state.roster] == [2 * 64, 2 * 55]
        assert s.fleet.engine.owners.num_sums_lost == 1
        assert s.fleet.engine.totals.answers["accepted", ""] == 4


async def test_push_that_an_owner_rejects_is_refused_and_changes_nothing():
    async with spread() as s:
        await s.add()
        pull = await s.pulled()
        bad = torch.full((s.learners[0].num_elements(pull.fragment),), torch.nan)
        answers = await asyncio.gather(
            await s.push(0, pull, bad), await s.push(1, pull, encoding={"digest": b"x" * 16})
        )
        assert {x.outcome for x in answers} == {REFUSED}
        assert [x.reason for x in answers] == [Reason.NON_FINITE, Reason.CORRUPT]
        await s.rounds(1)
        assert s.fleet.published() == await alone(1)


@pytest.mark.parametrize("is_reached", [True, False])
async def test_updates_come_in_the_leaders_order_wherever_their_payloads_are(is_reached):
    async with spread() as s:
        at = (await (s.add() if is_reached else s.add(advertise=NOWHERE))).address
        held = held_to(dict(enumerate(s.learners[0].versions())))
        await s.rounds(4)
        if is_reached:
            s.fleet.engine.updates.chunks_of = lambda _: ()
        request = pb.WatchRequest(watcher_id="w", held=held, checks_xxh3=True)
        assert await watched(s, request) == [(1, at), (2, ""), (3, at), (4, "")]


async def test_an_owner_with_another_key_gets_nothing_and_ends():
    async with spread() as s:
        with pytest.raises(DilocoError, match="a different key"):
            await asyncio.wait_for(s.tasks[s.start(b"another key altogether")], PATIENCE_S)
        assert not s.groups()


async def test_an_owner_whose_tensor_work_hangs_leaves():
    # The initial upload has the same timeout, and must fit into it on a busy machine.
    async with spread(lease_timeout_s=0.3, push_floor_s=0.1, push_timeout_s=1.0) as s:
        told = []
        s.fleet.engine.owners._log_change = lambda _, what, __: told.append(what)
        s.start(runner=StuckRunner(1))
        await until(lambda: len(told) == 2)
        assert not s.groups()


async def test_undialable_address_is_refused_at_the_start():
    settings = ServerSettings(address="0.0.0.0:0", peers=NOWHERE, insecure=True)
    with pytest.raises(UsageError, match="--advertise"):
        OwnerProcess(settings, KEY, InlineRunner())
