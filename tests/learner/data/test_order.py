"""Shuffled orders need little memory, and are those that earlier releases use."""

import tracemalloc

import numpy as np
import pytest
import torch

from learner_client.data import order
from learner_client.data.order import SampleOrder, epoch_order
from learner_client.data.permutation import Permutation


def released_order(length, epoch, seed):
    return torch.randperm(length, generator=torch.Generator().manual_seed(seed * 1_000_003 + epoch))


@pytest.mark.parametrize("length", [1, 2, 63, 64, 65, 1000])
@pytest.mark.parametrize("seed", [0, 2**40 + 1])
def test_table_and_pages_give_the_released_order(monkeypatch, length, seed):
    wanted = released_order(length, 3, seed).tolist()
    assert list(SampleOrder(length, epoch=3, seed=seed)) == wanted
    assert epoch_order(length, epoch=3, seed=seed) == wanted
    monkeypatch.setattr(order, "_MAX_TABLE", 0)
    monkeypatch.setattr(order, "_PAGE", 64)
    assert list(reversed(SampleOrder(length, epoch=3, seed=seed))) == wanted[::-1]


@pytest.mark.release
@pytest.mark.parametrize("length", [214_748_363, 214_748_364])
def test_pages_follow_torch_where_it_changes_its_algorithm(length):
    ours, wanted = SampleOrder(length, epoch=1, seed=2), released_order(length, 1, 2)
    assert [ours[x] for x in range(length - 1000, length)] == wanted[-1000:].tolist()


@pytest.mark.parametrize("length", [50_000_000, 5_000_000_000])
def test_a_long_order_takes_little_memory(length):
    tracemalloc.start()
    try:
        shuffled = SampleOrder(length, epoch=0, seed=0)
        samples = {shuffled[x] for x in range(1000)}
        assert tracemalloc.get_traced_memory()[1] < 60e6
    finally:
        tracemalloc.stop()
    assert len(samples) == 1000
    assert np.histogram(list(samples), 10, (0, length))[0].min() > 60


@pytest.mark.parametrize("length", [0, 1, 2, 3, 16, 17, 1000])
def test_a_permutation_has_every_number_once(length):
    assert sorted(Permutation(length, 1, 2)) == list(range(length))


def test_a_permutation_depends_only_on_its_key():
    assert list(Permutation(10, 1, 2)) == [9, 8, 7, 0, 2, 5, 6, 4, 1, 3]
    assert list(Permutation(10, 1, 2)) != list(Permutation(10, 2, 1))
