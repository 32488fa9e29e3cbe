"""What a queue of leases asks the leader for."""

import pytest

from decoupled_diloco.values.data_sources import DataSource
from learner_client.data.leases.queue import LeaseQueue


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
