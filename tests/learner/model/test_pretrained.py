"""The initial weights tell a fine-tuning from a pre-training, however they were drawn."""

from functools import partial

import pytest
import torch
from torch import nn

from decoupled_diloco.layout import layout_in
from learner_client.model.parameters import ModuleParameters
from learner_client.model.pretrained import advise_on_fragments, advise_on_module
from tests.support.run_settings import paper_settings

INITIALIZATIONS = {
    "normal": partial(nn.init.normal_, std=0.02),
    "truncated": partial(nn.init.trunc_normal_, std=0.02, a=-0.04, b=0.04),
    "positive": nn.init.uniform_,
    "xavier": nn.init.xavier_uniform_,
    "orthogonal": nn.init.orthogonal_,
    "sparse": partial(nn.init.sparse_, sparsity=0.9),
    "identity": nn.init.eye_,
    "zeros": nn.init.zeros_,
    "not finite": partial(nn.init.constant_, val=torch.inf),
}


def make_model(initialize=INITIALIZATIONS["normal"], width=64):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(3)))
    for layer in model:
        initialize(layer.weight)
    return model


def train(model):
    """Fits a map of rank 4, as a task with a few strong directions would."""
    width = model[0].in_features
    target = torch.randn(width, 4) @ torch.randn(4, width)
    optimizer = torch.optim.Adam(model.parameters(), 3e-3)
    for inputs in torch.randn(30, 32, width):
        optimizer.zero_grad()
        (model(inputs) - inputs @ target).square().mean().backward()
        optimizer.step()
    return model


def advise_without_module(model):
    parameters = ModuleParameters(model)
    layout = layout_in(paper_settings(num_fragments=3), parameters.tensors)
    vectors = {x.index: torch.empty(x.num_elements) for x in layout.fragments}
    for fragment in layout.fragments:
        parameters.read_fragment(fragment, vectors[fragment.index])
    return advise_on_fragments(layout, vectors)


@pytest.mark.parametrize("name", INITIALIZATIONS)
def test_fresh_weights_get_no_advice(name):
    assert not advise_on_module(make_model(INITIALIZATIONS[name]))


@pytest.mark.parametrize("advise", [advise_on_module, advise_without_module])
def test_trained_weights_get_the_advice_unless_their_matrices_are_narrow(advise):
    assert not advise(make_model())
    assert "look trained" in advise(train(make_model()))
    assert not advise(train(make_model(width=32)))


def test_a_mostly_frozen_model_gets_the_advice_although_its_adapter_is_fresh():
    model = make_model()
    model[0].requires_grad_(False)
    assert not advise_on_module(model)
    model[1].requires_grad_(False)
    assert "67% of the model is frozen" in advise_on_module(model)
