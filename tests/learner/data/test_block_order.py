"""A shuffle by blocks has every sample once, reads few blocks at a time, and never changes."""

import itertools
import tracemalloc
from collections import Counter

import pytest

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.shuffle_windows import find_window
from learner_client.data.order import BlockOrder, make_order, make_shard_order


def web(length, block_size, open_blocks):
    return DataSource("web", length, "5", block_size, open_blocks)


def list_windows(source):
    size = source.block_size * source.open_blocks
    return list(dict.fromkeys(find_window(x, source.length, size) for x in range(source.length)))


def list_shard(source, shard, num_shards, epoch=0, num_learners=1):
    length = len(range(shard, source.length, num_shards))
    return list(
        map(make_shard_order(source, epoch, shard, num_shards, num_learners), range(length))
    )


@pytest.mark.parametrize(("block_size", "open_blocks"), [(1, 1), (1, 4), (5, 1), (3, 4), (4, 7)])
def test_each_window_has_whole_blocks_and_the_epoch_every_sample(block_size, open_blocks):
    for length in range(1, 90):
        source = web(length, block_size, open_blocks)
        order = list(make_order(source, 0))
        assert sorted(order) == list(range(length))
        windows = list_windows(source)
        assert list(itertools.chain(*windows)) == list(range(length))
        blocks = [{order[x] // block_size for x in window} for window in windows]
        assert max(map(len, blocks)) <= open_blocks
        assert sum(map(len, blocks)) == -(-length // block_size), "no block is in two windows"


def test_the_order_is_the_released_one():
    small = list(make_order(web(23, 3, 3), 1))
    assert small == [
        5,
        6,
        19,
        3,
        7,
        20,
        4,
        8,
        18,
        16,
        22,
        17,
        21,
        15,
        14,
        1,
        10,
        12,
        2,
        11,
        13,
        0,
        9,
    ]
    huge = make_order(web(10**12, 4096, 64), 2)
    samples = [huge[x] for x in (0, 1, 500_000_100_000, 10**12 - 1)]
    assert samples == [153143956716, 158539114033, 986686302949, 38320097792]
    shard = list_shard(web(47, 3, 2), 1, 3, epoch=1)
    assert shard == [31, 4, 32, 5, 30, 3, 46, 39, 41, 40, 21, 14, 22, 12, 23, 13]
    assert list_windows(web(23, 3, 3)) == [range(9), range(9, 14), range(14, 23)]


def test_a_shard_without_blocks_keeps_its_released_order():
    assert list_shard(web(25, 0, 0), 1, 3, epoch=1) == [1 + 3 * x for x in (7, 5, 4, 2, 0, 1, 3, 6)]


def test_each_epoch_mixes_other_blocks_and_shuffles_within_them():
    source = web(6400, 100, 8)
    first, second = (list(itertools.islice(make_order(source, x), 800)) for x in (0, 1))
    assert {x // 100 for x in first} != {x // 100 for x in second}
    assert sum(abs(a - b) == 1 for a, b in itertools.pairwise(first[::8])) < 10
    assert len({x % 100 for x in first[:8]}) > 4


def test_every_batch_of_sorted_data_has_all_topics_in_their_shares():
    order = make_order(web(12_800, 50, 16), 0)
    for start in range(0, len(order), 32):
        topics = Counter(order[x] // 3200 for x in range(start, start + 32))
        assert topics == dict.fromkeys(range(4), 8)


def test_an_order_of_a_trillion_samples_takes_little_memory():
    tracemalloc.start()
    try:
        order = make_order(web(10**12, 10**7, 64), 0)
        blocks = {order[x] // 10**7 for x in range(1000)}
        assert tracemalloc.get_traced_memory()[1] < 100e3
    finally:
        tracemalloc.stop()
    assert len(blocks) == 64


@pytest.mark.parametrize("length", [5, 23, 200, 1003])
def test_shards_divide_the_samples_and_share_few_blocks(length):
    shards = [list_shard(web(length, 10, 4), x, 5) for x in range(5)]
    assert sorted(itertools.chain(*shards)) == list(range(length))
    assert sum(len({x // 10 for x in own}) for own in shards) <= length // 10 + 5


def test_islands_of_different_sizes_divide_the_samples():
    for length in range(12, 130):
        shards = [
            list_shard(web(length, 5, 4), learner + 3 * rank, 3 * size, num_learners=3)
            for learner, size in enumerate([1, 2, 4])
            for rank in range(size)
        ]
        assert sorted(itertools.chain(*shards)) == list(range(length))


def test_shards_do_not_read_neighboring_blocks_at_the_same_time():
    source = web(100_000, 10, 8)
    first, second = (map(make_shard_order(source, 0, x, 2), range(8)) for x in (0, 1))
    assert not {x // 20 for x in first} & {x // 20 for x in second}


@pytest.mark.parametrize("length", [1, 11, 24, 103])
def test_a_run_of_positions_has_the_samples_of_each(length):
    order = BlockOrder(length, 7, block_size=4, open_blocks=3)
    samples = list(order)
    for start in range(length):
        for stop in (start, start + 1, (start + length) // 2, length):
            assert order.find(range(start, stop)) == samples[start:stop]
