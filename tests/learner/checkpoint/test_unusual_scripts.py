"""Scripts that were written without checkpoints in mind get their state back too."""

import pytest
import torch
from torch.optim import SGD, AdamW

from tests.support.learner.learner_kit import alone, descend, flat, make_model


def export_in_bf16(_module, state, *_):
    state.update({name: value.bfloat16() for name, value in state.items()})


def leave_out_a_weight(_module, state, *_):
    del state["1.weight"]


def rename_a_weight(_module, state, *_):
    state["renamed"] = state.pop("1.weight")


@pytest.mark.parametrize("hook", [export_in_bf16, leave_out_a_weight, rename_a_weight])
def test_the_weights_return_whatever_the_model_s_state_dict_holds(tmp_path, hook):
    def run(num_steps):
        model = make_model()
        model.register_state_dict_post_hook(hook)
        optimizer = AdamW(model.parameters())
        with alone(model, optimizer, checkpoints=tmp_path):
            for _ in range(num_steps):
                descend(model, optimizer)
        return flat(model)

    assert torch.equal(run(3), run(0))


def test_a_warm_up_step_does_not_displace_momentum_that_has_no_step_count(tmp_path):
    def run(num_steps):
        model = make_model()
        optimizer = SGD(model.parameters(), 0.1, momentum=0.9)
        descend(model, optimizer)
        with alone(model, optimizer, checkpoints=tmp_path):
            for _ in range(num_steps):
                descend(model, optimizer)
        return optimizer.state[model[1].weight]["momentum_buffer"]

    assert torch.equal(run(3), run(0))
