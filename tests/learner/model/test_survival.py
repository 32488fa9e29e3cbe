"""A constraint on the weights never stops a learner, and a hidden copy of them always does."""

import copy

import pytest
import torch
from torch import nn

from learner_client import UsageError
from learner_client.services.undone_updates import SurvivalCheck


def prune(weight, first):
    weight *= first.abs() > first.abs().quantile(0.9)


def orthogonalize(weight, _):
    left, _, right = torch.linalg.svd(weight, full_matrices=False)
    weight.copy_(left @ right)


CONSTRAINTS = {
    "rows": lambda x, _: x.div_(x.norm(dim=1, keepdim=True)),
    "columns": lambda x, _: x.div_(x.norm(dim=0, keepdim=True)),
    "whole": lambda x, _: x.mul_(20 / x.norm()),
    "clipped": lambda x, _: x.clamp_(-0.02, 0.02),
    "non-negative": lambda x, _: x.clamp_(min=0),
    "pruned": prune,
    "orthogonal": orthogonalize,
}
OPTIMIZERS = {
    "adam": torch.optim.AdamW,
    "sgd": lambda x, rate: torch.optim.SGD(x, 30 * rate),
}


def train(edit, kind, interval, *, is_hooked, rate=1e-3, outer_rate=0.7, seed=0):
    """Merges one matrix as a fleet of one would, with a lag of one step. Returns its steps."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(32, 48, bias=False), nn.Tanh(), nn.Linear(48, 4))
    weight, teacher = model[0].weight.data, torch.randn(32, 4)
    optimizer = OPTIMIZERS[kind](model.parameters(), rate)
    first, published, momentum = weight.clone(), weight.clone(), torch.zeros_like(weight)
    check, edit = SurvivalCheck(), copy.deepcopy(edit)
    for step in range(1, 8 * interval + 3):
        x = torch.randn(32, 32)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), (x @ teacher).tanh()).backward()
        start = weight.clone()
        optimizer.step()
        if isinstance(edit, HiddenCopy):
            edit.step(weight, start)
        elif not is_hooked:
            edit(weight, first)
        check.on_step()
        if step % interval == interval - 1:
            gradient = published - weight
            published -= outer_rate * (gradient + 0.9 * momentum.mul_(0.9).add_(gradient))
        elif step % interval == 0:
            check.before_write(0, {"weight"}, "weight", lambda: weight)
            weight.copy_(published)
            check.after_write()
        if is_hooked:
            edit(weight, first)
    return step


class HiddenCopy:
    """Takes the optimizer's step on a copy, and overwrites the weights with that."""

    copy = None

    def step(self, weight, start):
        self.copy = weight.clone() if self.copy is None else self.copy + (weight - start)
        weight.copy_(self.copy)


@pytest.mark.each_value
@pytest.mark.parametrize("is_hooked", [True, False])
@pytest.mark.parametrize(("kind", "interval"), [("adam", 4), ("sgd", 8)])
@pytest.mark.parametrize("name", CONSTRAINTS)
def test_a_constraint_that_reverts_updates_is_no_error(name, kind, interval, is_hooked):
    assert train(CONSTRAINTS[name], kind, interval, is_hooked=is_hooked) > 8 * interval


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_hidden_copy_is_an_error(kind):
    with pytest.raises(UsageError, match="undid 3 updates of 'weight'"):
        train(HiddenCopy(), kind, 24, is_hooked=False)
