"""The trainers of TRL and sentence-transformers take the manual's loader, with their collators."""

import pytest
import sentence_transformers
import tokenizers
import transformers
import trl
from datasets import Dataset
from sentence_transformers.sentence_transformer import losses, modules
from torch.utils.data import ConcatDataset, DataLoader

from learner_client.integrations.huggingface import DilocoCallback
from learner_client.integrations.loading import FleetBatchSampler

pytestmark = pytest.mark.release

WORDS = [f"w{i}" for i in range(200)]
ARGUMENTS = {"max_steps": 3, "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}


def make_tokenizer():
    vocabulary = {word: i for i, word in enumerate([*WORDS, "<end>"])}
    return tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<end>"))


def fine_tuning(folder, diloco):
    """Returns TRL's trainer, whose collator packs a batch into one row."""
    config = transformers.LlamaConfig(
        vocab_size=256,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
    )
    return trl.SFTTrainer(
        transformers.LlamaForCausalLM(config),
        trl.SFTConfig(folder, padding_free=True, max_length=None, bf16=False, **ARGUMENTS),
        train_dataset=Dataset.from_dict({"input_ids": [[i] * (2 + i % 3) for i in range(200)]}),
        processing_class=transformers.PreTrainedTokenizerFast(
            tokenizer_object=make_tokenizer(), eos_token="<end>"
        ),
        callbacks=[diloco],
    )


def embedding(folder, diloco):
    layer = modules.StaticEmbedding(make_tokenizer(), embedding_dim=8)
    model = sentence_transformers.SentenceTransformer(modules=[layer, modules.Dense(8, 8)])
    return sentence_transformers.SentenceTransformerTrainer(
        model,
        sentence_transformers.SentenceTransformerTrainingArguments(folder, **ARGUMENTS),
        train_dataset=Dataset.from_dict({"anchor": WORDS, "positive": WORDS}),
        loss=losses.MultipleNegativesRankingLoss(model),
        callbacks=[diloco],
    )


@pytest.mark.parametrize("make_trainer", [fine_tuning, embedding])
def test_a_subclass_of_the_trainer_blends_leased_sources(make_trainer, serve, tmp_path):
    run = serve(data_mode="leases")
    with DilocoCallback(address=run.address, learner_id="a", automatic="declared") as diloco:
        trainer = make_trainer(tmp_path, diloco)
        sources = {name: trainer.train_dataset.shard(2, i) for i, name in enumerate("ab")}
        sampler = FleetBatchSampler(diloco, sources, 8, weights={"a": 3, "b": 1})
        loader = DataLoader(
            ConcatDataset(sources.values()), batch_sampler=sampler, collate_fn=trainer.data_collator
        )
        trainer.get_train_dataloader = lambda: loader
        trainer.train()
    trained = {name: at for name, (_, at) in diloco.learner.data.progress.places.items()}
    assert trained == {"a": 18, "b": 6}
