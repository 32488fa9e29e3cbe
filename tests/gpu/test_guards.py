"""The checks of a script's weights act on a device as on the CPU, and do not drain it."""

import copy
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

from benchmarks.harness import standin
from learner_client import Island, Learner, OptimizerState, UsageError
from learner_client.state.connection import SharedConnection
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration
GUARDS = (
    "replaced_weights.py",
    "undone_updates.py",
    "frozen_changes.py",
    "weight_copies.py",
    "devices.py",
)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4))).cuda()


def local(tensor):
    return getattr(tensor, "_local_tensor", tensor).data


def climb(model, optimizer):
    """Raises every weight by the learning rate."""
    for parameter in model.parameters():
        parameter.grad = -torch.ones_like(parameter)
    standin.busy(0.01)
    optimizer.step()


def load_first_weights_again(address, is_sharded):
    def start():
        model = fully_shard(make_model()) if is_sharded else make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        kind = Island if is_sharded else Learner
        learner = kind(model, optimizer, address=address, learner_id="a", tokens_per_step=1)
        return model, optimizer, learner

    def train(num_rounds):
        goal = learner.global_step + num_rounds
        while learner.global_step < goal:
            climb(model, optimizer)

    def heights():
        learner.adopt_published()
        return [local(x).mean().item() for x in model.parameters()]

    model, optimizer, learner = start()
    with learner:
        train(16)
    model, optimizer, learner = start()
    first = [local(x).clone() for x in model.parameters()]
    with mock.patch.object(SharedConnection, "warn") as warn, learner:
        before = heights()
        for parameter, values in zip(model.parameters(), first, strict=True):
            local(parameter).copy_(values)  # PyTorch does not count this write.
        climb(model, optimizer)
        standin.events.clear()
        train(4)
        waits = [x.place for x in standin.library_waits() if any(y in x.place for y in GUARDS)]
        rises = [new - old for old, new in zip(before, heights(), strict=True)]
    return min(rises), str(warn.call_args_list).count("was restored"), waits


@pytest.mark.parametrize("ranks", [0, *for_release(2)])
def test_a_restarts_load_is_undone_before_any_push_and_later_steps_do_not_wait(on_standin, ranks):
    hub = on_standin.serve(num_learners=1, sync_interval=4)
    results = on_standin.run(load_first_weights_again, hub.address, bool(ranks), ranks=ranks)
    rise, num_undone, waits = results[0]
    assert rise > 0
    assert (num_undone, waits) == (1, [])


def train_a_hidden_copy(address):
    model = make_model()
    hidden = copy.deepcopy(model)
    optimizer = torch.optim.SGD(hidden.parameters(), 1e-3)

    def train(learner):
        while learner.global_step < 400:
            for parameter in hidden.parameters():
                parameter.grad = torch.randn_like(parameter)
            standin.busy(0.005)
            optimizer.step()
            model.load_state_dict(hidden.state_dict())
            learner.step(num_tokens=1)

    with Learner(model, address=address, learner_id="a") as learner:
        with pytest.raises(UsageError) as raised:
            train(learner)
        return raised.value.message


@pytest.mark.release
def test_a_loop_that_undoes_the_updates_is_stopped(on_standin):
    hub = on_standin.serve(num_learners=1, sync_interval=24)
    assert "undid 3 updates" in on_standin.run(train_a_hidden_copy, hub.address)[0]


def adopt_after_an_evaluation(address):
    model = fully_shard(make_model(), offload_policy=CPUOffloadPolicy())
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    inputs = torch.ones(1, 8).cuda()
    state = OptimizerState(model, optimizer)
    with Island(model, inner_state=state, address=address, learner_id="a") as island:
        with torch.no_grad():
            published = model(inputs).tolist()
            model.reshard()
            climb(model, optimizer)
            standin.busy(0.3)
            evaluated = model(inputs)
            island.adopt_published()
            adopted = model(inputs).tolist()
        return evaluated.tolist() != published == adopted


def test_offloaded_shards_are_not_overwritten_on_their_way_to_the_device(on_standin):
    hub = on_standin.serve(num_learners=1, sync_interval=4)
    assert on_standin.run(adopt_after_an_evaluation, hub.address, ranks=2) == [True, True]
