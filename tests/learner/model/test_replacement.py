"""Weights that a script replaces after joining never reach the fleet."""

import copy

import pytest
import torch

from learner_client import Learner
from tests.support.learner.learner_kit import descend, flat, make_model
from tests.support.learner.served_synchronizer import served


def load(model):
    model.load_state_dict(make_model(1).state_dict())


def copy_data(model):
    for ours, theirs in zip(model.parameters(), make_model(1).parameters(), strict=True):
        ours.data.copy_(theirs)


def assign_data(model):
    torch.nn.utils.vector_to_parameters(flat(make_model(1)), model.parameters())


def swap_and_back(model):
    saved = copy.deepcopy(model.state_dict())
    load(model)
    model.load_state_dict(saved)


def clip(model):
    for parameter in model.parameters():
        parameter.data.clamp_(-1, 1)


def train(change, at, *, is_hooked=True, **options):
    """Returns the warnings, and whether the model ends as the published copy."""
    model = make_model()
    published, optimizer = flat(model), torch.optim.AdamW(model.parameters())
    if is_hooked:
        options |= {"optimizer": optimizer, "tokens_per_step": 1}
    with served() as run, Learner(model, address=run.address, learner_id="a", **options) as learner:
        for step in range(max(at) + 1):
            if step in at:
                change(model)
            descend(model, optimizer)
            if not is_hooked:
                learner.step(num_tokens=1)
    warnings = [reason for reason, _ in learner._exchange.warnings.take()]
    return warnings, torch.equal(flat(model), published)


@pytest.mark.parametrize("is_hooked", [True, False])
@pytest.mark.parametrize("at", [[0], [5], [0, 40]])
@pytest.mark.parametrize("change", [load, copy_data, assign_data])
def test_replaced_weights_are_restored_with_a_warning(change, at, is_hooked):
    assert train(change, at, is_hooked=is_hooked) == (["WEIGHTS_REPLACED"] * len(at), True)


@pytest.mark.parametrize("change", [swap_and_back, clip, lambda x: x.bfloat16().float()])
def test_ordinary_changes_between_steps_are_kept(change):
    assert train(change, [3]) == ([], False)


def test_a_change_at_every_step_is_undone_only_once():
    def add_noise(model):
        for parameter in model.parameters():
            parameter.data.add_(torch.randn_like(parameter))

    assert train(add_noise, range(50)) == (["WEIGHTS_REPLACED"], False)


def test_the_check_can_be_turned_off():
    assert train(load, [3], check_updates=False) == ([], False)
