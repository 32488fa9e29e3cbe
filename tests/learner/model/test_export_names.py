"""An export has the names and values of ``state_dict()``, whatever its hooks do to them."""

import json
import time

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from decoupled_diloco.errors import DilocoError, Reason
from learner_client import Learner, ModuleParameters, load_published
from learner_client.model import saved_forms
from learner_client.model.export_names import ExportNames
from learner_client.model.saved_forms import describe_names, export_names_of
from tests.support.learner.published_kit import (
    StoredRun,
    bits,
    exported,
    fused_model,
    run_export,
    synchronizer,
    tied_model,
)

HOOKS = {
    "rename": lambda w, b: {"kernel": w, "offset": b},
    "swap": lambda w, b: {"weight": b, "bias": w},
    "drop": lambda w, b: {"weight": w},
    "chunk": lambda w, b: dict(zip("qkv", (x.clone() for x in w.chunk(3)), strict=True)),
    "columns": lambda w, b: {"even": w[:, ::2], "odd": w[:, 1::2], "none": w[:0], "one": b[3::99]},
    "unbind": lambda w, b: {f"expert.{i}": x for i, x in enumerate(w.view(4, 3, 8).unbind())},
    "transpose": lambda w, b: {"weight": w.clone().t_(), "bias": b.cpu()},
    "permute": lambda w, b: {"weight": w.view(2, 3, 2, 8).transpose(1, 2).reshape(12, 8)},
    "fuse": lambda w, b: {"affine": torch.cat([w, b[:, None]], dim=-1)[2:]},
    "stack": lambda w, b: {"pair": torch.stack([w[:, 0], b], dim=1)},
    "cast": lambda w, b: {"weight": w.to(torch.bfloat16), "bias": b.half()[1:]},
}


def hooked(change) -> nn.Module:
    def hook(_module, state, prefix, _metadata):
        saved = change(state.pop(prefix + "weight"), state.pop(prefix + "bias"))
        state.update({prefix + name: tensor for name, tensor in saved.items()})

    model = tied_model()
    model[1].register_state_dict_post_hook(hook)
    return model


def stored(tmp_path, model, **options):
    StoredRun(tmp_path / "store", model, num_fragments=3, **options).advance(2).store.close()
    return tmp_path / "store"


def saved(model) -> dict:
    state = model.state_dict()
    return bits({k: v.clone(memory_format=torch.contiguous_format) for k, v in state.items()})


def parameters(model) -> dict:
    return bits(model.named_parameters(remove_duplicate=False))


@pytest.mark.parametrize("change", HOOKS.values(), ids=HOOKS)
def test_export_equals_a_hooked_state_dict_bit_for_bit(tmp_path, change):
    model = hooked(change)
    assert exported(stored(tmp_path, model), tmp_path / "out") == saved(model)


def test_overridden_state_dict_and_wrappers_are_followed(tmp_path):
    class Renaming(nn.Sequential):
        def state_dict(self):
            return {f"net.{name}": x for name, x in super().state_dict().items()}

    plain = Renaming(*fused_model())
    wrapped = Renaming(checkpoint_wrapper(plain[0]), torch.compile(plain[1], backend="eager"))
    assert exported(stored(tmp_path, wrapped), tmp_path / "out") == saved(plain)


def test_parameter_names_stay_available(tmp_path):
    model, other = fused_model(), fused_model(1)
    store = stored(tmp_path, model)
    assert exported(store, tmp_path / "out", "--names", "parameters") == parameters(model)
    load_published(other, store)
    assert saved(other) == saved(model)


def test_store_without_a_description_exports_parameter_names(tmp_path):
    model = fused_model()
    store = stored(tmp_path, model, described={"export_names": ""})
    assert exported(store, tmp_path / "out") == parameters(model)


def test_float32_skips_a_hooks_cast(tmp_path):
    model = hooked(HOOKS["cast"])
    found = exported(stored(tmp_path, model), tmp_path / "out", "--dtype", "float32")
    assert found["1.weight"] == parameters(model)["1.weight"]


@pytest.mark.parametrize(
    "change",
    [
        lambda w, b: {"top": w[:6], "scaled": w[6:] * 2, "bias": b},
        lambda w, b: {"top": w[:6], "scaled": w[6:].clone().mul_(2).t(), "bias": b},
        lambda w, b: {"top": w[:6], "scaled": w[6:].view(torch.int32), "bias": b},
    ],
    ids=["arithmetic", "in place", "reinterpreted"],
)
def test_computed_tensor_is_named_and_its_source_is_kept(tmp_path, change):
    model = hooked(change)
    assert "1.scaled" in run_export(stored(tmp_path, model), tmp_path / "out")
    found = bits(load_file(tmp_path / "out/model.safetensors"))
    assert found == parameters(model) | {"1.top": saved(model)["1.top"]}


def test_hook_that_needs_values_leaves_the_model_intact_and_is_reported(tmp_path):
    model = hooked(lambda w, b: {"weight": w, "largest": torch.tensor(b.max().item())})
    model.register_state_dict_pre_hook(lambda *_: pytest.fail("it may have side effects"))
    before = dict(model.named_parameters())
    assert "load_published" in run_export(stored(tmp_path, model), tmp_path / "out")
    assert all(x is before[name] for name, x in model.named_parameters())
    assert len(model._state_dict_pre_hooks) == 1
    assert bits(load_file(tmp_path / "out/model.safetensors")) == parameters(model)


def test_parts_of_a_frozen_tensor_are_reported_and_never_overwritten(tmp_path):
    model = fused_model()
    exported(stored(tmp_path / "base", model), tmp_path / "base/out")
    model[0].weight.requires_grad_(False)
    store = stored(tmp_path, model)
    assert "0.q.weight, 0.k.weight, 0.v.weight" in run_export(store, tmp_path / "out")
    with pytest.raises(DilocoError, match=Reason.CONFIG_CONFLICT):
        run_export(store, tmp_path / "base/out")


@pytest.mark.parametrize(
    "text",
    [
        "[",
        "[]",
        '{"added": {"x": {"sum": "1.bias"}}}',
        '{"added": {"x": {"cast": "1.bias", "dtype": "load"}}}',
        '{"added": {"x": {"view": "1.bias", "shape": [9], "strides": [1], "offset": 0}}}',
        '{"added": {"x": {"cat": ["1.bias", "1.weight"], "dim": 0}}}',
        json.dumps({"adapters": {x: {"config": {}, "tensors": {}} for x in ("../up", "b")}}),
    ],
)
def test_invalid_description_writes_nothing_and_leaves_the_parameter_names(tmp_path, text):
    model = fused_model()
    store = stored(tmp_path, model, described={"export_names": text})
    with pytest.raises(DilocoError, match=Reason.MALFORMED):
        run_export(store, tmp_path / "out")
    assert [path.name for path in tmp_path.iterdir()] == ["store"]
    assert exported(store, tmp_path / "out", "--names", "parameters") == parameters(model)


def test_adapter_is_refused_for_a_model_without_one(tmp_path):
    with pytest.raises(DilocoError, match=Reason.CONFIG_CONFLICT):
        run_export(stored(tmp_path, fused_model()), tmp_path / "out", "--names", "adapter")


def test_description_is_empty_without_differences_and_bounded_with_them(monkeypatch):
    assert export_names_of(ModuleParameters(checkpoint_wrapper(tied_model()))) == ""
    monkeypatch.setattr(saved_forms, "_MAX_JSON_BYTES", 100)
    names = ExportNames.from_json(export_names_of(ModuleParameters(fused_model())))
    assert names.state_dict_problem
    assert not names.added


def test_descriptions_of_pipeline_stages_add_up_to_the_whole():
    layers = {name: fused_model()[0] for name in "ab"}
    stages = [describe_names(nn.ModuleDict({name: layer})) for name, layer in layers.items()]
    whole = describe_names(nn.ModuleDict(layers))
    assert ExportNames.combined([*stages, *stages]) == ExportNames.combined([whole])
    assert len(whole.added) == 12


def test_learner_describes_parameters_and_buffers_to_a_live_run(tmp_path):
    model = fused_model()
    model[1].register_buffer("scale", torch.randn(4))
    model[1].register_state_dict_post_hook(
        lambda _, state, prefix, __: state.update({"scale": state.pop(prefix + "scale")[:2]})
    )
    with synchronizer(total_global_steps=3) as fleet:
        with Learner(model, address=fleet.address, learner_id="a") as learner:
            while not learner.finished:
                model[0].bias.data += 0.125
                learner.step(num_tokens=1)
                time.sleep(0.002)
            learner.adopt_published()
        assert exported(fleet.address, tmp_path) == saved(model)
