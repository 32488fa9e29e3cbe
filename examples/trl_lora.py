"""An ordinary TRL script, which fine-tunes a language model with LoRA and knows of no fleet.

docs/integrations.md runs it as two learners, with `diloco run --integration trl`.
"""

import argparse
from pydoc_data.topics import topics

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--model", default="distilbert/distilgpt2", help="name on the Hub, or a folder")
parser.add_argument("--max-length", type=int, default=64, help="tokens per sample")
args = parser.parse_args()

# The distinct paragraphs of Python's language reference.
paragraphs = dict.fromkeys(" ".join(x.split()) for x in "\n\n".join(topics.values()).split("\n\n"))
texts = Dataset.from_dict({"text": [x for x in paragraphs if len(x) > 200]})
data = texts.train_test_split(test_size=16, seed=0)

trainer = SFTTrainer(
    args.model,
    SFTConfig(
        "output",
        num_train_epochs=3,
        per_device_train_batch_size=2,
        max_length=args.max_length,
        learning_rate=2e-3,
        warmup_steps=4,
        logging_steps=1,
        eval_on_start=True,
        activation_checkpointing=False,
        use_cpu=not torch.cuda.is_available(),
        bf16=False,
        disable_tqdm=True,
    ),
    train_dataset=data["train"],
    eval_dataset=data["test"],
    peft_config=LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"),
)
trainer.train()
trainer.evaluate()
trainer.save_model()
trainer.save_state()
