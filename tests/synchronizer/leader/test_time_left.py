"""The time left follows the fleet's usual pace."""

import pytest

from synchronizer_server.stats.timings import Timings
from tests.support.synchronizer.calls import train_rounds
from tests.support.synchronizer.fake_learner import make_settings, serving


@pytest.mark.parametrize(
    ("gaps_s", "usual_s"),
    [
        pytest.param([], 1.0, id="first round"),
        pytest.param([0.1] * 5, 1.0, id="rush after a failover"),
        pytest.param([1.0] * 20 + [30.0, 1.0], 1.0, id="stall"),
        pytest.param([2.0, 4.0] * 9, 3.0, id="slow link"),
        pytest.param([10.0] * 64 + [2.0] * 64, 2.0, id="link repaired"),
    ],
)
def test_only_a_lasting_change_of_the_pace_counts(gaps_s, usual_s):
    timings = Timings()
    timings.recent_gaps_s.extend(gaps_s)
    assert timings.usual_round_s(planned_s=1.0) == pytest.approx(usual_s)


@pytest.mark.asyncio
async def test_the_remaining_tokens_take_as_long_as_the_live_learners_need():
    async with serving(settings=make_settings(num_learners=1, total_tokens=10**6)) as fleet:
        await train_rounds(fleet, *await fleet.seeded("a"), 3)
        status = await fleet.status()
    rate = status.learners[0].tokens_per_second
    assert status.seconds_left == pytest.approx((10**6 - 3 * 64) / rate)
