"""What a queue of leases asks the leader for."""

import random

import pytest

from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from learner_client.data.leases.queue import MAX_KEPT_LEASES, LeaseQueue
from learner_client.data.leases.values import Lease


@pytest.mark.parametrize(
    ("per_step", "wanted", "asked"),
    [(32, 70, 96), (64, 32, 64), (64, 96, 128), (96, 192, 192), (50, 70, 128)],
)
def test_the_leases_of_a_pass_hold_whole_steps(per_step, wanted, asked):
    """Otherwise each site may end the pass with a part of a step."""
    queue = LeaseQueue(DataSource("rows", 10_000))
    queue.epochs = 1
    queue.per_batch = 32
    queue.per_step = per_step
    assert queue.make_wish(wanted).num_samples == asked


def test_the_share_of_the_rest_follows_the_claims_in_whatever_order_they_came():
    """A dead learner's samples are leased late, and old leases are forgotten or lost."""
    queue = LeaseQueue(DataSource(UNNAMED, 100_000))
    starts = random.Random(0).sample(range(0, 50_000, 100), 60)
    for lease_id, start in enumerate(starts, 1):
        if lease_id == 30:
            queue.lose_all()
        queue.add(Lease(lease_id=lease_id, epoch=0, start=start, stop=start + 100))
        queue.hand_out(100)
        queue.count_trained(100)
        queue.retire(num_sources=MAX_KEPT_LEASES // 8)
        claimed = [x.start for x in queue.claims]
        last = max(claimed) + 100
        share = (100_000 - last) * 100 * len(claimed) // (last - min(claimed))
        assert queue._estimate_share_of_rest() == share
    assert len(claimed) == 9
