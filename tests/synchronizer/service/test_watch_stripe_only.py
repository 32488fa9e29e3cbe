"""A synchronizer's role may open stripes at Watch, and gets nothing else with that request."""

from __future__ import annotations

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.leader.watching import watch
from tests.support.synchronizer.fake_learner import serving


@pytest.mark.asyncio
@pytest.mark.parametrize("more", [{"reader_id": 1}, {"asks_for_seed": True}])
async def test_a_stripe_that_asks_for_more_is_refused(more):
    async with serving() as fleet:
        request = pb.WatchRequest(watcher_id="standby", stripe=1, **more)
        with pytest.raises(DilocoError) as caught:
            await anext(watch(fleet.engine, request))
    assert caught.value.reason is Reason.MALFORMED
