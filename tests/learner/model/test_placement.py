"""Views of placed parameters, in one process."""

import math
import random

import pytest
import torch
from torch import nn

from learner_client import FlatRange, OptimizerState, Placement, UsageError
from learner_client.model.module_buffers import persistent_buffers
from learner_client.model.parameters import ModuleParameters
from learner_client.model.placed import placed
from learner_client.model.views import views_of


def part_of(whole, box):
    return whole[tuple(slice(*x) for x in box)]


@pytest.mark.parametrize("seed", range(40))
def test_views_show_each_element_at_its_place_in_the_whole_tensor(seed):
    chance = random.Random(seed)
    shape = [chance.randint(4, 7) for _ in range(chance.randint(1, 3))]
    whole, dim = torch.arange(math.prod(shape)).float().view(shape), chance.randrange(len(shape))
    box = [(chance.randint(0, 1), size) for size in shape]
    blocks = [[*box[:dim], span, *box[dim + 1 :]] for span in [(3, shape[dim]), (0, 2)]]
    parameter = nn.Parameter(torch.cat([part_of(whole, x) for x in blocks], dim))
    start, stop = sorted(chance.randint(0, parameter.numel() + 2) for _ in range(2))
    own = parameter.detach().flatten()[start:stop]
    master = FlatRange(nn.functional.pad(own + 0.5, (3, 2)), start, stop, 3)

    views = views_of(parameter, Placement("w", shape, blocks, master=master))

    assert sum(x.numel() for x in views) == parameter.numel()
    assert all(torch.equal(x, part_of(whole, x.box)) for x in views)
    stepped = [x for x in views if x.stepped is not None]
    assert sum(x.numel() for x in stepped) == own.numel()
    assert all(torch.equal(x.cut(x.stepped), x + 0.5) for x in stepped)


@pytest.mark.parametrize(
    ("placement", "words"),
    [
        ("w", "return a Placement"),
        (Placement("w", (8, 3)), r"blocks of shape \(8, 3\), but its tensor has shape \(4, 3\)"),
        (Placement("w", (8, 3), [[(6, 10), (0, 3)]]), "within each dimension"),
        (Placement("w", (8, 3), [[(0, 4)]]), "within each dimension"),
        (Placement("w", (8, 6), [[(0, 2), (0, 3)], [(2, 4), (3, 6)]]), "exactly one dimension"),
        (Placement("w", (4, 3), master=FlatRange(torch.zeros(5), 0, 4, 2)), "4 elements from 2 on"),
        (
            Placement("w", (4, 3), weights=FlatRange(torch.zeros(5), 0, 5), master=torch.zeros(12)),
            "weights only for 0 to 5",
        ),
    ],
)
def test_a_placement_that_does_not_fit_is_refused(placement, words):
    with pytest.raises(UsageError, match=words):
        placed(nn.Linear(3, 4, bias=False), lambda *_: placement)


def test_parts_with_equal_names_and_their_buffers_take_the_names_of_the_whole_model():
    parts = [nn.Sequential(nn.BatchNorm1d(2)) for _ in range(2)]
    number = {x: i for i, part in enumerate(parts) for x in part.parameters()}
    model = placed(parts, lambda name, x: Placement(f"layers.{number[x]}{name[1:]}", x.shape))
    assert persistent_buffers(model)["layers.1.running_mean"] is parts[1][0].running_mean
    assert len(model.state_dict()) == 2 * len(parts[0].state_dict())


def test_frozen_weights_count_whole_although_a_rank_has_a_share(caplog):
    model = nn.Linear(1, 1)
    model.weight.requires_grad_(False)
    shapes = {"weight": (5000, 1000), "bias": (5000,)}

    def place(name, _):
        return Placement(name, shapes[name], weights=FlatRange(torch.zeros(2500), 0, 2500))

    assert not ModuleParameters(placed(model, place), frozen_weights="auto").shares_frozen
    assert "5000000 of 5005000 parameters are frozen" in caplog.text


def flat_adam(*, is_listed):
    model = nn.Linear(3, 2)
    model.scale = nn.Parameter(torch.ones(()))
    flat, starts = torch.ones(11), {"weight": 0, "bias": 6, "scale": 8}
    optimizer = torch.optim.NAdam([flat])

    def place(name, x):
        return Placement(name, x.shape, master=FlatRange(flat, 0, x.numel(), starts[name]))

    def step():
        optimizer.param_groups[0]["params"], flat.grad = [flat], torch.arange(11.0) % 9 * flat
        optimizer.step()
        optimizer.param_groups[0]["params"] = [flat] * is_listed

    optimizer.param_groups[0]["params"] = [flat] * is_listed
    return OptimizerState(model, optimizer, placement=place), flat, step


@pytest.mark.parametrize("is_listed", [True, False])
def test_a_restore_creates_the_state_of_a_flat_partition(is_listed):
    (state, flat, step), (fresh, other, other_step) = (flat_adam(is_listed=is_listed) for _ in "ab")
    step()
    step()
    other.copy_(flat)
    fresh.restore(state.capture())
    step()
    other_step()
    assert torch.equal(flat[:9], other[:9])
