"""Scalars of a state without notes, as release 0.3.0 saved it, return as their optimizer's kind."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from learner_client import OptimizerState


class Counting(torch.optim.Optimizer):
    def __init__(self, parameters, communicate):
        super().__init__(parameters, {"lr": 0.1})
        self.communicate = communicate
        self.history = []

    @torch.no_grad()
    def step(self):
        self.history.append("step")
        for parameter in self.param_groups[0]["params"]:
            self.communicate(parameter.grad)
            state = self.state[parameter]
            state.setdefault("step", torch.tensor(0)).add_(1)
            state.setdefault("decay", torch.tensor(1, dtype=torch.float64)).mul_(0.9)
            state["count"] = state.get("count", 0) + 1
            parameter.sub_(state["decay"].item() / state["step"].item() / state["count"])


def build(communicate=id):
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    return model, Counting(model.parameters(), communicate)


@pytest.fixture
def donor():
    model, optimizer = build()
    optimizer.step()
    return model, optimizer


def test_tensors_and_numbers_return_as_they_were(donor, caplog):
    model, optimizer = build()
    model.load_state_dict(donor[0].state_dict())
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
    optimizer.register_step_post_hook(lambda *_: optimizer.history.append("hook"))
    OptimizerState(model, optimizer).restore(dict(OptimizerState(*donor).capture()))
    assert not optimizer.history
    assert not caplog.text
    optimizer.step()
    donor[1].step()
    assert torch.equal(model.weight, donor[0].weight)
    assert list(map(type, optimizer.state[model.bias].values())) == [torch.Tensor] * 2 + [int]


def test_a_state_with_notes_is_not_probed(donor):
    communicate = mock.Mock()
    OptimizerState(*build(communicate)).restore(OptimizerState(*donor).capture())
    communicate.assert_not_called()


def test_a_probe_runs_no_collective_and_warns_of_what_it_could_not_see(donor, caplog, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model, optimizer = build(dist.all_reduce)
        OptimizerState(model, optimizer).restore(dict(OptimizerState(*donor).capture()))
        assert dist.group.WORLD._get_sequence_number_for_group() == 0
    finally:
        dist.destroy_process_group()
    assert optimizer.state[model.bias] == {"step": 1, "decay": 0.9, "count": 1}
    assert caplog.text.count("as a number or a tensor") == 1
