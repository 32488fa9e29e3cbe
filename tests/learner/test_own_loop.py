"""Common uses of models and optimizers either work or are refused with a remedy."""

import contextlib
import subprocess
import sys

import pytest
import torch
from torch import distributed, nn
from torch.optim import LBFGS, SGD, AdamW, lr_scheduler

from learner_client import Learner, ModuleParameters, OptimizerState, TrainingState, UsageError
from learner_client.model.checks import CHECK_EVERY
from tests.support.learner.learner_kit import (
    NAME,
    alone,
    descend,
    flat,
    local_vector,
    loss_of,
    make_model,
)
from tests.support.learner.served_synchronizer import served


@contextlib.contextmanager
def joined(model, optimizer, **changes):
    """A hooked learner, and the synchronizer that it has joined over gRPC. Updates overwrite."""
    with served(recipe="classic") as running:
        changes = {"tokens_per_step": 16, "address": running.address} | changes
        with Learner(model, optimizer, learner_id=NAME, **changes) as learner:
            yield learner, running


def publish(learner, running, global_step=1) -> torch.Tensor:
    """A new copy of fragment 1, which has reached the learner and waits for a boundary."""
    service, before = running.service, learner.status.num_updates
    delta = torch.full_like(service.published[1][1], 0.125)
    running.do(lambda: service.publish(1, global_step, delta))
    running.wait(lambda: learner.status.num_updates > before)
    return service.published[1][1]


def test_accumulated_batches_are_one_step_with_all_their_tokens_and_no_update_between():
    model, sizes = make_model(), []
    optimizer = AdamW(model.parameters())
    with joined(model, optimizer, tokens_per_step=lambda: sum(sizes)) as (learner, running):
        before, update = flat(model), publish(learner, running)
        for size in (3, 5):
            model(torch.arange(size)).sum().backward()
            sizes.append(size)
        assert torch.equal(flat(model), before)
        optimizer.step()
        assert torch.equal(local_vector(learner, 1), update)
        running.wait(lambda: running.service.steps)
        assert [(s.num_steps, s.num_tokens) for s in running.service.steps] == [(1, 8)]


@pytest.mark.parametrize("tokens", [8.0, torch.ones(8).sum], ids=["float", "mask"])
def test_tokens_that_were_counted_in_floats_reach_the_synchronizer(tokens):
    model = make_model()
    optimizer = AdamW(model.parameters())
    with joined(model, optimizer, tokens_per_step=tokens) as (_, running):
        descend(model, optimizer)
        running.wait(lambda: running.service.steps)
        assert running.service.steps[0].num_tokens == 8


def test_a_step_is_not_counted_twice_and_an_exception_takes_the_hooks_off():
    model = make_model()
    optimizer = AdamW(model.parameters())
    with pytest.raises(UsageError, match="twice"), alone(model, optimizer) as learner:
        learner.step(num_tokens=1)
    descend(model, optimizer)
    assert learner.local_step == 0


def test_closures_and_steps_of_base_classes_count_once():
    class Derived(LBFGS):
        def step(self, closure):
            return super().step(closure)

    model = make_model()
    for optimizer in [kind(model.parameters(), max_iter=3) for kind in (LBFGS, Derived)]:
        with alone(model, optimizer) as learner:
            optimizer.step(lambda: descend(model))
        assert learner.local_step == 1


def two_optimizers(model):
    return [SGD(model[0].parameters(), 0.1, momentum=0.9), AdamW(model[1:].parameters())]


def test_of_several_optimizers_the_last_ends_the_step_and_the_state_of_all_moves():
    model, twin = make_model(), make_model()
    ours, theirs = two_optimizers(model), two_optimizers(twin)
    with alone(model, ours) as learner:
        descend(model, ours[0])
        assert learner.local_step == 0
        ours[1].step()
        assert learner.local_step == 1
    twin.load_state_dict(model.state_dict())
    OptimizerState(twin, theirs).restore(OptimizerState(model, ours).capture())
    descend(model, *ours)
    descend(twin, *theirs)
    assert torch.equal(flat(model), flat(twin))


def test_optimizers_that_cannot_be_hooked_are_refused():
    model = make_model()
    optimizer = SGD(model.parameters())
    with pytest.raises(UsageError, match="tokens_per_step together"):
        alone(model, optimizer, tokens_per_step=None)
    with pytest.raises(UsageError, match="two optimizers train one"):
        alone(model, [optimizer, SGD(model[0].parameters())])
    with pytest.raises(UsageError, match="is empty"):
        alone(model, [])
    with pytest.raises(UsageError, match="Module only"):
        alone(ModuleParameters(model), optimizer)


def test_frozen_parameters_and_buffers_are_not_sent_and_tied_ones_once():
    model = nn.Sequential(nn.Embedding(16, 8), nn.BatchNorm1d(8), nn.Linear(8, 16))
    model[2].weight = model[0].weight
    frozen = model[2].bias.requires_grad_(False).clone()
    optimizer = AdamW(model.parameters())
    with joined(model, optimizer) as (learner, running):
        publish(learner, running)
        descend(model, optimizer)
        learner.adopt_published()
    assert [t.name for t in running.service.joins[0].tensors] == ["0.weight", "1.weight", "1.bias"]
    assert torch.equal(model[2].weight.flatten(), running.service.published[0][1])
    assert torch.equal(model[2].bias, frozen)


def test_a_group_that_is_unfrozen_later_is_pushed_and_a_foreign_one_refused():
    model = make_model()
    optimizer = AdamW(model[0].parameters())
    with joined(model, optimizer) as (_, running):
        service = running.service
        model[1:].requires_grad_(False)
        descend(model, optimizer)
        optimizer.add_param_group({"params": model[1:].requires_grad_().parameters()})
        descend(model, optimizer)
        running.wait(lambda: service.steps)
        running.do(lambda: service.pull(NAME, 1, 1))
        running.wait(lambda: service.pushes)
        assert service.pushes[0].vector.any()
        optimizer.add_param_group({"params": nn.Linear(1, 1).parameters()})
        with pytest.raises(UsageError, match="that the model lacks"):
            optimizer.step()


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.requires_grad_(),
        lambda model: model.append(nn.Linear(16, 16)),
        lambda model: model.load_state_dict(model.state_dict(), assign=True),
    ],
    ids=["unfrozen", "added", "replaced"],
)
def test_a_parameter_that_would_never_be_merged_is_refused(change):
    model = make_model()
    model[1].bias.requires_grad_(False)
    with alone(model, frozen_weights="fixed") as learner:
        for _ in range(CHECK_EVERY):
            learner.step(num_tokens=1)
        change(model)
        with pytest.raises(UsageError, match="would never be merged"):
            learner.step(num_tokens=1)


def test_lazy_parameters_and_ties_by_memory_are_refused():
    with pytest.raises(UsageError, match="one forward pass"):
        alone(nn.LazyLinear(3))
    model = make_model()
    model[2].bias.data = model[1].bias.data
    with pytest.raises(UsageError, match="same memory"):
        alone(model)


def replicated(model):
    return nn.parallel.DistributedDataParallel(model, init_sync=False)


def test_a_model_over_several_ranks_is_sent_to_the_islands():
    from torch.distributed.tensor import DeviceMesh, distribute_module
    from torch.testing._internal.distributed.fake_pg import FakeStore

    distributed.init_process_group("fake", rank=0, world_size=2, store=FakeStore())
    try:
        with pytest.raises(UsageError, match=r"DistributedDataParallel.*island"):
            alone(replicated(make_model()))
        with pytest.raises(UsageError, match=r"DTensor.*island"):
            alone(distribute_module(make_model(), DeviceMesh("cpu", [0, 1])))
    finally:
        distributed.destroy_process_group()


def test_a_ddp_job_of_one_rank_has_the_layout_of_the_plain_model():
    from torch.testing._internal.distributed.fake_pg import FakeStore

    plain = make_model(1)
    distributed.init_process_group("fake", rank=0, world_size=1, store=FakeStore())
    try:
        wrapped = replicated(make_model())
        with alone(wrapped) as learner:
            saved = learner.state_dict()
    finally:
        distributed.destroy_process_group()
    learner = alone(plain)
    learner.load_state_dict(saved)
    with learner:
        learner.adopt_published()


@pytest.mark.parametrize("fused", [False, True])
def test_with_amp_an_overflow_changes_nothing_and_updates_arrive(fused):
    model, scaler = make_model(), torch.amp.GradScaler("cpu")
    optimizer = AdamW(model.parameters(), fused=fused)

    def step(factor):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = loss_of(model)
        scaler.scale(loss * factor).backward()
        scaler.step(optimizer)
        scaler.update()

    with joined(model, optimizer) as (learner, running):
        before = flat(model)
        step(torch.inf)
        assert learner.local_step == int(fused)
        assert torch.equal(flat(model), before)
        update = publish(learner, running)
        step(1.0)
        assert torch.equal(local_vector(learner, 1), update)


# PyTorch warns of its own code when the compiler is imported.
@pytest.mark.release
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is not supported")
def test_compiled_model_and_optimizer_step_see_updates_without_compiling_again():
    model = make_model()
    compiled, optimizer = torch.compile(model, backend="eager"), SGD(model.parameters(), 0.1)
    step = torch.compile(optimizer.step, backend="eager")
    with joined(compiled, optimizer) as (learner, running):
        descend(compiled)
        step()
        update = publish(learner, running)
        with torch.compiler.set_stance("fail_on_recompile"):
            step()
            assert loss_of(compiled) == loss_of(model)
        assert learner.local_step == 2
        assert torch.equal(local_vector(learner, 1), update)


def test_wrapped_and_plain_models_share_layout_and_saved_states():
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    model, plain = make_model(), make_model(1)
    model[1] = checkpoint_wrapper(model[1])
    wrapped, optimizer = torch.compile(model, backend="eager"), AdamW(model.parameters())
    assert ModuleParameters(wrapped).tensors == ModuleParameters(plain).tensors
    with alone(wrapped, optimizer) as learner:
        descend(model, optimizer)
        state = TrainingState.capture(wrapped, OptimizerState(wrapped, optimizer), learner, {})
    state.restore(plain, OptimizerState(plain, AdamW(plain.parameters())), alone(plain))
    assert torch.equal(flat(plain), flat(model))


def scheduled():
    model = make_model()
    optimizer = SGD(model.parameters(), 1.0)
    stages = [lr_scheduler.ConstantLR(optimizer, 0.1), lr_scheduler.ExponentialLR(optimizer, 0.5)]
    return model, optimizer, lr_scheduler.SequentialLR(optimizer, stages, [2])


def test_the_rate_follows_the_global_step_for_a_late_joiner():
    model, optimizer, scheduler = scheduled()
    with joined(model, optimizer, scheduler=scheduler) as (learner, running):
        for _ in range(3):
            descend(model, optimizer)
        assert optimizer.param_groups[0]["lr"] == 0.1
        publish(learner, running, global_step=4)
        descend(model, optimizer)
        assert optimizer.param_groups[0]["lr"] == 0.25
        model, optimizer, scheduler = scheduled()
        with Learner(model, address=running.address, learner_id="late", scheduler=[scheduler]):
            assert optimizer.param_groups[0]["lr"] == 0.25


def test_schedulers_that_would_fall_out_of_phase_are_refused():
    model, optimizer, scheduler = scheduled()
    with alone(model, optimizer, scheduler=scheduler):
        descend(model, optimizer)
        scheduler.step()
        with pytest.raises(UsageError, match="out of the loop"):
            descend(model, optimizer)
    with pytest.raises(UsageError, match=r"^CONFIG_INVALID: ReduceLROnPlateau"):
        alone(model, scheduler=lr_scheduler.ReduceLROnPlateau(optimizer))


FORKING = """
import sys, torch
from learner_client import Learner
loader = torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="fork")
with Learner(torch.nn.GRU(2, 2), address=sys.argv[1], learner_id="a") as learner:
    for _ in zip(range(5), learner.batches(loader)):
        learner.step(num_tokens=1)
    assert learner.wait_synced(60)
"""


@pytest.mark.integration
def test_a_loader_forks_its_workers_beside_open_streams(monkeypatch):
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    with served() as running:
        subprocess.run([sys.executable, "-c", FORKING, running.address], check=True, timeout=200)


FORKING_AFTERWARDS = """
import gc, sys, torch
from learner_client import Learner
gc.disable()
with Learner(torch.nn.GRU(2, 2), address=sys.argv[1], learner_id="a") as learner:
    learner.step(num_tokens=1)
loader = torch.utils.data.DataLoader(
    [0], num_workers=1, multiprocessing_context="fork", timeout=30,
    worker_init_fn=lambda _: gc.collect(),
)
assert len(list(loader)) == 1
"""


@pytest.mark.release
def test_a_loader_forks_its_workers_after_the_learner_has_left(monkeypatch):
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    with served() as running:
        command = [sys.executable, "-c", FORKING_AFTERWARDS, running.address]
        subprocess.run(command, check=True, timeout=200)


def test_a_loader_whose_workers_would_be_killed_is_refused(monkeypatch):
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    loader = torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="fork")
    with (
        served() as hub,
        Learner(make_model(), address=hub.address, learner_id=NAME) as learner,
        pytest.raises(UsageError, match="GRPC_ENABLE_FORK_SUPPORT=0"),
    ):
        next(learner.batches(loader))
