"""The initial weights tell a fine-tuning from a pre-training, however they were drawn."""

from functools import partial

import pytest
import torch
from torch import nn

from decoupled_diloco.layout import layout_in
from learner_client.model.parameters import ModuleParameters
from learner_client.model.pretrained import are_pretrained, is_pretrained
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


def judge_without_module(model):
    parameters = ModuleParameters(model)
    layout = layout_in(paper_settings(num_fragments=3), parameters.tensors)
    vectors = {x.index: torch.empty(x.num_elements) for x in layout.fragments}
    for fragment in layout.fragments:
        parameters.read_fragment(fragment, vectors[fragment.index])
    return are_pretrained(layout, vectors)


@pytest.mark.parametrize("name", INITIALIZATIONS)
def test_fresh_weights_are_not_pretrained(name):
    assert not is_pretrained(make_model(INITIALIZATIONS[name]))


@pytest.mark.parametrize("judge", [is_pretrained, judge_without_module])
def test_trained_weights_are_recognized_unless_their_matrices_are_narrow(judge):
    assert not judge(make_model())
    assert judge(train(make_model()))
    assert not judge(train(make_model(width=32)))


def test_a_fresh_student_beside_a_frozen_teacher_is_not_pretrained():
    teachers = [train(make_model()).requires_grad_(False) for _ in range(2)]
    assert not is_pretrained(nn.ModuleList([*teachers, make_model()]))


def test_fresh_adapters_of_peft_count_if_most_of_the_model_is_frozen():
    model = make_model()
    model.peft_config = {}
    model[0].requires_grad_(False)
    assert not is_pretrained(model)
    model[1].requires_grad_(False)
    assert is_pretrained(nn.Sequential(model))
