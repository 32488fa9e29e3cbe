"""Updates reach the optimizer's own copies of the weights; a loop that undoes them is stopped."""

import contextlib

import pytest
import torch
from torch.optim import ASGD, SGD, AdamW, Optimizer

from benchmarks.harness.polling import until
from learner_client import ModuleParameters, OptimizerState, UsageError
from tests.support.learner.learner_kit import (
    NAME,
    alone,
    descend,
    flat,
    make_learner,
    make_model,
    make_settings,
)
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer

pytestmark = pytest.mark.asyncio
STEP = 2.0**-12
"""Far below the resolution of bf16 at the size of the weights."""


class Drifting(Optimizer):
    """Adds `STEP` to its fp32 copy of each parameter, then rounds the copy into the model."""

    def __init__(self, parameters, key):
        super().__init__(parameters, {})
        self.key = key

    def copy_of(self, parameter):
        return self.state[parameter].setdefault(self.key, parameter.detach().float().clone())

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.copy_(self.copy_of(parameter).add_(STEP))


class ApexStyle(Drifting):
    def __init__(self, parameters):
        super().__init__(parameters, None)
        masters = [p.detach().float() for p in self.param_groups[0]["params"]]
        self.param_groups_master = [{"params": masters}]

    def copy_of(self, parameter):
        pairs = zip(
            self.param_groups[0]["params"], self.param_groups_master[0]["params"], strict=True
        )
        return next(master for own, master in pairs if own is parameter)


class Hidden(Drifting):
    def __init__(self, parameters):
        super().__init__(parameters, None)
        self.hidden = {p: p.detach().float().clone() for p in self.param_groups[0]["params"]}

    def copy_of(self, parameter):
        return self.hidden[parameter]


@contextlib.asynccontextmanager
async def joined(model, optimizer, strategy="balanced", total_global_steps=0, **options):
    service = ScriptedSynchronizer(
        make_settings(
            recipe="classic",
            codec_up="fp32",
            strategy=strategy,
            total_global_steps=total_global_steps,
        )
    )
    async with make_learner(
        service, model, optimizer=optimizer, tokens_per_step=1, **options
    ) as learner:
        yield learner, service


async def publish(learner, service, global_step, fragment=1):
    before = learner.status.num_updates
    generator = torch.Generator().manual_seed(global_step)
    delta = torch.randn(service.published[fragment][1].shape, generator=generator) / 4
    published = service.publish(fragment, global_step, delta)
    await until(lambda: learner.status.num_updates > before)
    return published


def fragment_of(model, service, index=1):
    fragment = service.layout.fragments[index]
    vector = torch.empty(fragment.num_elements)
    ModuleParameters(model).read_fragment(fragment, vector)
    return vector


async def pushed(service, global_step):
    service.pull(NAME, global_step, 1)
    await until(lambda: service.pushes)
    return service.pushes.pop().vector


@pytest.mark.parametrize("kind", ["master_param", "unknown_key", "apex", "mapping", "function"])
@pytest.mark.parametrize("strategy", ["balanced", "sub-tensor"])
async def test_master_weights_take_updates_and_give_the_outer_gradient(kind, strategy):
    model, options = make_model(dtype=torch.bfloat16), {"strategy": strategy}
    if kind in ("mapping", "function"):
        optimizer = Hidden(model.parameters())
        options["weight_copies"] = optimizer.hidden if kind == "mapping" else optimizer.copy_of
    elif kind == "apex":
        optimizer = ApexStyle(model.parameters())
    else:
        optimizer = Drifting(model.parameters(), kind)
    async with joined(model, optimizer, **options) as (learner, service):
        published = await publish(learner, service, 4)  # Fragment 1 is due next.
        for _ in range(3):
            optimizer.step()
        expected = published + STEP + STEP
        assert torch.equal(fragment_of(model, service), expected.bfloat16().float())
        assert torch.equal(await pushed(service, 5), published - expected)


async def test_master_weights_made_after_the_join_do_not_push_the_rounding_error():
    model = make_model(dtype=torch.bfloat16)
    optimizer = Drifting(model.parameters(), "master")
    async with joined(model, optimizer) as (learner, service):
        rounded = (await publish(learner, service, 4)).bfloat16().float()
        learner.wait_synced(0)
        optimizer.step()
        assert torch.equal(await pushed(service, 5), rounded - (rounded + STEP))


async def test_an_optimizer_may_step_the_master_weights_themselves():
    model = make_model(dtype=torch.bfloat16)
    masters = {p: p.detach().float() for p in model.parameters()}
    optimizer = AdamW(masters.values())
    with pytest.raises(UsageError, match="weight_copies"):
        OptimizerState(model, optimizer)
    async with joined(model, optimizer, weight_copies=masters) as (learner, service):
        published = await publish(learner, service, 1)
        for master in masters.values():
            master.grad = torch.ones_like(master)
        optimizer.step()
        for parameter, master in masters.items():
            parameter.data.copy_(master)
        assert torch.equal(fragment_of(model, service), published.bfloat16().float())
    state = OptimizerState(model, optimizer, weight_copies=masters).capture()
    assert state["optimizer.1.weight.exp_avg"].dtype is torch.float32


class Prodigy(SGD):
    """Keeps the first weights as ``p0``, from which the real one derives its step size."""

    def __init__(self, parameters):
        super().__init__(parameters, 1e-3)
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["p0"] = parameter.detach().flatten().clone()


async def test_an_update_leaves_the_first_weights_of_prodigy_in_place():
    model = make_model()
    optimizer = Prodigy(model.parameters())
    first = flat(model)
    async with joined(model, optimizer) as (learner, service):
        published = await publish(learner, service, 1)
        optimizer.step()
        assert torch.equal(fragment_of(model, service), published)
    assert torch.equal(torch.cat([x["p0"] for x in optimizer.state.values()]), first)


class Lookahead(Optimizer):
    """As commonly written: it skips ``Optimizer.__init__``, and has state beside the wrapped."""

    def __init__(self, optimizer):
        self.base_optimizer, self.param_groups = optimizer, optimizer.param_groups
        self.state = {p: {"anchor": p.detach().clone()} for p in self.param_groups[0]["params"]}

    def step(self):
        self.base_optimizer.step()


@pytest.mark.parametrize("key", ["anchor", "ax"])
async def test_other_copies_keep_their_distance_from_the_weights(key):
    model = make_model()
    optimizer = ASGD(model.parameters(), t0=0)
    if key == "anchor":
        optimizer = Lookahead(SGD(model.parameters(), 0.1))

    def distances():
        copies = [optimizer.state[p][key].flatten() for p in model.parameters()]
        return torch.cat(copies) - flat(model)

    async with joined(model, optimizer) as (learner, service):
        for _ in range(5):
            descend(model, optimizer)
        before = distances()
        assert learner.local_step == 5
        assert before.any()
        published = await publish(learner, service, 1)
        learner.wait_synced(0)
        assert torch.equal(fragment_of(model, service), published)
        torch.testing.assert_close(distances(), before, atol=1e-6, rtol=0)


@pytest.mark.parametrize(
    ("how", "is_moved", "num_warnings"),
    [("guessed", True, 1), ("a copy", True, 0), ("no copy", False, 0), ("off", False, 0)],
)
async def test_state_that_moves_because_of_its_values_gets_one_warning(
    how, is_moved, num_warnings, caplog
):
    model = make_model()
    optimizer = Lookahead(SGD(model.parameters(), 0.1))
    anchor = optimizer.state[model[0].weight]["anchor"]
    first = anchor.clone()
    options = {
        "a copy": {"weight_copies": lambda p: [p, optimizer.state[p]["anchor"]]},
        "no copy": {"weight_copies": lambda p: p},
        "off": {"automatic": "-weight_copies"},
    }.get(how, {})
    async with joined(model, optimizer, **options) as (learner, service):
        for fragment in range(4):
            await publish(learner, service, fragment + 1, fragment)
            for _ in range(2):
                descend(model, optimizer)
    assert torch.equal(anchor, first) is not is_moved
    assert len(caplog.messages) == num_warnings
    assert all("'anchor' of Lookahead" in x and "weight_copies=" in x for x in caplog.messages)


@pytest.mark.parametrize(("key", "num_warnings"), [("master", 0), ("unknown_key", 1)])
async def test_master_weights_are_known_by_their_key_or_found_and_reported(
    key, num_warnings, caplog
):
    model = make_model(dtype=torch.bfloat16)
    optimizer = Drifting(model.parameters(), key)
    async with joined(model, optimizer) as (learner, service):
        for _ in range(6):
            optimizer.step()
        published = await publish(learner, service, 1)
        for _ in range(2):
            optimizer.step()
        is_kept = torch.equal(fragment_of(model, service), (published + STEP).bfloat16().float())
    assert (is_kept, len(caplog.messages)) == (True, num_warnings)
    assert all(f"{key!r} of Drifting" in x and "weight_copies=" in x for x in caplog.messages)


async def test_a_checkpoint_holds_the_copies_that_a_wrapper_keeps(tmp_path):
    anchors = []
    for num_steps in (3, 0):
        model = make_model(num_steps)
        optimizer = Lookahead(SGD(model.parameters(), 0.1))
        with alone(model, optimizer, checkpoints=tmp_path):
            for _ in range(num_steps):
                descend(model, optimizer)
        anchors.append(optimizer.state[model[0].weight]["anchor"])
    torch.testing.assert_close(*anchors)


class AdamWScheduleFree(Optimizer):
    """Has the state of its namesake: the parameters lie between ``z`` and the averaged weights."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            z = self.state[p].setdefault("z", p.clone())
            z.sub_(p.grad, alpha=0.1)
            p.lerp_(z, 0.25)


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize("key", ["z", "ax", "anchor"])
async def test_adopting_sets_evaluation_weights_and_at_the_end_all_copies(key, is_finished):
    model = make_model()
    optimizer = {
        "z": AdamWScheduleFree,
        "ax": lambda x: ASGD(x, t0=0),
        "anchor": lambda x: Lookahead(SGD(x, 0.1)),
    }[key](model.parameters())
    async with joined(model, optimizer, total_global_steps=1 + (not is_finished)) as both:
        learner, service = both
        for _ in range(5):
            descend(model, optimizer)
        await publish(learner, service, 1)
        learner.adopt_published()
        assert learner.finished == is_finished
    copies = torch.cat([optimizer.state[p][key].flatten() for p in model.parameters()])
    assert torch.equal(copies, flat(model)) == (is_finished or key != "anchor")


async def test_adopting_keeps_an_average_that_the_loop_owns():
    model = make_model()
    optimizer = SGD(model.parameters(), 0.1)
    averages = {p: p.detach() + 1 for p in model.parameters()}
    async with joined(model, optimizer, weight_copies=averages, total_global_steps=1) as both:
        await publish(*both, 1)
        both[0].adopt_published()
    torch.testing.assert_close(torch.cat([x.flatten() for x in averages.values()]), flat(model) + 1)


async def test_moments_of_an_unknown_optimizer_are_not_weight_copies():
    class Derived(AdamW):
        pass

    model = make_model()
    optimizer = Derived(model.parameters())
    state = OptimizerState(model, optimizer)
    async with joined(model, optimizer) as (learner, service):
        descend(model, optimizer)
        before = state.capture()
        await publish(learner, service, 1)
        learner.wait_synced(0)
    torch.testing.assert_close(state.capture(), before, atol=0, rtol=0)


async def train_through_updates(learner, service, step):
    for global_step in range(1, 40, 4):
        await publish(learner, service, global_step)
        for _ in range(4):
            step()


async def test_a_loop_that_undoes_updates_is_stopped_unless_the_check_is_off():
    model = make_model()
    optimizer = Hidden(model.parameters())
    async with joined(model, optimizer) as (learner, service):
        with pytest.raises(
            UsageError, match=r"undid 3 updates of '\d.weight'.*weight_copies"
        ) as raised:
            await train_through_updates(learner, service, optimizer.step)
    assert "check_updates=False" in raised.value.message
    async with joined(model, optimizer, check_updates=False) as (learner, service):
        await train_through_updates(learner, service, optimizer.step)
        assert learner.local_step == 40


async def test_an_ordinary_step_that_leads_back_to_the_old_values_is_not_taken_for_undoing():
    """With a steady gradient, an update that lags by one step is cancelled by the next step."""
    model, service = make_model(), ScriptedSynchronizer(make_settings())
    async with make_learner(service, model) as learner:
        for global_step in range(1, 40, 4):
            for _ in range(3):
                for parameter in model.parameters():
                    parameter.data.add_(0.25)
                learner.step(num_tokens=1)
            before = learner.status.num_updates
            lagging = fragment_of(model, service) - 0.25
            service.publish(1, global_step, lagging - service.published[1][1])
            await until(lambda before=before: learner.status.num_updates > before)
            learner.wait_synced(0)
        assert learner.local_step == 30


async def test_an_adapter_that_returns_another_size_is_refused_before_the_first_step():
    model = make_model()
    with pytest.raises(UsageError, match=r"weight_copies gives .* shape \(3,\)"):
        async with joined(model, SGD(model.parameters()), weight_copies=lambda _: torch.zeros(3)):
            pass
