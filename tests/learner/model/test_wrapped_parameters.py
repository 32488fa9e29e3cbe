"""A `ModuleParameters` behind a script's own ``Parameters`` keeps its updates and its checks."""

import pytest
import torch

from benchmarks.harness.polling import until
from learner_client import ModuleParameters
from learner_client.model.parameters import module_parameters_in
from tests.support.learner.learner_kit import (
    NAME,
    local_vector,
    make_learner,
    make_model,
    make_settings,
)
from tests.support.learner.played_rounds import Run
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer


class Delegating:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


class Explicit:
    """Has only the required members, and no ``__dict__``."""

    __slots__ = ("local_view_of", "parts", "read_fragment", "tensors")

    def __init__(self, inner):
        self.parts = [inner]
        self.tensors = inner.tensors
        self.read_fragment = inner.read_fragment
        self.local_view_of = inner.local_view_of

    def write_fragment(self, fragment, vector):
        self.parts[0].write_fragment(fragment, vector)


class Precise(torch.optim.Optimizer):
    """Computes the weights from an fp32 copy under a key of its own."""

    @torch.no_grad()
    def step(self):
        for x in self.param_groups[0]["params"]:
            x.copy_(self.state[x].setdefault("fp32", x.float()))


@pytest.mark.asyncio
@pytest.mark.parametrize("wrapper", [Delegating, Explicit])
async def test_updates_reach_a_hidden_copy(wrapper):
    service = ScriptedSynchronizer(make_settings(recipe="classic"))  # An update overwrites.
    model = make_model(dtype=torch.bfloat16)
    optimizer = Precise(model.parameters(), {})
    parameters = wrapper(ModuleParameters(model, optimizers=[optimizer]))
    async with make_learner(service, parameters) as learner:
        await until(lambda: NAME in service._down)
        published = await Run(service, model, learner).publish(1)
        for _ in range(5):
            optimizer.step()
            learner.step(num_tokens=7)
        assert torch.equal(local_vector(learner, 1), published)


def observers_of(wrapper, inner=None, **options) -> set[str]:
    parameters = wrapper(ModuleParameters(make_model(), check_updates=inner))
    learner = make_learner(None, parameters, **options)
    observers = learner._session._observers
    return {type(each).__name__ for each in observers if getattr(each, "_protects", True)}


@pytest.mark.parametrize("wrapper", [Delegating, Explicit])
def test_explicit_checks_hold_behind_a_wrapper(wrapper):
    checks = {"UndoneUpdates", "ReplacedWeights"}
    assert checks <= observers_of(wrapper, "strict", automatic="declared")
    assert checks <= observers_of(wrapper, automatic="declared", check_updates=True)
    assert not checks & observers_of(wrapper, False, automatic="all")
    assert (checks <= observers_of(wrapper, automatic="all")) == (wrapper is Delegating)


def test_wrappers_may_be_nested_circular_or_hold_several():
    first = ModuleParameters(make_model())
    second = ModuleParameters(make_model())
    outer = Delegating(Explicit(first))
    outer.others = {"head": second, "again": first, "owner": outer, "library": torch}
    assert sorted(module_parameters_in(outer), key=id) == sorted([first, second], key=id)
