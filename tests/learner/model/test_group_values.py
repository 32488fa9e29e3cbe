"""What an optimizer learns in its groups travels with its state; the script's options do not."""

import math
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR

from decoupled_diloco.errors import Reason
from learner_client import OptimizerState, load_training_state
from learner_client.checkpoint.outline import flatten
from learner_client.checkpoint.training_state import save_training_state
from learner_client.model.group_values import GROUPS
from learner_client.model.inner_state import decode_state, encode_state
from tests.support.learner.learner_kit import NAME, alone, descend, make_model
from tests.support.learner.step_lengths import GroupAdam
from tests.support.messages import raises


class Adaptive(torch.optim.SGD):
    """Like Prodigy, it keeps a step size ``d`` among its defaults."""

    def __init__(self, parameters, **options):
        super().__init__(parameters, momentum=0.9, **options)
        for values in (self.defaults, *self.param_groups):
            values["d"] = 1e-6


def hand_over(donor: OptimizerState, taker: OptimizerState) -> None:
    taker.restore(decode_state(encode_state(donor.capture())))


def test_learned_values_follow_the_parameters_and_options_stay_the_script_s():
    model = make_model()
    first, *others = model.parameters()
    donor = GroupAdam([{"params": [first], "decay": 0.1}, {"params": others}], lr=0.1)
    taker = GroupAdam([*({"params": [x]} for x in others), {"params": [first], "decay": 0.2}], 0.01)
    states = [OptimizerState(model, x) for x in (donor, taker)]
    descend(model, donor)
    donor.param_groups[0].update(step=7, lr=0.5, range=(1, math.inf))
    hand_over(*states)
    assert [x["step"] for x in taker.param_groups] == [1] * len(others) + [7]
    last = taker.param_groups[-1]
    assert (last["lr"], last["decay"], last["range"]) == (0.01, 0.2, (1, math.inf))


def test_a_group_without_parameters_takes_the_values_of_its_position():
    model = make_model()
    donor, taker = (GroupAdam([{"params": model.parameters()}, {"params": []}]) for _ in range(2))
    states = [OptimizerState(model, x) for x in (donor, taker)]
    descend(model, donor)
    hand_over(*states)
    assert [x["step"] for x in taker.param_groups] == [1, 1]


def test_a_tensor_in_a_group_and_a_count_in_the_state_are_restored_in_place():
    model = make_model()
    donor, taker = (GroupAdam(model.parameters(), capturable=True) for _ in range(2))
    states = [OptimizerState(model, x) for x in (donor, taker)]
    for optimizer in (taker, donor, donor):
        descend(model, optimizer)
    donor.state["k"] = torch.tensor([5])
    count = taker.param_groups[0]["step"]
    hand_over(*states)
    assert (count.item(), taker.state["k"].tolist()) == (2, [5])
    donor.state["history"] = torch.zeros(1000)
    with raises(Reason.CONFIG_INVALID, "belongs to no parameter"):
        states[0].capture()


def test_a_value_that_was_learned_before_the_script_s_own_restore_travels():
    model = make_model()
    donor, taker = (Adaptive(model.parameters(), weight_decay=x) for x in (0.1, 0.2))
    descend(model, donor)
    donor.param_groups[0].update(d=0.5, weight_decay=0.3)
    hand_over(OptimizerState(model, donor), OptimizerState(model, taker))
    assert (taker.param_groups[0]["d"], taker.param_groups[0]["weight_decay"]) == (0.5, 0.2)


def test_the_options_of_a_scheduler_that_is_created_late_stay_the_script_s(tmp_path):
    for peak in (0.1, 0.01):
        optimizer = torch.optim.AdamW((model := make_model()).parameters())
        learner = alone(model, optimizer, checkpoints=tmp_path)
        OneCycleLR(optimizer, peak, total_steps=10)
        with learner:
            assert optimizer.param_groups[0]["max_lr"] == peak
            descend(model, optimizer)


def test_a_checkpoint_after_an_evaluation_leaves_the_optimizer_in_training_mode(tmp_path):
    for _ in range(2):
        optimizer = GroupAdam(
            [{"params": (model := make_model()).parameters(), "train_mode": True}]
        )
        with alone(model, optimizer, checkpoints=tmp_path):
            assert optimizer.param_groups[0]["train_mode"]
            descend(model, optimizer)
            optimizer.param_groups[0]["train_mode"] = False


def test_a_repair_resets_nan_and_an_overflow_and_nan_is_never_sent():
    model = nn.Linear(2, 2)
    optimizer = Adaptive(model.parameters())
    state = OptimizerState(model, optimizer)
    [group] = optimizer.param_groups
    group.update(d=math.nan, total=torch.tensor(math.nan), best=math.inf)
    assert state.capture().notes[GROUPS][0]["values"] == {"best": math.inf}
    state.repair()
    assert (group["d"], group["total"], group["best"]) == (1e-6, 0, math.inf)
    group["d"] = math.inf
    state.repair()
    assert group["d"] == 1e-6


@pytest.mark.parametrize("is_tensor", [False, True])
def test_after_a_repair_a_count_in_the_group_gives_the_steps_of_pytorch_s_adam(is_tensor):
    def step_after_repair(create):
        model = nn.Linear(1, 1, bias=False)
        optimizer = create(model.parameters())
        state = OptimizerState(model, optimizer)
        for gradient in (*[1.0] * 500, math.nan, 1.0):
            state.repair()
            nn.init.zeros_(model.weight)
            model.weight.grad = torch.tensor([[gradient]])
            optimizer.step()
        return model.weight.item()

    found = step_after_repair(partial(GroupAdam, capturable=is_tensor))
    assert found == pytest.approx(step_after_repair(torch.optim.Adam), rel=1e-3)


@pytest.fixture
def checkpoint(tmp_path):
    optimizer = GroupAdam((model := make_model()).parameters())
    with alone(model, optimizer, checkpoints=tmp_path):
        for _ in range(3):
            descend(model, optimizer)
    return tmp_path / f"{NAME}.safetensors"


def test_a_checkpoint_gives_the_groups_in_the_form_of_earlier_releases(checkpoint, caplog):
    saved = load_training_state(checkpoint)
    saved.extra.update(flatten("@optimizer groups", {"0.0": {"step": 3}}))
    del saved.inner.notes[GROUPS]
    save_training_state(checkpoint.with_name("earlier"), saved)
    checkpoint.with_name("earlier").replace(checkpoint)
    optimizer = GroupAdam((model := make_model()).parameters())
    with alone(model, optimizer, checkpoints=checkpoint.parent):
        descend(model, optimizer)
    assert optimizer.param_groups[0]["step"] == 4
    assert "FRESH_STATE" not in caplog.text


def test_a_damaged_value_is_noticed(checkpoint):
    checkpoint.write_bytes(checkpoint.read_bytes().replace(b'step\\":3', b'step\\":8'))
    with raises(Reason.CORRUPT, "notes"):
        load_training_state(checkpoint)
