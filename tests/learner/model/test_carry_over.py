"""Steps that are kept in place have the bits of those kept through a copy."""

import pytest
import torch

from learner_client.model import copying


def tied_through_memory():
    table = torch.randn(5, 7)
    return [table, table.T]


TENSORS = {
    "large and small": lambda: [torch.randn(9, 31), torch.randn(3), torch.randn(())],
    "strided": lambda: [torch.randn(9, 31)[:, 3:], torch.randn(9, 31).T],
    "other dtypes": lambda: [torch.randn(99, dtype=x) for x in (torch.bfloat16, torch.float64)],
    "tied through memory": tied_through_memory,
}


@pytest.mark.parametrize("kind", TENSORS)
def test_each_weight_gets_its_update_once_and_in_fp32(kind, monkeypatch):
    monkeypatch.setattr(copying, "_MIN_STREAMED", 16)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    torch.manual_seed(0)
    tensors = TENSORS[kind]()
    pushed = [(0.9 * x).float().contiguous() for x in tensors]
    published = [(0.3 * x).float().contiguous() for x in tensors]
    expected = [
        ((x.float() - before) + new).to(x.dtype)
        for x, before, new in zip(tensors, pushed, published, strict=True)
    ]
    copying.carry_over(tensors, pushed, published)
    assert all(map(torch.equal, tensors, expected))
    assert all(x._version for x in tensors), "autograd and caches must see the write"
