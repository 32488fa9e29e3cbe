"""A sentence-transformers script that knows of no fleet: ``sentence_pairs.py STEPS [several]``.

It teaches the model in the folder ``base`` to match numbers in digits with the same in letters.
"""

import json
import os
import sys

from datasets import Dataset, DatasetDict
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

HALVING = {"lr_scheduler_type": "polynomial", "lr_scheduler_kwargs": {"lr_end": 1.5e-3}}
"""Keeps the rates close in a run without a length, however long a restart takes."""


class RecordingLoss(MultipleNegativesRankingLoss):
    """Writes down the samples that it trains on, whose numbers are their labels."""

    def forward(self, features, labels):
        with open(f"{os.environ['DILOCO_LEARNER_ID']}.jsonl", "a") as file:
            file.write(json.dumps({"samples": labels.tolist()}) + "\n")
        return super().forward(features, labels)


def make_pairs(numbers: range) -> Dataset:
    digits = [" ".join(f"{x:05}") for x in numbers]
    letters = [x.translate(str.maketrans("0123456789", "abcdefghij")) for x in digits]
    return Dataset.from_dict({"anchor": digits, "positive": letters, "label": list(numbers)})


model = SentenceTransformer("base")
data = make_pairs(range(20_000))
if is_several := "several" in sys.argv:
    data = DatasetDict(low=data, high=make_pairs(range(20_000, 30_000)))
args = SentenceTransformerTrainingArguments(
    "output",
    max_steps=int(sys.argv[1]),
    per_device_train_batch_size=16,
    learning_rate=3e-3,
    **(HALVING if is_several else {}),
    batch_sampler="no_duplicates" if is_several else "batch_sampler",
    use_cpu=True,
    disable_tqdm=True,
)
trainer = SentenceTransformerTrainer(model, args, train_dataset=data, loss=RecordingLoss(model))
trainer.train()
trainer.save_model("final")
