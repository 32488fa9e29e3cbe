"""torchao's low-bit optimizers, whose state is a tensor subclass, train, recover and resume."""

import asyncio
import functools

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor, Shard, init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore
from torchao.optim import AdamW4bit, AdamW8bit, AdamWFp8

from learner_client import OptimizerState
from learner_client.integrations.dcp import load_checkpoint, save_checkpoint
from learner_client.model.inner_state import decode_state, encode_state
from learner_client.model.tensors import decoded, local_tensor
from tests.support.learner.fleet_loops import learner_of, train_until
from tests.support.learner.learner_kit import make_settings
from tests.support.synchronizer.fake_learner import serving

ROUNDING = {AdamW8bit: 0.02, AdamW4bit: 0.2, AdamWFp8: 0.01}
"""Relative error of quantizing a state again. A lost state has an error of 1."""
WIDTH = 64  # The smallest square matrix that torchao quantizes.

pytestmark = pytest.mark.parametrize("kind", ROUNDING)


@pytest.fixture(autouse=True)
def uncompiled():
    with torch.compiler.set_stance("force_eager"):
        yield


def build(kind, dtype=torch.float32):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)).to(dtype)
    return model, kind(model.parameters())


def step(model, optimizer, factor=1.0):
    generator = torch.Generator().manual_seed(0)  # One batch, so that losses are comparable.
    inputs = torch.randn(32, WIDTH, dtype=model[0].weight.dtype, generator=generator)
    loss = (model(inputs) - inputs).square().mean() * factor
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.item()


def assert_same_state(taker, donor):
    weights = [x.param_groups[0]["params"][0] for x in (taker, donor)]
    taken, given = taker.state[weights[0]], donor.state[weights[1]]
    assert taken["step"] == given["step"]
    for key in ("exp_avg", "exp_avg_sq"):
        actual, wanted = (local_tensor(x[key]).dequantize() for x in (taken, given))
        assert (actual - wanted).norm() < ROUNDING[type(donor)] * wanted.norm()


@pytest.mark.asyncio
async def test_a_learner_trains_and_a_peer_recovers_its_state(kind):
    donor, taker, losses = build(kind), build(kind), []
    settings = make_settings(num_learners=2, startup_wait_s=0.0, num_fragments=2, sync_interval=4)
    async with serving(settings=settings) as fleet:
        first, second = (
            learner_of(fleet, name, x[0], inner_state=OptimizerState(*x), recover="peer")
            for name, x in {"first": donor, "second": taker}.items()
        )
        end_step = functools.partial(first.step, num_tokens=32)
        async with first:
            await train_until(
                lambda: first.global_step >= 8, lambda: losses.append(step(*donor)), end_step
            )
            joining = asyncio.create_task(second.__aenter__())
            await train_until(joining.done, end_step)
            await joining
            await second.aclose()
    assert losses[-1] < losses[0]
    assert_same_state(taker[1], donor[1])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("has_stepped", [False, True])
def test_state_passes_through_safetensors_and_stays_quantized(kind, dtype, has_stepped):
    donor, taker = build(kind, dtype), build(kind, dtype)
    for _ in range(3):
        step(*donor)
    if has_stepped:
        step(*taker)
    OptimizerState(*taker).restore(decode_state(encode_state(OptimizerState(*donor).capture())))
    assert_same_state(taker[1], donor[1])


def test_a_distributed_checkpoint_keeps_the_state(kind, tmp_path):
    donor, taker = build(kind), build(kind)
    for _ in range(3):
        step(*donor)
    save_checkpoint(tmp_path / "saved", *donor)
    load_checkpoint(tmp_path / "saved", *taker)
    assert_same_state(taker[1], donor[1])
    step(*taker)
    assert taker[0][0].weight.isfinite().all()


def test_a_repaired_optimizer_trains_again_after_nan(kind):
    model, optimizer = build(kind)
    step(model, optimizer, torch.nan)
    model.load_state_dict(build(kind)[0].state_dict())
    OptimizerState(model, optimizer).repair()
    losses = [step(model, optimizer) for _ in range(20)]
    assert losses[-1] < losses[0]


@pytest.fixture
def mesh():
    """The first of two ranks."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    yield init_device_mesh("cpu", (2,))
    dist.destroy_process_group()


def test_sharded_state_is_captured_like_its_parameter(kind, mesh):
    def sharded():
        return DTensor.from_local(torch.randn(WIDTH, WIDTH), mesh, [Shard(0)])

    model = nn.ParameterList([sharded()])
    donor, taker = kind(model.parameters()), kind(model.parameters())
    model[0].grad = sharded()
    donor.step()
    state = OptimizerState(model, donor).capture()
    moment = state["optimizer.0.exp_avg"]
    assert (type(moment), moment.shape) == (torch.Tensor, (WIDTH, WIDTH))
    OptimizerState(model, taker).restore(state)
    assert_same_state(taker, donor)
    values = decoded(donor.state[model[0]]["exp_avg"])
    assert (values.shape, values.placements) == (model[0].shape, model[0].placements)
    assert torch.equal(values.to_local(), moment)
