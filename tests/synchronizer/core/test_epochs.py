"""Shards are uneven if one repeats while another is far behind in its first pass."""

import pytest

from synchronizer_server.core.health.batches import EpochJudge, ShardUse

H = 24


@pytest.mark.parametrize(
    ("ahead", "behind", "local_step", "is_uneven"),
    [
        pytest.param(1.01, 0.34, 100, True, id="batches of 3 to 1"),
        pytest.param(1.0, 0.1, 100, False, id="nothing repeats yet"),
        pytest.param(1.1, 0.95, 100, False, id="nearly in step"),
        pytest.param(9.0, 3.0, 100, False, id="nothing is unread"),
        pytest.param(3.0, 0.5, H, False, id="a late start on little data"),
        pytest.param(1.1, 0.0, 100, False, id="a stream that may be near its end"),
        pytest.param(1.3, 0.0, 100, True, id="a stream that is behind"),
    ],
)
def test_shards_are_uneven_only_with_repeated_and_unread_data(ahead, behind, local_step, is_uneven):
    judge, pair = EpochJudge(H), (ShardUse(ahead, "a"), ShardUse(behind, "b"))
    judge.observe(0, 100, pair[0])
    judge.observe(1, local_step, pair[1])
    assert judge.uneven_pair() == (pair if is_uneven else None)


def test_a_loader_that_is_opened_again_makes_no_data_unread():
    judge = EpochJudge(H)
    for epochs, has_unread in ((0.9, True), (1.0, False), (0.1, False)):
        judge.observe(0, 100, ShardUse(epochs, "a"))
        assert judge.has_unread_data() == has_unread
