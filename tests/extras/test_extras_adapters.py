"""The export of a PEFT model is an adapter that gives the learners' model."""

import json

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import AutoModelForCausalLM, GPT2Config

from learner_client import Learner, ModuleParameters, UsageError
from learner_client.model.module_buffers import encode_buffers
from tests.support.learner.published_kit import StoredRun, bits, run_export, synchronizer

peft = pytest.importorskip("peft", reason="`make test-lowest` installs none")

TOKENS = torch.arange(8)[None]


def base_model():
    torch.manual_seed(0)
    config = GPT2Config(
        n_layer=2, n_head=2, n_embd=8, vocab_size=32, n_positions=16, tie_word_embeddings=False
    )
    return AutoModelForCausalLM.from_config(config).eval()


def lora(**options):
    defaults = {"r": 2, "target_modules": ["c_attn", "c_fc"], "fan_in_fan_out": True}
    return peft.LoraConfig(**defaults | options)


def export(tmp_path, model, *options) -> str:
    run = StoredRun(tmp_path / "store", model, strategy="sub-tensor", num_fragments=2)
    run.advance(3).store.close()
    return run_export(tmp_path / "store", tmp_path / "out", *options)


def assert_loads_as(folder, model) -> None:
    expected = model.eval()(TOKENS).logits
    assert not torch.equal(base_model()(TOKENS).logits, expected)
    loaded = peft.PeftModel.from_pretrained(base_model(), folder)
    assert torch.equal(loaded(TOKENS).logits, expected)


@pytest.mark.parametrize(
    "config",
    [
        lora(task_type="CAUSAL_LM"),
        lora(use_dora=True),
        lora(modules_to_save=["lm_head"]),
        peft.IA3Config(target_modules=["c_fc"], feedforward_modules=["c_fc"], fan_in_fan_out=True),
    ],
    ids=["lora", "dora", "modules_to_save", "ia3"],
)
def test_export_equals_save_pretrained(tmp_path, config):
    model = peft.get_peft_model(base_model(), config)
    assert "not included" not in export(tmp_path, model, "--max-shard-size", "100")
    model.save_pretrained(tmp_path / "own")

    def read(folder):
        config = json.loads((folder / "adapter_config.json").read_text())
        config["target_modules"].sort()
        return config, bits(load_file(folder / "adapter_model.safetensors"))

    assert read(tmp_path / "out") == read(tmp_path / "own")
    assert_loads_as(tmp_path / "out", model)


def test_export_also_holds_the_state_dict_and_replaces_its_own(tmp_path):
    model = peft.get_peft_model(base_model(), lora())
    run = StoredRun(tmp_path / "store", model, num_fragments=2)
    for _ in range(2):
        run.advance(2)
        run_export(tmp_path / "store", tmp_path / "out")
        trained = {name: x for name, x in model.named_parameters() if x.requires_grad}
        assert bits(load_file(tmp_path / "out/model.safetensors")) == bits(trained)
    run.store.close()
    run_export(tmp_path / "store", tmp_path / "out", "--names", "adapter")
    assert not (tmp_path / "out/model.safetensors").exists()
    run_export(tmp_path / "store", tmp_path / "out", "--names", "state-dict")
    assert [x.name for x in (tmp_path / "out").iterdir()] == ["model.safetensors"]


@pytest.mark.parametrize("max_shard_size", ["1GB", "2KB"])
def test_export_into_the_folder_of_the_base_model_is_refused(tmp_path, max_shard_size):
    base_model().save_pretrained(tmp_path / "out", max_shard_size=max_shard_size)
    before = {x: x.read_bytes() for x in (tmp_path / "out").iterdir()}
    model = peft.get_peft_model(base_model(), lora())
    with pytest.raises(UsageError, match="another directory"):
        export(tmp_path, model)
    assert {x: x.read_bytes() for x in (tmp_path / "out").iterdir()} == before


def test_transformers_loads_the_adapter_and_not_the_state_dict(tmp_path):
    base_model().save_pretrained(tmp_path / "base")
    model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(tmp_path / "base"), lora())
    export(tmp_path, model)
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert torch.equal(loaded(TOKENS).logits, model.eval()(TOKENS).logits)


@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.parametrize("options", [{}, {"target_modules": ["c_attn", "wte"]}], ids=["", "wte"])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_adapter_has_the_rows_that_were_added_to_frozen_embeddings(tmp_path, is_tied, options):
    def resized(seed, size=36):
        torch.manual_seed(seed)
        model = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
        model.resize_token_embeddings(size, mean_resizing=False)
        return model

    config = GPT2Config(n_layer=1, n_head=2, n_embd=8, vocab_size=32, tie_word_embeddings=is_tied)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "base")
    assert not ModuleParameters(peft.get_peft_model(resized(0, 32), lora(**options))).resized
    model = peft.get_peft_model(resized(0), lora(**options)).eval()
    with synchronizer() as fleet, Learner(model, address=fleet.address, learner_id="a"):
        assert "not included" not in run_export(fleet.address, tmp_path / "out")
    loaded = peft.PeftModel.from_pretrained(resized(1), tmp_path / "out")
    assert torch.equal(loaded(TOKENS + 28).logits, model(TOKENS + 28).logits)


def test_adapter_has_a_layer_that_was_unfrozen_by_hand(tmp_path):
    model = peft.get_peft_model(base_model(), lora())
    model.get_base_model().transformer.ln_f.requires_grad_(True)
    export(tmp_path, model)
    assert_loads_as(tmp_path / "out", model)


def test_adapter_is_found_inside_a_wrapper_and_beside_a_frozen_one(tmp_path):
    model = peft.get_peft_model(base_model(), lora(), adapter_name="policy")
    model.add_adapter("reference", lora())
    model.set_adapter("policy")
    export(tmp_path, nn.ModuleDict({"model": torch.compile(model, backend="eager")}))
    assert_loads_as(tmp_path / "out", model)


def test_adapter_of_a_transformers_model_loads(tmp_path):
    model = base_model()
    model.add_adapter(lora())
    export(tmp_path, model)
    assert_loads_as(tmp_path / "out", model)


def test_further_trained_adapters_get_folders(tmp_path):
    model = peft.get_peft_model(base_model(), lora())
    model.add_adapter("other", lora(r=3))
    model.base_model.set_adapter(["default", "other"])
    export(tmp_path, model)
    for name, folder in (("default", tmp_path / "out"), ("other", tmp_path / "out/other")):
        model.set_adapter(name)
        assert_loads_as(folder, model)


@pytest.mark.parametrize("kind", ["value head", "prompt tuning", "asked for"])
def test_model_that_is_no_adapter_keeps_all_trained_tensors(tmp_path, kind):
    prompt = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    model = peft.get_peft_model(base_model(), prompt if kind == "prompt tuning" else lora())
    if kind == "value head":
        model = nn.ModuleDict({"model": model, "value": nn.Linear(8, 1)})
    output = export(tmp_path, model, *(["--names", "state-dict"] if kind == "asked for" else []))
    assert ("load_published" in output) == (kind != "asked for")
    trained = {name: x for name, x in model.named_parameters() if x.requires_grad}
    assert bits(load_file(tmp_path / "out/model.safetensors")) == bits(trained)


def test_adapter_has_the_merged_buffers_and_statistics_of_its_base_model(tmp_path):
    def base():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        model.register_buffer("codebook", torch.zeros(2))
        model.register_buffer("constant", torch.ones(2))
        return model

    model = peft.get_peft_model(base(), peft.LoraConfig(r=2, target_modules=["0"]))
    model(torch.randn(8, 4))
    model.codebook.add_(1)
    run = StoredRun(tmp_path / "store", model, num_fragments=2)
    buffers = encode_buffers(dict(model.named_buffers()), 0, merged=["base_model.model.codebook"])
    run.store.keep_buffers(buffers)
    run.store.close()
    run_export(tmp_path / "store", tmp_path / "out")
    assert "base_model.model.constant" not in load_file(tmp_path / "out/adapter_model.safetensors")
    loaded = peft.PeftModel.from_pretrained(base(), tmp_path / "out")
    assert bits(loaded.state_dict()) == bits(model.state_dict())
