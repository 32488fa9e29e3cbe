"""A piece that all learners have frozen stops moving, with any number of shards."""

import asyncio

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.wire import version_to
from tests.support.outer_optimizers import outer_settings
from tests.support.synchronizer.fake_learner import ACCEPTED
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, scripted, settings_for

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


async def sync(fleet, first=(), second=(), **changes):
    """Merges every fragment once. Each learner states its own pieces to be frozen."""
    for _ in range(NUM_FRAGMENTS):
        pull = await fleet.pulled()
        pushes = [
            await fleet.push(0, pull, frozen_pieces=first),
            await fleet.push(
                1, pull, frozen_pieces=second, **(changes if pull.fragment == 1 else {})
            ),
        ]
        assert [x.outcome for x in await asyncio.gather(*pushes)] == [ACCEPTED] * 2
        await until(lambda step=pull.global_step: fleet.replica.committed >= step)


async def first_pieces(fleet):
    """Returns the published values of the first piece of every fragment."""
    values, updates = [], fleet.engine.updates
    for p, fragment in enumerate(fleet.layout.fragments):
        state = updates.state(p)
        if fleet.replica.addresses:
            state = await fleet.replica.state_of(p, updates.version(p))
        values.append(state.published[: fragment.pieces[0].num_elements])
    return np.concatenate(values)


@pytest.mark.parametrize("optimizer", [pytest.param("nesterov", marks=pytest.mark.release), "cgad"])
async def test_frozen_piece_stops_and_resumes_alike_on_shards(tmp_path, caplog, optimizer):
    """The pushes have values in that piece, as with error feedback."""
    run, results = settings_for(codec_down="int4", **outer_settings(optimizer)), []
    for num_shards in (1, 3):
        async with scripted(tmp_path / str(num_shards), num_shards, run) as fleet:
            await sync(fleet)
            before, base = await first_pieces(fleet), fleet.engine.updates.version(1)
            await sync(fleet, [0], [0])
            if num_shards > 1:
                await fleet.replica.restart_shard(1)
            fleet.engine.core.state.lineage._contributed[1].clear()
            await sync(fleet, [0], [0], base=version_to(base))
            assert np.array_equal(await first_pieces(fleet), before)
            assert all(fleet.engine.updates.newest_update(p) for p in range(NUM_FRAGMENTS))
            await sync(fleet, [0], [])
            assert np.mean(await first_pieces(fleet) != before) > 0.5
            results.append(fleet.digests())
    assert results[0] == results[1]
    assert "without being rebased" not in caplog.text


async def test_no_bit_changes_while_one_learner_trains_the_piece(tmp_path):
    results = []
    for i, (num_shards, *stated) in enumerate([(1, [], []), (1, [0], []), (3, [0], [])]):
        async with scripted(tmp_path / str(i), num_shards) as fleet:
            await sync(fleet)
            await sync(fleet, *stated)
            results.append(fleet.digests())
    assert results == [results[0]] * 3


async def test_push_that_names_an_unknown_piece_is_refused(tmp_path):
    async with scripted(tmp_path, 1) as fleet:
        answer = await (await fleet.push(0, await fleet.pulled(), frozen_pieces=[99]))
        assert answer.reason == Reason.MALFORMED
