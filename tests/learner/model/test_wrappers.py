"""A trainer's wrapper does not rename a model, and names that have its prefix are still read."""

from collections import OrderedDict
from dataclasses import replace

import pytest
import torch
from torch import nn

from decoupled_diloco.errors import UsageError
from decoupled_diloco.layout import Strategy, layout_in
from learner_client import Learner, ModuleParameters, OptimizerState, load_published
from learner_client.compat.prefixes import KNOWN_PREFIXES, NO_PREFIXES, layout_matching, prefixes_in
from tests.compatibility.wrapped_loop import DeepSpeedEngine, _FabricModule
from tests.support.learner.learner_kit import alone, descend, flat, make_model, make_settings
from tests.support.learner.published_kit import StoredRun, bits, exported, synchronizer, tied_model


def with_own_module(seed: int = 0) -> nn.Module:
    return nn.Sequential(OrderedDict(module=make_model(seed)))


@pytest.mark.parametrize("build", [make_model, with_own_module])
@pytest.mark.parametrize(
    "wrap",
    [lambda x: x, nn.DataParallel, DeepSpeedEngine, lambda x: _FabricModule(DeepSpeedEngine(x))],
)
def test_a_new_run_has_the_names_of_the_model(build, wrap, tmp_path):
    model, plain = build(), build(1)
    with synchronizer() as fleet, Learner(wrap(model), address=fleet.address, learner_id="a"):
        assert exported(fleet.address, tmp_path) == bits(model.state_dict())
        load_published(plain, fleet.address)
    assert torch.equal(flat(plain), flat(model))


def test_a_class_of_the_user_with_the_name_of_a_wrapper_is_not_unwrapped():
    own = type("DeepSpeedEngine", (nn.Sequential,), {"__module__": "mine"})
    model = own(OrderedDict(module=make_model()))
    descend(model, optimizer := torch.optim.AdamW(model.parameters()))
    assert "optimizer.module.0.weight.step" in OptimizerState(model, optimizer).capture()


def test_names_that_fit_as_they_are_have_no_prefix():
    own = {"module.a", "a"}
    assert prefixes_in(["module.a", "a"], own) == prefixes_in(["b"], own) == NO_PREFIXES
    assert prefixes_in(["module.module.a", "module.a"], own).first == "module."


@pytest.mark.parametrize("prefixes", KNOWN_PREFIXES, ids=lambda x: x.first)
@pytest.mark.parametrize("strategy", Strategy)
def test_a_prefix_changes_no_fragment(prefixes, strategy):
    tensors = ModuleParameters(tied_model()).tensors
    stored = layout_in(make_settings(strategy=str(strategy)), [*map(prefixes.spec, tensors)])
    layout = layout_matching(make_settings(strategy="auto"), tensors, stored.fingerprint)
    assert (layout.fingerprint, layout.strategy) == (stored.fingerprint, strategy)
    for ours, theirs in zip(layout.fragments, stored.fragments, strict=True):
        pieces = tuple(replace(x, tensor=prefixes.first + x.tensor) for x in ours.pieces)
        assert pieces == theirs.pieces


def test_states_that_a_script_saved_with_a_prefix_are_loaded():
    old, new = make_model(), make_model()
    optimizers = [torch.optim.AdamW(x.parameters()) for x in (old, new)]
    prefixed = nn.Sequential(OrderedDict(module=old))
    with alone(prefixed, optimizers[0]) as learner:
        descend(old, optimizers[0])
        saved, inner = learner.state_dict(), OptimizerState(prefixed, optimizers[0]).capture()
    OptimizerState(DeepSpeedEngine(new), optimizers[1]).restore(inner)
    learner = alone(DeepSpeedEngine(new), optimizers[1])
    learner.load_state_dict(saved)
    with learner:
        assert learner.local_step == 1
    torch.testing.assert_close(*(x.state_dict()["state"] for x in optimizers), rtol=0, atol=0)


def test_a_wrapped_model_continues_a_run_and_a_checkpoint_that_have_its_prefix(tmp_path):
    old, new = make_model(), make_model(1)
    optimizers = [torch.optim.AdamW(x.parameters()) for x in (old, new)]
    options = {"learner_id": "a", "tokens_per_step": 16, "checkpoints": tmp_path}
    options["embedding_names"] = ["module.0.weight"]
    with synchronizer(quorum=2) as fleet:  # A round would change the weights in between.
        prefixed = nn.Sequential(OrderedDict(module=old))
        with Learner(prefixed, optimizers[0], address=fleet.address, **options):
            descend(old, optimizers[0])
        with Learner(DeepSpeedEngine(new), optimizers[1], address=fleet.address, **options):
            assert torch.equal(flat(new), flat(old))
    torch.testing.assert_close(*(x.state_dict()["state"] for x in optimizers), rtol=0, atol=0)


def test_a_part_of_the_runs_model_is_not_taken_for_the_whole(tmp_path):
    whole = nn.Sequential(OrderedDict(module=make_model(), head=nn.Linear(16, 2)))
    StoredRun(tmp_path, whole).store.close()
    with pytest.raises(UsageError, match=r"no parameter 'head\.bias'"):
        load_published(make_model(), tmp_path)
