"""An evaluator follows a sharded run without a payload passing through the leader."""

import asyncio
import contextlib

import pytest

from learner_client.sync.observer import Observer
from learner_client.transport.leaders import LeaderSearch
from tests.support.synchronizer.fake_learner import PATIENCE_S
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, scripted, settings_for


@pytest.mark.integration
@pytest.mark.asyncio
async def test_an_observer_fetches_from_the_shards_and_skips_what_they_have_dropped(tmp_path):
    async with scripted(tmp_path, 2, settings_for(retained_updates=1)) as fleet:
        passed_on = []
        fragments = fleet.engine.fragments
        fragments.updates_for = fragments.fetch_range = lambda *call: passed_on.append(call)
        search = LeaderSearch(fleet.replica.address, name="evaluator")
        copies = Observer(search, fleet.layout, fleet.settings).follow()
        async with contextlib.aclosing(search.transport), contextlib.aclosing(copies):
            for num_rounds in (0, 1, 1, 2 * NUM_FRAGMENTS + 1):
                await fleet.rounds(num_rounds)
                published = await asyncio.wait_for(anext(copies), PATIENCE_S)
                assert published.global_step == fleet.replica.committed
                assert published.versions == fleet.engine.updates.versions()
        assert passed_on == []
