"""After a complete run, the model in the script is the run's, unless the script chose another."""

import pytest
import torch

from learner_client import Learner, load_published
from tests.support.learner.learner_kit import descend, flat, make_model
from tests.support.learner.published_kit import synchronizer


def until_batches_end(learner, step):
    for _ in learner.batches([0]):
        step()


def until_finished(learner, step):
    while not learner.finished:
        step()


def nothing(_model):
    pass


def zero_a_bias(model):
    model[1].bias.data.zero_()


def load_other_weights(model):
    model.load_state_dict(make_model(1).state_dict())


@pytest.mark.each_value
@pytest.mark.parametrize(
    ("loop", "change", "dtype"),
    [
        (until_batches_end, nothing, torch.float32),
        (until_finished, nothing, torch.float32),
        (until_finished, nothing, torch.bfloat16),
        (until_batches_end, zero_a_bias, torch.float32),
        (until_finished, load_other_weights, torch.float32),
        (until_finished, load_other_weights, torch.bfloat16),
    ],
)
def test_the_script_ends_with_the_runs_model_or_with_its_own_choice(loop, change, dtype):
    model, shared = make_model(dtype=dtype), make_model(dtype=dtype)
    masters = {weight: weight.detach().float().clone() for weight in model.parameters()}
    optimizer = torch.optim.SGD(masters.values(), 0.1)

    def step():
        descend(model)
        for weight, master in masters.items():
            master.grad = weight.grad.float()
        optimizer.step()
        for weight, master in masters.items():
            weight.data.copy_(master)

    if dtype == torch.float32:
        masters, optimizer = {}, torch.optim.SGD(model.parameters(), 0.1)
    options = {"tokens_per_step": 1, "weight_copies": masters, "automatic": "none,-stale_weights"}
    with synchronizer(total_global_steps=6, quorum=1, sync_interval=3) as fleet:
        with Learner(model, optimizer, address=fleet.address, learner_id="a", **options) as learner:
            loop(learner, step)
            change(model)
            in_block = flat(model)
        load_published(shared, fleet.address)
    assert torch.equal(flat(model), flat(shared)) == (change is nothing)
    if loop is until_batches_end or change is not nothing:
        assert torch.equal(flat(model), in_block)
