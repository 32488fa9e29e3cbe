"""A meeting waits for a site that may still change the model."""

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.rpc.wire import source_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import DataSource
from tests.support.learner.learner_kit import make_settings
from tests.support.synchronizer.fake_learner import FakeLearner, serving

pytestmark = pytest.mark.asyncio

SOURCE = DataSource("web", 100)


async def ask(learner, meeting=0, owed=(), wishes=()):
    """States a learner's place, and returns whether its meeting is over."""
    request = pb.LeaseDataRequest(
        learner_id=learner.learner_id,
        incarnation=learner.incarnation,
        request_id=f"request-{meeting}",
        wishes=wishes,
        place=pb.ScriptPlace(goals={"web": 100}, meeting=meeting, owed=owed),
    )
    return (await learner.fleet.stub.LeaseData(request)).has_met


@pytest.mark.parametrize("owed", [(), (0, 1)])
async def test_a_site_that_dies_at_a_meeting_is_awaited_unless_its_last_sync_is_done(owed):
    async with serving(settings=make_settings(num_learners=2, num_fragments=2, epochs=1)) as fleet:
        first, second = await fleet.seeded("a", "b")
        await ask(second, wishes=[pb.LeaseWish(source=source_to(SOURCE), num_samples=8)])
        await ask(second, meeting=1, owed=owed)
        second.hang_up()
        await until(lambda: not second.is_live())
        assert await ask(first, meeting=1) == (not owed)


async def test_a_restarted_site_is_awaited_from_its_join():
    async with serving(settings=make_settings(num_learners=2, num_fragments=2, epochs=1)) as fleet:
        first, second = await fleet.seeded("a", "b")
        await ask(second)
        second.hang_up()
        await until(lambda: not second.is_live())
        assert await ask(first, meeting=1)
        await FakeLearner(fleet, "b").join(request_id="again")
        assert not await ask(first, meeting=1)
        state = fleet.engine.core.state
        state.roster.find("b").last_seen_at -= state.settings.heartbeat_timeout_s
        assert await ask(first, meeting=1)
