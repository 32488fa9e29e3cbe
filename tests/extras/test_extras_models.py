"""The shipped trainer with Hugging Face models, and its exports as transformers reads them."""

import dataclasses
import json
import shutil

import pyarrow
import pytest
import torch
import transformers
from click.testing import CliRunner
from pyarrow import parquet
from safetensors.torch import load_file
from tokenizers.pre_tokenizers import ByteLevel

from decoupled_diloco.errors import UsageError
from diloco_fleet.cli import diloco
from diloco_fleet.doctor.model import _shapes_only
from diloco_fleet.local.prepare import with_corpus, write_run
from diloco_fleet.local.settings import resolve
from diloco_fleet.run_files import RunFiles
from learner_client.train.export import export_model, load_model
from learner_client.train.optimizer import build_optimizer, inner_step
from learner_client.train.setup import setup_of
from tests.extras.running import python
from tests.support.learner.published_kit import StoredRun, exported

TEXT = " Naïve foxes , they don't jump over <b> 12 dogs.\n"
END = 256
SHAPE = {"vocab_size": 257, "bos_token_id": END, "eos_token_id": END}
LLAMA = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, **SHAPE}
LLAMA |= {"num_attention_heads": 2, "num_key_value_heads": 1}
CONFIGS = {
    "gpt2": transformers.GPT2Config(n_positions=64, n_embd=16, n_layer=2, n_head=2, **SHAPE),
    "llama": transformers.LlamaConfig(**LLAMA),
    "mixtral": transformers.MixtralConfig(num_local_experts=3, **LLAMA),
}


def save(folder, kind="gpt2", dtype=torch.float32, **options):
    """Saves a tiny model with a tokenizer; returns the folder's name and the model."""
    vocabulary = {token: index for index, token in enumerate(sorted(ByteLevel.alphabet()))}
    tokenizer = transformers.GPT2Tokenizer(vocab=vocabulary | {"<|endoftext|>": END}, merges=[])
    tokenizer.save_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_config(CONFIGS[kind], dtype=dtype)
    model.save_pretrained(folder, **options)
    return str(folder), model.eval()


@pytest.fixture
def prepare(tmp_path):
    """Prepares a run as `diloco run` does, and returns what its learners build."""
    (tmp_path / "a.jsonl").write_text((json.dumps({"text": TEXT}) + "\n") * 40)

    def setup(**flags):
        files = RunFiles(tmp_path / "run")
        flags = {"data": (str(tmp_path / "a.jsonl"),), "sequence_length": 16} | flags
        resolved = with_corpus(files, resolve(flags, {}, None, default_run_id="a"))
        write_run(files, resolved)
        run = dataclasses.replace(resolved.run.value, trainer_json=files.trainer.read_text())
        return setup_of(run, files.data)

    return setup


def train(setup, model):
    optimizer, batch = build_optimizer(model, setup.trainer), setup.batches(0, 0).next_batch()
    return [inner_step(model, optimizer, batch, 1e-2, setup.trainer)[0] for _ in range(4)]


def assert_transformers_agrees(folder, model, tokenizer):
    """What lm-eval does with an export gives the trainer's ids and logits."""
    theirs = transformers.AutoTokenizer.from_pretrained(folder)
    ids = tokenizer.encode(TEXT).tolist()
    assert theirs(TEXT) == {"input_ids": ids, "attention_mask": [1] * len(ids)}
    assert theirs.decode(ids) == TEXT
    assert theirs.eos_token_id == (tokenizer.end_of_text or 0)
    assert len(theirs) == model.config.vocab_size
    loaded, report = transformers.AutoModelForCausalLM.from_pretrained(
        folder, output_loading_info=True
    )
    assert not any(report.values())
    batch = torch.tensor([ids[:16]])
    torch.testing.assert_close(loaded(batch).logits, model(batch), rtol=0, atol=1e-3)


@pytest.mark.parametrize("kind", CONFIGS)
def test_init_from_continues_the_weights_and_exports_the_same_architecture(tmp_path, prepare, kind):
    source, original = save(tmp_path / "source", kind)
    names = load_file(f"{source}/model.safetensors").keys()
    setup = prepare(init_from=source)
    shutil.rmtree(source)
    assert (setup.trainer.learning_rate, setup.corpus.train[len(TEXT) + 1]) == (1e-4, END)
    model, inputs = setup.build_model().train(), setup.batches(0, 0).next_batch()[0]
    assert model.state_dict().keys() == original.state_dict().keys()
    assert _shapes_only(setup.build_model).state_dict().keys() == original.state_dict().keys()
    torch.testing.assert_close(model(inputs, balance := []), original(inputs).logits)
    assert len(balance) == (kind == "mixtral")
    losses = train(setup, model)
    assert losses == sorted(losses, reverse=True)
    export_model(model, tmp_path / "out", tokenizer=setup.corpus.tokenizer(), metadata={})
    assert load_file(tmp_path / "out/model.safetensors").keys() == names
    assert_transformers_agrees(tmp_path / "out", model, setup.corpus.tokenizer())
    torch.testing.assert_close(load_model(tmp_path / "out").model(inputs), model(inputs))
    StoredRun(tmp_path / "run/store", model).store.close()
    assert exported(tmp_path / "run", tmp_path / "from the store").keys() == names
    assert (tmp_path / "from the store/tokenizer.json").is_file()


def test_sharded_bf16_weights_are_trained_in_fp32(tmp_path, prepare):
    source, original = save(tmp_path / "source", "llama", torch.bfloat16, max_shard_size=9000)
    found = prepare(init_from=source).build_model().state_dict()
    torch.testing.assert_close(found, original.float().state_dict(), rtol=0, atol=0)


def test_model_alone_starts_from_the_seed_with_the_vocabulary_of_the_tokenizer(tmp_path, prepare):
    source, _ = save(tmp_path / "source")
    setup = prepare(model=f"{source}/config.json", tokenizer="bytes", inner_optimizer="muon")
    first, second = setup.build_model(), setup.build_model()
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)
    other = prepare(model=f"{source}/config.json", seed=1).build_model()
    assert not torch.equal(other.transformer.wte.weight, first.transformer.wte.weight)
    assert first.transformer.wte.weight.shape == (256, 16)
    assert len(first.hidden_matrices()) == 2 * 4
    assert train(setup, first) == train(setup, second)
    export_model(first, tmp_path / "out", tokenizer=setup.corpus.tokenizer(), metadata={})
    assert_transformers_agrees(tmp_path / "out", first, setup.corpus.tokenizer())


@pytest.mark.parametrize("preset", ["micro", "moe-micro"])
@pytest.mark.parametrize("is_bytes", [True, False])
def test_transformers_reads_both_exports_of_a_preset(tmp_path, prepare, preset, is_bytes):
    setup = prepare(preset=preset, tokenizer="bytes" if is_bytes else save(tmp_path / "source")[0])
    model, tokenizer = setup.build_model(), setup.corpus.tokenizer()
    export_model(model, tmp_path / "model", tokenizer=tokenizer, metadata={})
    assert_transformers_agrees(tmp_path / "model", model, tokenizer)
    StoredRun(tmp_path / "run/store", model).advance(3).store.close()
    arguments = ["export", str(tmp_path / "run"), "--out", str(tmp_path / "out")]
    CliRunner().invoke(diloco, arguments, catch_exceptions=False)
    assert_transformers_agrees(tmp_path / "out", model, tokenizer)


def edit(folder, **changes):
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


@pytest.mark.parametrize(
    ("change", "flags", "says"),
    [
        (lambda x: None, {"sequence_length": 65}, "only 64 positions"),
        (lambda x: None, {"preset": "mini"}, "choose one"),
        (lambda x: edit(x, n_layer=3), {}, "weights lack transformer.h.2"),
        (lambda x: edit(x, n_embd=32), {}, "weights lack transformer.h.0"),
        (lambda x: edit(x, model_type="mine", auto_map={}), {}, "own code is never run"),
        (lambda x: edit(x, quantization_config={"bits": 4}), {}, "quantized"),
        (lambda x: transformers.BertConfig().save_pretrained(x), {}, "not a causal"),
        (lambda x: transformers.T5Config().save_pretrained(x), {}, "not a causal"),
        (lambda x: (x / "model.safetensors").rename(x / "pytorch_model.bin"), {}, "pickled"),
        (lambda x: (x / "model.safetensors").write_bytes(b"cut"), {}, "cannot be used"),
        (lambda x: (x / "tokenizer.json").unlink(), {}, "give another --tokenizer"),
        (lambda x: (x / "config.json").unlink(), {}, "has no config.json"),
    ],
)
def test_an_unusable_model_is_refused_before_the_corpus(tmp_path, prepare, change, flags, says):
    source, _ = save(tmp_path / "source")
    change(tmp_path / "source")
    with pytest.raises(UsageError, match=says):
        prepare(init_from=source, **flags)
    assert not (tmp_path / "run").exists()


def test_a_weights_file_or_a_preset_in_place_of_a_model_gets_its_remedy(tmp_path, prepare):
    source, _ = save(tmp_path / "source")
    with pytest.raises(UsageError, match="is a file; give its folder"):
        prepare(init_from=f"{source}/model.safetensors")
    with pytest.raises(UsageError, match="give --preset tiny"):
        prepare(model="tiny")


def test_weights_load_without_kernels_from_the_hub(tmp_path, prepare, monkeypatch):
    asked = []
    monkeypatch.setattr(
        transformers.PreTrainedModel, "set_use_kernels", lambda _, use, *rest: asked.append(use)
    )
    prepare(init_from=save(tmp_path / "source")[0])
    assert set(asked) == {False}


def test_weights_refuse_ids_beyond_their_embeddings(tmp_path, prepare):
    (tmp_path / "ids.bin").write_bytes(bytes([44, 1, 70, 0]) * 200)
    with pytest.raises(UsageError, match=r"301 token ids, but .* embeddings for 257"):
        prepare(init_from=save(tmp_path / "a")[0], tokenizer="bytes", data=(f"{tmp_path}/ids.bin",))


def test_a_prepared_run_keeps_its_model(tmp_path, prepare):
    prepare(model=save(tmp_path / "a")[0])
    with pytest.raises(UsageError, match="a run keeps its model"):
        prepare(init_from=str(tmp_path / "a"))


@pytest.mark.release
def test_a_fleet_continues_a_model_on_parquet(tmp_path):
    source, _ = save(tmp_path / "source")
    parquet.write_table(pyarrow.table({"body": [TEXT] * 40}), data := tmp_path / "a.parquet")
    flags = "--learners 2 --global-steps 24 --device cpu"
    flags += " --recipe fast --num-fragments 4 --sync-interval 4"
    flags += " --sequence-length 16 --learning-rate 1e-2 --text-field body"
    command = ["-m", "diloco_fleet.cli", "run", "--run-dir", tmp_path / "run", *flags.split()]
    with python([*command, "--init-from", source, "--data", data]) as launcher:
        assert launcher.wait(250) == 0
    loaded = load_model(tmp_path / "run/model")
    losses = loaded.metadata
    assert losses["evaluation_loss_after"] < 0.8 * losses["evaluation_loss_before"]
    assert_transformers_agrees(tmp_path / "run/model", loaded.model, loaded.tokenizer)
