r"""Fine-tunes an unchanged distilgpt2 with the Hugging Face Trainer, as one learner of a fleet.

    diloco run --name gpt2 --learners 2 --global-steps 60 --num-fragments 6 --sync-interval 6 \
        -- python train.py
    diloco export runs/gpt2 --out output/model

Afterwards ``AutoModelForCausalLM.from_pretrained("output/model")`` loads the fleet's model. Each
learner prints its held-out loss before and after training, and saves its model in ``output/ID``.
"""

import argparse
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from learner_client.integrations.huggingface import DilocoCallback

HELD_OUT = 16
"""Sequences that no learner trains on."""

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--model", default="distilbert/distilgpt2", help="name on the Hub, or a folder")
parser.add_argument("--text", type=Path, help="UTF-8 file [default: Python's language reference]")
parser.add_argument("--output", type=Path, default=Path("output"))
parser.add_argument("--sequence-length", type=int, default=64)
parser.add_argument("--batch-size", type=int, default=2)
parser.add_argument("--learning-rate", type=float, default=2e-4)
args = parser.parse_args()
learner_id = os.environ.get("DILOCO_LEARNER_ID") or parser.error("start it with `diloco run`")

tokenizer = AutoTokenizer.from_pretrained(args.model)
model = AutoModelForCausalLM.from_pretrained(args.model)

# The reference repeats paragraphs, which must not end up on both sides of the split.
paragraphs = dict.fromkeys(" ".join(x.split()) for x in "\n\n".join(topics.values()).split("\n\n"))
text = args.text.read_text("utf-8") if args.text else "\n".join(paragraphs)
tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
if len(tokens) < 2 * HELD_OUT * args.sequence_length:
    parser.error(f"the text needs at least {2 * HELD_OUT * args.sequence_length} tokens")
sequences = tokens.unfold(0, args.sequence_length, args.sequence_length)
order = torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))
rows = [
    {"input_ids": ids, "labels": ids, "attention_mask": torch.ones_like(ids)}
    for ids in sequences[order]
]

training = TrainingArguments(
    args.output / learner_id,
    max_steps=1_000_000,  # the run ends sooner, and the schedule ends with the run
    learning_rate=args.learning_rate,
    warmup_steps=4,
    per_device_train_batch_size=args.batch_size,
    logging_steps=2,
    eval_on_start=True,
    save_strategy="no",  # a restarted learner gets weights and optimizer state from the fleet
    dataloader_pin_memory=torch.cuda.is_available(),
    disable_tqdm=True,
)
with DilocoCallback(split_data=True, tokenizer=tokenizer) as diloco:
    trainer = Trainer(
        model,
        training,
        train_dataset=rows[HELD_OUT:],
        eval_dataset=rows[:HELD_OUT],
        callbacks=[diloco],
    )
    trainer.train()

# The model now holds the published weights, the same on every learner.
trainer.evaluate()
trainer.save_model()
trainer.save_state()
