"""Every optimizer of ``torch.optim`` and the usual wrappers can be hooked, moved and repaired."""

import pytest
import torch
from torch import nn, optim

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import layout_in
from decoupled_diloco.rpc.wire import inner_state_limit
from learner_client import ModuleParameters, OptimizerState, UsageError
from learner_client.model.inner_state import decode_state, encode_state
from tests.support.learner.learner_kit import alone, descend, flat, make_model
from tests.support.messages import raises
from tests.support.run_settings import paper_settings

KINDS = [x for x in vars(optim).values() if isinstance(x, type) and x is not optim.Optimizer]


def build(kind):
    torch.manual_seed(0)
    sparse = kind is optim.SparseAdam
    model = nn.Sequential(nn.Embedding(16, 8, sparse=sparse))
    if not sparse:
        model.append(nn.Linear(8, 8, bias=False))
    options = {optim.SGD: {"momentum": 0.9}, optim.LBFGS: {"max_iter": 3}}.get(kind, {})
    return model, kind(model.parameters(), lr=0.01, **options)


def step(model, optimizer, factor=1.0):
    def closure():
        optimizer.zero_grad()
        loss = (model(torch.arange(12)) - 1).square().mean() * factor
        loss.backward()
        return loss

    optimizer.step(closure)


@pytest.mark.parametrize("kind", KINDS)
def test_a_recovered_optimizer_takes_the_same_steps_as_its_donor(kind):
    donor, taker = build(kind), build(kind)
    for _ in range(3):
        step(*donor)
    state = OptimizerState(*taker)
    assert not state.is_stateless()
    taker[0].load_state_dict(donor[0].state_dict())
    state.restore(decode_state(encode_state(OptimizerState(*donor).capture())))
    for _ in range(2):
        step(*donor)
        step(*taker)
    assert torch.equal(flat(taker[0]), flat(donor[0]))


@pytest.mark.parametrize("kind", KINDS)
def test_a_repaired_optimizer_trains_again_after_nan(kind):
    model, optimizer = build(kind)
    step(model, optimizer)
    sound = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    step(model, optimizer, torch.nan)
    model.load_state_dict(sound)
    before = flat(model)
    OptimizerState(model, optimizer).repair()
    step(model, optimizer)
    assert flat(model).isfinite().all()
    assert not torch.equal(flat(model), before)


def test_repair_restarts_the_step_count_and_leaves_sound_parameters_alone():
    model, optimizer = build(optim.AdamW)
    for _ in range(5):
        step(model, optimizer)
    broken, sound = (optimizer.state[parameter] for parameter in model.parameters())
    broken["exp_avg_sq"][0, 0] = torch.inf
    OptimizerState(model, optimizer).repair()
    assert (broken["step"], sound["step"]) == (1, 5)
    assert not broken["exp_avg_sq"].any()
    assert sound["exp_avg_sq"].all()


def test_a_long_history_of_lbfgs_is_cut_to_fit_a_recovery():
    model = nn.Sequential(*(nn.Linear(100, 100) for _ in range(3)))
    optimizer, inputs = optim.LBFGS(model.parameters(), max_iter=30), torch.randn(64, 100)
    optimizer.step(lambda: backward(optimizer, (model(inputs) - inputs).square().sum()))
    [slots] = optimizer.state.values()
    payload = encode_state(OptimizerState(model, optimizer).capture())
    assert len(payload) <= inner_state_limit(
        layout_in(paper_settings(), ModuleParameters(model).tensors)
    )
    taker = optim.LBFGS(model.parameters())
    OptimizerState(model, taker).restore(decode_state(payload))
    [taken] = taker.state.values()
    assert 6 <= len(taken["ro"]) < len(slots["ro"])
    assert torch.equal(taken["old_dirs"][-1], slots["old_dirs"][-1])
    with pytest.raises(UsageError, match="this LBFGS does not keep"):
        OptimizerState(model, taker).restore({"optimizer.0.weight.exp_avg": torch.zeros(1)})


def backward(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    return loss


def test_an_optimizer_with_options_outside_its_groups_is_recovered():
    class Custom(optim.Optimizer):
        def __init__(self, parameters):
            super().__init__(parameters, {})
            self.keys = ("count",)

        def step(self):
            for parameter in self.param_groups[0]["params"]:
                self.state[parameter] = dict.fromkeys(self.keys, 1)

    model = nn.Linear(2, 2, bias=False)
    optimizer = Custom(model.parameters())
    OptimizerState(model, optimizer).restore({"optimizer.weight.count": torch.tensor(7)})
    assert optimizer.state[model.weight] == {"count": 7}


class Bare(optim.Optimizer):
    """Like Accelerate's wrapper: no ``Optimizer.__init__``, and it may skip the step."""

    def __init__(self, optimizer):
        self.optimizer, self.skips = optimizer, False

    def step(self):
        if not self.skips:
            self.optimizer.step()


class Full(optim.Optimizer):
    """Like SAM: a proper optimizer, whose loop may step only the one inside."""

    def __init__(self, optimizer, calls):
        super().__init__(optimizer.param_groups, {})
        self.base_optimizer, self.calls = optimizer, calls

    def step(self):
        self.base_optimizer.step()
        self.calls.append("wrapper done")


def test_a_wrapper_counts_the_steps_of_the_optimizer_inside_and_gives_its_state():
    model = make_model()
    inner = optim.AdamW(model.parameters())
    wrapper = Bare(inner)
    with alone(model, wrapper) as learner:
        descend(model, wrapper)
        wrapper.skips = True
        descend(model, wrapper)
    assert learner.local_step == 1
    expected = OptimizerState(model, inner).capture()
    torch.testing.assert_close(OptimizerState(model, wrapper).capture(), expected)


def test_the_outermost_layer_that_steps_ends_the_inner_step():
    model, calls = make_model(), []
    wrapper = Full(optim.AdamW(model.parameters()), calls)
    with alone(model, wrapper, tokens_per_step=lambda: calls.append("inner step") or 1):
        descend(model, wrapper)
        descend(model, wrapper.base_optimizer)
    assert calls == ["wrapper done", "inner step", "inner step"]


def test_an_optimizer_that_would_never_run_the_hook_is_refused():
    class Hookless(optim.Optimizer):
        def __init__(self, parameters):
            self.param_groups, self.state = [{"params": list(parameters)}], {}

    model = make_model()
    with raises(Reason.CONFIG_CONFLICT, "hooks", "learner.step", kind=UsageError):
        alone(model, Hookless(model.parameters()))


class Offloading(torch.optim.Optimizer):
    """Has no state itself, and one optimizer for a copy of each parameter, as torchao's has."""

    def __init__(self, model):
        self.copies = {x: x.detach().clone() for x in model.parameters()}
        self.each = {x: torch.optim.AdamW([own]) for x, own in self.copies.items()}
        self.param_groups = [x.param_groups[0] for x in self.each.values()]


def test_the_state_of_an_offloading_optimizer_is_that_of_the_optimizers_within():
    model = torch.nn.Linear(2, 2)
    trained, fresh = Offloading(model), Offloading(model)
    for parameter, own in trained.copies.items():
        own.grad = torch.randn_like(own)
        trained.each[parameter].step()
    saved = OptimizerState(model, trained, weight_copies=trained.copies).capture()
    OptimizerState(model, fresh, weight_copies=fresh.copies).restore(saved)
    for parameter in model.parameters():
        ours, theirs = (x.each[parameter].state[x.copies[parameter]] for x in (fresh, trained))
        torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


def test_an_optimizer_that_hides_its_state_is_refused_with_a_remedy():
    model = torch.nn.Linear(2, 2)
    optimizer = Offloading(model)
    del optimizer.each
    with pytest.raises(UsageError, match="inner_state of your own"):
        OptimizerState(model, optimizer, weight_copies=optimizer.copies)
