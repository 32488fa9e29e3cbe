"""Buffers that drift apart are found, and those of a correct run are not."""

import pytest
import torch
from torch import nn

from learner_client.model.module_buffers import DriftCheck, is_deliberate


def drifted(models, step, speeds=(8, 8), lag=0) -> set[str]:
    """Compares the first model with the second over 30 full syncs; its set comes ``lag`` late."""
    check, found, theirs = DriftCheck(), set(), []
    for full_sync in range(30):
        for index, (model, speed) in enumerate(zip(models, speeds, strict=True)):
            for _ in range(speed):
                step(model, index)
        own, other = ({k: x.clone() for k, x in model.named_buffers()} for model in models)
        theirs.append(other)
        check.observe(full_sync, own)
        if full_sync >= lag:
            found.update(check.compare(full_sync - lag, theirs[full_sync - lag]))
    return found


def holding(**buffers) -> nn.Module:
    model = nn.Module()
    for name, values in buffers.items():
        model.register_buffer(name, values.clone())
    return model


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


@pytest.mark.parametrize("momentum", [0.5, 0.1, 0.01, None])
@pytest.mark.parametrize("width", [2, 64])
def test_batch_norm_on_like_data_has_not_drifted(width, momentum):
    models = [nn.BatchNorm1d(width, momentum=momentum) for _ in range(2)]
    assert not drifted(models, lambda model, _: model(torch.randn(16, width)), speeds=(4, 16))


@pytest.mark.parametrize("lag", [0, 1])
def test_batch_norm_on_unlike_data_has_drifted(lag):
    models = [nn.BatchNorm1d(8) for _ in range(2)]
    found = drifted(models, lambda model, index: model(torch.randn(64, 8) + index), lag=lag)
    assert found == {"running_mean"}


def test_routing_bias_has_drifted_but_queues_counters_and_constants_have_not():
    zeros, mask = torch.zeros(16), torch.full((4, 4), -torch.inf).triu(1)
    models = [
        holding(bias=zeros, queue=zeros, clock=zeros[0], mask=mask, _u=sign * torch.ones(4))
        for sign in (1, -1)
    ]

    def step(model, index):
        model.bias += 1e-3 * (torch.randn(16) + (torch.arange(16) % 2 == index) - 0.5).sign()
        model.queue.normal_()
        model.clock += 1 + 9 * index
        model._u *= 1.001

    assert drifted(models, step) == {"bias"}


def test_constant_buffers_need_no_comparison():
    check = DriftCheck()
    for full_sync in range(3):
        check.observe(full_sync, {"mask": torch.tensor([0.0, -torch.inf]), "none": torch.ones(0)})
    assert not check.has_changes


def rotary(base: float) -> torch.Tensor:
    return base ** -(torch.arange(32) / 32)


def rotations(base: float) -> torch.Tensor:
    return torch.polar(torch.ones(2048, 32), torch.arange(2048.0)[:, None] * rotary(base))


def window(width: int) -> torch.Tensor:
    return torch.ones(64, 64).tril().triu(-width).log()


def drawn(seed: int) -> torch.Tensor:
    return torch.randn(64, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        (rotary(5e5), rotary(1e4), True),
        (rotary(1e4) / 8, rotary(1e4), True),
        (rotations(5e5), rotations(1e4), True),
        (window(32), window(8), True),
        (torch.full((8,), 0.5), torch.full((8,), 0.7), True),
        (torch.tensor(0.5), torch.tensor(0.7), True),
        (drawn(0), drawn(1), False),
        (torch.ones(64), drawn(0) > 0, False),
        (torch.full((64,), 1e-3), drawn(0), False),
        (torch.tensor(0), torch.tensor(900), False),
    ],
)
def test_a_changed_setting_is_told_from_a_draw_and_a_placeholder(own, other, expected):
    assert is_deliberate(own, other) == expected
