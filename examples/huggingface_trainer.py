"""An unchanged Llama in an unchanged Hugging Face Trainer, on text streamed from local files."""

from common import BATCH, example, text_files
from datasets import IterableDataset
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from learner_client.integrations.huggingface import DilocoCallback
from learner_client.integrations.loading import ShardedStream


def tokenize(row: dict[str, str]) -> dict[str, list[int]]:
    """Bytes are the tokens."""
    ids = list(row["text"].encode())
    return {"input_ids": ids, "labels": ids, "attention_mask": [1] * len(ids)}


with example(__doc__) as args:
    config = LlamaConfig(
        vocab_size=256,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        tie_word_embeddings=True,
    )
    training = TrainingArguments(
        args.output,
        max_steps=100_000,  # The run ends sooner, and the schedule ends with it.
        per_device_train_batch_size=BATCH,
        learning_rate=1e-2,
        logging_steps=10,
        ignore_data_skip=True,
        disable_tqdm=True,
        use_cpu=True,
    )
    with training.main_process_first():
        files = text_files(args.output)
    text = IterableDataset.from_text(files).map(tokenize, remove_columns="text")

    place = {"address": args.address, "learner_id": args.learner_id}
    with DilocoCallback(**place) as diloco:
        data = ShardedStream(text, diloco, samples_per_step=BATCH * training.world_size)
        trainer = Trainer(
            LlamaForCausalLM(config), training, train_dataset=data, callbacks=[diloco]
        )
        trainer.train()
    trainer.save_model()  # the published copy
