"""Weights that a restart loads never reach the fleet, and every later change of them does."""

import copy

import pytest
import torch

from benchmarks.harness.polling import until
from learner_client import Learner, ModuleParameters, UsageError
from tests.support.learner.learner_kit import descend, flat, make_learner, make_model, make_settings
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer
from tests.support.learner.served_synchronizer import served


def load(model):
    model.load_state_dict(make_model(1).state_dict())


def copy_data(model):
    for ours, theirs in zip(model.parameters(), make_model(1).parameters(), strict=True):
        ours.data.copy_(theirs)


def assign_data(model):
    torch.nn.utils.vector_to_parameters(flat(make_model(1)), model.parameters())


def swap_and_back(model):
    saved = copy.deepcopy(model.state_dict())
    load(model)
    model.load_state_dict(saved)


def clip(model):
    for parameter in model.parameters():
        parameter.data.clamp_(-1, 1)


def train(change, at, *, is_hooked=True, **options):
    """Returns the warnings, and whether the model ends as the published copy."""
    model = make_model()
    published, optimizer = flat(model), torch.optim.AdamW(model.parameters())
    if is_hooked:
        options |= {"optimizer": optimizer, "tokens_per_step": 1}
    with served() as run, Learner(model, address=run.address, learner_id="a", **options) as learner:
        learner._root.exchange.connection.keep_warnings_for_leave()
        for step in range(max(at) + 1):
            if step in at:
                change(model)
            descend(model, optimizer)
            if not is_hooked:
                learner.step(num_tokens=1)
    [leave] = run.service.leaves
    warnings = [warning.reason for warning in leave.warnings]
    return warnings, torch.equal(flat(model), published)


@pytest.mark.parametrize("is_hooked", [True, False])
@pytest.mark.parametrize("change", [load, copy_data, assign_data])
def test_the_first_weights_of_a_new_run_and_later_loads_are_kept(change, is_hooked):
    assert train(change, [0, 40], is_hooked=is_hooked) == ([], False)


@pytest.mark.parametrize("change", [swap_and_back, clip, lambda x: x.bfloat16().float()])
def test_ordinary_changes_between_steps_are_kept(change):
    assert train(change, [3]) == ([], False)


def test_an_unknown_mode_is_refused():
    with pytest.raises(UsageError, match="check_updates is 'undo'"):
        ModuleParameters(make_model(), check_updates="undo")


class Script:
    """A loop in a fleet that updates on demand. Without fp32, it steps master weights."""

    def __init__(self, dtype=torch.float32, *, is_flat=False, frozen=()):
        self.model, self.service = make_model(dtype=dtype), ScriptedSynchronizer(make_settings())
        for index in frozen:
            self.model[index].requires_grad_(False)
        trained = [x for x in self.model.parameters() if x.requires_grad]
        self.masters, self.global_step = {}, 0
        if dtype != torch.float32:
            whole = flat(self.model).float()
            views = zip(trained, whole.split([x.numel() for x in trained]), strict=True)
            self.masters = {x: view if is_flat else view.clone() for x, view in views}
            trained = [whole] if is_flat else list(self.masters.values())
        self.optimizer = torch.optim.SGD(trained, 1e-3)
        self.hooked = {} if is_flat else {"optimizer": self.optimizer, "tokens_per_step": 1}
        self.learner = make_learner(
            self.service, self.model, weight_copies=self.masters, **self.hooked
        )

    def step(self):
        for tensor in self.optimizer.param_groups[0]["params"]:
            tensor.grad = torch.randn_like(tensor)
        self.optimizer.step()
        for parameter, master in self.masters.items():
            parameter.data.copy_(master.view_as(parameter))
        if not self.hooked:
            self.learner.step(num_tokens=1)

    async def publish(self, fragments=range(4)):
        for fragment in fragments:
            self.global_step += 1
            before, shape = (
                self.learner.status.num_updates,
                self.service.published[fragment][1].shape,
            )
            self.service.publish(fragment, self.global_step, torch.randn(shape) / 4)
            await until(lambda before=before: self.learner.status.num_updates > before)

    async def sync(self, num_steps=1):
        await self.publish()
        for _ in range(num_steps):
            self.step()

    def save(self, dtype=None):
        return {name: x.to(dtype, copy=True) for name, x in self.model.state_dict().items()}

    def load(self, state):
        self.model.load_state_dict(state)
        for parameter, master in self.masters.items():
            master.copy_(parameter.detach().view_as(master))

    def keeps_weights(self):
        """Whether the next step starts from the present weights. Else it restores the fleet's."""
        before = flat(self.model)
        self.step()
        after = flat(self.model)
        if torch.allclose(after, before, atol=0.05):
            return True
        self.learner.adopt_published()
        assert torch.equal(after, flat(self.model))
        return False


async def restarted(*arguments, wrap=lambda model: model, options=None, **keywords):
    """Returns a script whose learner has yet to join a trained run."""
    first, script = Script(*arguments, **keywords), Script(*arguments, **keywords)
    async with first.learner:
        await first.sync()
    script.service, script.global_step = first.service, first.global_step
    options = script.hooked | {"weight_copies": script.masters} | (options or {})
    script.learner = make_learner(first.service, wrap(script.model), **options)
    return script


@pytest.mark.each_value
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("dtype", "is_flat", "saved_as"),
    [
        (torch.float32, False, None),
        (torch.float32, True, None),
        (torch.float32, False, torch.bfloat16),
        (torch.bfloat16, False, None),
        (torch.bfloat16, True, None),
        (torch.float16, False, None),
    ],
)
async def test_only_the_first_load_after_a_restart_is_undone(dtype, is_flat, saved_as, caplog):
    script = await restarted(dtype, is_flat=is_flat)
    first = script.save(saved_as)
    async with script.learner:
        script.load(first)
        assert not script.keeps_weights()
        script.load(first)
        assert script.keeps_weights()
    assert caplog.text.count("WEIGHTS_REPLACED") == caplog.text.count("was restored") == 1


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("inner", "options", "is_kept"),
    [
        (None, {"automatic": "none"}, False),
        (None, {"automatic": "-stale_weights"}, True),
        (None, {"check_updates": False}, True),
        (False, {}, True),
        ("strict", {"check_updates": False}, False),
    ],
)
async def test_only_its_own_switch_turns_the_check_off(inner, options, is_kept):
    def wrap(model):
        return ModuleParameters(model, check_updates=inner)

    script = await restarted(is_flat=True, wrap=wrap, options=options)
    async with script.learner:
        load(script.model)
        assert script.keeps_weights() == is_kept


@pytest.mark.asyncio
@pytest.mark.parametrize("is_flat", [False, True])
async def test_updates_before_the_first_step_are_no_load(is_flat, caplog):
    script = await restarted(is_flat=is_flat)
    async with script.learner:
        await script.publish()
        script.learner.wait_synced()
        assert script.keeps_weights()
    assert "WEIGHTS_REPLACED" not in caplog.text


@pytest.mark.asyncio
async def test_a_return_to_the_best_weights_is_left_alone(caplog):
    script = Script()
    async with script.learner:
        await script.sync(3)
        best = script.save()
        await script.sync(2)
        script.load(best)
        assert script.keeps_weights()
    assert "WEIGHTS_REPLACED" not in caplog.text


def renormalize(model, _):
    for parameter in model.parameters():
        parameter.data *= 3 / parameter.norm()


def prune(model, _):
    for parameter in model.parameters():
        parameter.data *= parameter.abs() > parameter.abs().quantile(0.8)


def rewind_and_prune(model, first):
    """As in the search for a lottery ticket, the trained weights give the mask."""
    prune(model, first)
    model.load_state_dict({name: first[name] * (x != 0) for name, x in model.state_dict().items()})


def reset_a_layer(model, first):
    model[3].load_state_dict({"weight": first["3.weight"], "bias": first["3.bias"]})


@pytest.mark.each_value
@pytest.mark.asyncio
@pytest.mark.parametrize("spacing", [1, 40])
@pytest.mark.parametrize("change", [renormalize, prune, rewind_and_prune, reset_a_layer])
async def test_an_intended_change_is_kept_at_any_spacing(change, spacing, caplog):
    script = Script()
    async with script.learner:
        first = script.save()
        for _ in range(3):
            await script.sync(spacing)
            change(script.model, first)
            assert script.keeps_weights()
    assert "WEIGHTS_REPLACED" not in caplog.text


@pytest.mark.asyncio
async def test_an_adapter_may_be_reset_once_it_is_merged_into_frozen_weights():
    script = await restarted(frozen=[1])
    first = script.save()
    async with script.learner:
        script.load(first | {"1.weight": first["1.weight"] + 1})
        assert script.keeps_weights()


@pytest.mark.asyncio
async def test_local_progress_may_be_loaded_again_after_evaluating_the_published_copy():
    script = Script()
    script.optimizer.param_groups[0]["lr"] = 0.01
    async with script.learner:
        await script.sync(100)
        own = script.save()
        script.learner.adopt_published()
        script.load(own)
        assert script.keeps_weights()


@pytest.mark.asyncio
async def test_a_step_may_be_taken_back_across_an_update_of_one_fragment():
    script = Script()
    async with script.learner:
        await script.sync()
        previous = script.save()
        await script.publish([1])
        script.step()
        script.load(previous)
        assert script.keeps_weights()


def rescale_rows(model, _):
    for parameter in model.parameters():
        parameter.data /= parameter.norm(dim=-1, keepdim=True)


def load_a_close_checkpoint(model, _):
    for parameter in model.parameters():
        # In so small a model, the noise alone may reverse no sign.
        weights = parameter.data.view(-1)
        smallest = weights.abs().argmin()
        opposite = -weights[smallest]
        weights += 0.03 * torch.randn_like(weights)
        weights[smallest] = opposite


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        (lambda model, _: load(model), False),
        (lambda model, _: copy_data(model), False),
        (load_a_close_checkpoint, False),
        (rescale_rows, True),
        (prune, True),
        (reset_a_layer, True),
    ],
)
async def test_a_restart_may_edit_the_trained_weights_but_not_load_others(change, is_kept, caplog):
    script = await restarted()
    initial = script.save()
    async with script.learner:
        published = flat(script.model)
        change(script.model, initial)
        script.step()
        assert torch.equal(flat(script.model), published) is not is_kept
    assert ("was restored" in caplog.text) is not is_kept


@pytest.mark.asyncio
@pytest.mark.parametrize("change", [rescale_rows, prune, reset_a_layer])
async def test_a_restart_may_edit_the_weights_although_its_optimizer_is_unknown(change):
    script = await restarted(is_flat=True)
    initial = script.save()
    async with script.learner:
        change(script.model, initial)
        assert script.keeps_weights()


@pytest.mark.asyncio
@pytest.mark.parametrize("is_changed", [False, True])
async def test_a_last_checkpoint_whose_progress_is_discarded_gets_a_warning(
    is_changed, tmp_path, caplog
):
    script = Script()
    async with make_learner(script.service, script.model, checkpoints=tmp_path, **script.hooked):
        script.step()
        if is_changed:
            load(script.model)
    assert caplog.text.count("a restart discards the local progress") == is_changed
