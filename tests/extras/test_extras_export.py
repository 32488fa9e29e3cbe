"""``from_pretrained`` loads an export as it is."""

import pytest
import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer, models
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoTokenizer,
    GPT2Config,
    PreTrainedTokenizerFast,
)

from decoupled_diloco.rpc.frozen import FrozenTensor
from decoupled_diloco.storage.store_format import EXPORT_NAMES_KEY
from learner_client import ModuleParameters, UsageError
from learner_client.model import pretrained_files
from learner_client.model.saved_forms import add_tokenizer, export_names_of
from learner_client.published.export import write_export
from learner_client.published.sources import open_published
from synchronizer_server.leader.frozen import describe_frozen
from tests.support.learner.published_kit import StoredRun, bits, run_export


def gpt2():
    config = GPT2Config(n_layer=1, n_head=2, n_embd=8, vocab_size=32, n_positions=8)
    return AutoModelForCausalLM.from_config(config)


def tokenizer(*words):
    vocabulary = {word: index for index, word in enumerate(("?", *words))}
    inner = Tokenizer(models.WordLevel(vocabulary, unk_token="?"))
    return PreTrainedTokenizerFast(tokenizer_object=inner, chat_template="{{ messages }}")


def export(folder, model, *options, **described) -> str:
    """Exports a run whose first learner had a tokenizer."""
    text = add_tokenizer(export_names_of(ModuleParameters(model)), tokenizer("run"))
    run = StoredRun(folder / "store", model, described={EXPORT_NAMES_KEY: text, **described})
    run.advance(1).store.close()
    return run_export(folder / "store", folder / "out", *options)


@pytest.mark.parametrize("max_shard_bytes", [10**9, 2000], ids=["one file", "shards"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_from_pretrained_gives_the_learners_model(tmp_path, dtype, max_shard_bytes):
    config = GPT2Config(n_layer=2, n_head=2, n_embd=8, vocab_size=32, n_positions=8)
    model = AutoModelForCausalLM.from_config(config, dtype=dtype)
    model.generation_config.max_new_tokens = 3
    StoredRun(tmp_path / "store", model).advance(3).store.close()
    with open_published(tmp_path / "store") as published:
        write_export(published, tmp_path / "out", max_shard_bytes=max_shard_bytes)
    loaded, report = AutoModelForCausalLM.from_pretrained(
        tmp_path / "out", output_loading_info=True
    )
    assert not any(report.values())
    assert bits(loaded.state_dict()) == bits(model.state_dict())
    assert loaded.generation_config.max_new_tokens == 3
    assert loaded.lm_head.weight is loaded.transformer.wte.weight


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("kind", ["mixtral", "qwen2_moe", "gpt_neox"])
def test_an_export_has_the_tensors_of_save_pretrained(tmp_path, kind, is_loaded):
    sizes = {"vocab_size": 32, "hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 1, "num_local_experts": 4}
    sizes |= {"num_experts": 4, "moe_intermediate_size": 6, "shared_expert_intermediate_size": 6}
    config = AutoConfig.for_model(kind, tie_word_embeddings=kind == "mixtral", **sizes)
    model = AutoModelForCausalLM.from_config(config)
    if is_loaded:
        model.save_pretrained(tmp_path / "base")
        model = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    assert "not included" not in export(tmp_path, model)
    model.save_pretrained(tmp_path / "own")
    out, own = (bits(load_file(tmp_path / x / "model.safetensors")) for x in ("out", "own"))
    assert out == own
    run_export(tmp_path / "store", tmp_path / "out", "--names", "state-dict")
    assert bits(load_file(tmp_path / "out/model.safetensors")) == bits(model.state_dict())


def test_an_export_in_full_precision_is_loaded_in_it(tmp_path):
    export(tmp_path, gpt2().bfloat16(), "--dtype", "float32")
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "out").dtype is torch.float32


def test_an_adapter_gets_the_tokenizer_and_no_configuration(tmp_path):
    peft = pytest.importorskip("peft", reason="`make test-lowest` installs none")
    export(tmp_path, peft.get_peft_model(gpt2(), peft.LoraConfig(fan_in_fan_out=True)))
    loaded = AutoTokenizer.from_pretrained(tmp_path / "out")
    assert (loaded.encode("run"), loaded.chat_template) == ([1], "{{ messages }}")
    assert not (tmp_path / "out/config.json").exists()


def test_a_folder_with_another_tokenizer_is_refused(tmp_path):
    own = tokenizer("own", "run")
    own.chat_template = None
    own.save_pretrained(tmp_path / "out")
    with pytest.raises(UsageError, match="another directory"):
        export(tmp_path, gpt2())
    loaded = AutoTokenizer.from_pretrained(tmp_path / "out")
    assert (loaded.encode("run"), loaded.chat_template) == ([2], None)


def test_a_tokenizer_that_is_too_large_is_left_out_with_a_note(tmp_path, monkeypatch):
    monkeypatch.setattr(
        pretrained_files, "_MAX_CONFIG_BYTES", pretrained_files.MAX_FILE_BYTES - 100
    )
    assert "not included: the tokenizer (its files exceed" in export(tmp_path, gpt2())
    assert not list((tmp_path / "out").glob("tokenizer*"))


def test_a_model_that_lacks_frozen_weights_gets_no_configuration(tmp_path):
    model = gpt2()
    model.transformer.wpe.requires_grad_(False)
    output = export(
        tmp_path,
        model,
        **describe_frozen(
            [FrozenTensor(name="transformer.wpe.weight", digest=bytes(16), spec=None, shared=False)]
        ),
    )
    assert "random values" in output
    assert not (tmp_path / "out/config.json").exists()
