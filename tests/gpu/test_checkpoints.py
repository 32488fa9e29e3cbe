"""Checkpoints read the device once, and state returns to where it was."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.harness import standin
from learner_client import Island, Learner, OptimizerState
from learner_client.model.tensors import local_tensor, plain_copy
from tests.support.run_settings import paper_settings
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration

WIDTH = 64
WEIGHT_BYTES = 2 * 4 * WIDTH**2


class Loop:
    def __init__(self, folder, device="cuda", wrap=None, make=torch.optim.AdamW, **options):
        torch.manual_seed(0)
        self.folder = folder
        self.device = device
        self.model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in "ab")).to(device)
        self.wrapped = wrap(self.model) if wrap else self.model
        self.optimizer = make(self.model.parameters())
        self.learner = (Island if wrap else Learner)(
            self.wrapped,
            self.optimizer,
            tokens_per_step=1,
            mode="local",
            learner_id="a",
            settings=paper_settings(num_learners=1, num_fragments=2, overlap=1),
            checkpoints=folder,
            checkpoint_every_s=1e4,
            **options,
        )

    def backward(self):
        self.optimizer.zero_grad()
        self.wrapped(torch.ones(2, WIDTH, device=self.device)).square().mean().backward()

    def step(self):
        self.backward()
        self.optimizer.step()

    def state(self):
        weights = {name: plain_copy(x) for name, x in self.model.named_parameters()}
        return weights | OptimizerState(self.model, self.optimizer).capture()


def halve(tensor):
    local_tensor(tensor).data.mul_(0.5)  # No version counter sees it.


def restart_replicas(folder):
    read = {}
    for kind in ("equal", "differing"):
        old, new = (Loop(folder / kind, wrap=nn.parallel.DistributedDataParallel) for _ in "ab")
        with old.learner:
            old.step()
            if kind == "differing" and dist.get_rank():
                halve(old.optimizer.state[old.model[1].weight]["exp_avg"][-1, -1])
            before = standin.numbers.to_host
        read[kind] = round((standin.numbers.to_host - before) / WEIGHT_BYTES)
        with new.learner:
            torch.testing.assert_close(new.state(), old.state(), rtol=0, atol=0)
    return read


def test_replicas_are_read_once_unless_they_differ(on_standin, tmp_path):
    read = on_standin.run(restart_replicas, tmp_path, ranks=2)
    assert read == [{"equal": 3, "differing": 3}, {"equal": 0, "differing": 3}]


class Adopting(dict):
    def state_dict(self):
        return dict(self)

    load_state_dict = dict.update


class Scattered(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter] = scattered(parameter.device)


def scattered(device):
    places = {"step": device, "host": "cpu", "other": f"{device.type}:3"}
    return {key: torch.ones((), device=x) for key, x in places.items()}


def restart_on_another_device(folder, kind):
    def draw(device):
        return [torch.rand(1, device=x).item() for x in (device, f"{kind}:3")]

    before = Adopting(scattered(torch.device(kind, 1)))
    with (old := Loop(folder, f"{kind}:1", make=Scattered, stateful={"x": before})).learner:
        old.step()
        draw(old.device)
    expected = draw(old.device)
    after = Adopting()
    with (new := Loop(folder, f"{kind}:2", make=Scattered, stateful={"x": after})).learner:
        assert draw(new.device) == expected
    # Earlier releases recorded no devices.
    unrecorded = Adopting({k: 0 * x for k, x in after.items()})
    with (
        mock.patch("learner_client.checkpoint.stateful._DEVICES", "missing"),
        Loop(folder, new.device, make=Scattered, stateful={"x": unrecorded}).learner,
    ):
        states = after, unrecorded, new.optimizer.state[new.model[0].weight]
    return [{key: str(x.device) for key, x in each.items() if x == 1} for each in states]


@pytest.mark.parametrize("kind", ["npu", *for_release("cuda")])
def test_tensors_and_generators_follow_the_model_to_its_new_device(on_standin, tmp_path, kind):
    [found] = on_standin.run(restart_on_another_device, tmp_path, kind, device=kind)
    assert found == [{"step": f"{kind}:2", "host": "cpu", "other": f"{kind}:3"}] * 3
