"""The synchronizer's mean of merged buffers equals PyTorch's, and leaves all others alone."""

import math

import pytest
import torch

from decoupled_diloco.storage.buffer_sets import BufferMean
from decoupled_diloco.values.versions import digest_of
from learner_client.model.module_buffers import decode_buffers, encode_buffers


def mean_of(sets: list[dict], weights: list[int], merged: list[str]) -> dict:
    encoded = [encode_buffers(tensors, 4, merged=merged) for tensors in sets]
    mean = BufferMean(encoded[0])
    for buffers, weight in zip(encoded, weights, strict=True):
        mean.add(buffers, weight)
    result = mean.result()
    assert (result.global_step, result.digest) == (4, digest_of(result.payload))
    return decode_buffers(result)[0]


@pytest.mark.parametrize("shape", [(), (0,), (50, 20)])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_mean_is_weighted_and_rounded_to_the_nearest(dtype, shape):
    generator = torch.Generator().manual_seed(0)
    # Small integers, so that only the conversion of the result rounds.
    a, b, c = (torch.randint(-999, 999, shape, generator=generator).to(dtype) for _ in range(3))
    found = mean_of([{"x": a}, {"x": b}, {"x": c}], [1, 1, 6], ["x"])["x"]
    assert found.dtype == dtype
    assert torch.equal(found, ((a.double() + b.double() + 6 * c.double()) / 8).to(dtype))


def test_constants_keep_their_bits():
    constant = torch.tensor([0.1, -0.0, -math.inf, 3e38, 1e-45])
    found = mean_of([{"x": constant}] * 3, [1, 7, 2**63], ["x"])["x"]
    assert found.view(torch.int32).tolist() == constant.view(torch.int32).tolist()


def test_unmerged_integer_and_unlike_buffers_are_those_of_the_first_set():
    first = {name: torch.ones(2) for name in ("own", "grown", "cast", "missing", "code")}
    first["count"] = torch.tensor(1)
    second = {name: 3 * x for name, x in first.items() if name != "missing"}
    second |= {"grown": torch.zeros(3), "cast": torch.zeros(2).half(), "new": torch.ones(1)}
    found = mean_of([first, second], [1, 1], [*second.keys() - {"own"}, "missing"])
    expected = first | {"code": torch.full((2,), 2.0)}
    torch.testing.assert_close(found, expected, atol=0, rtol=0)
