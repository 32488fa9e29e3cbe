"""The checksums for accelerators notice the changes that a plain sum would miss."""

import itertools

import pytest
import torch

from learner_client.checkpoint.checksums import checksums_of


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.int8])
def test_every_order_and_choice_of_signs_has_its_own_checksums(dtype, monkeypatch):
    monkeypatch.setattr("learner_client.checkpoint.checksums.PORTION_WORDS", 3)
    rows = list(itertools.product([-2, -1, 1, 2], repeat=4))
    sums = checksums_of(torch.tensor(rows, dtype=dtype))
    assert len(set(map(tuple, sums))) == len(rows)
    others = torch.ones((), dtype=dtype), torch.ones(0, 2), torch.tensor(rows[7], dtype=dtype)
    assert checksums_of(others)[1:] == [[], sums[7]]
