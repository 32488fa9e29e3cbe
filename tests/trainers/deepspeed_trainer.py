"""An ordinary Hugging Face or TRL script with DeepSpeed, which knows of no fleet."""

import argparse
import json
from pathlib import Path
from pydoc_data.topics import topics

import deepspeed
from accelerate import DistributedType, PartialState
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments
from trl import SFTConfig, SFTTrainer

# Only the CPU needs these two lines. Without a GPU, Accelerate takes DeepSpeed for one process.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)

parser = argparse.ArgumentParser()
parser.add_argument("library", choices=("huggingface", "trl"))
parser.add_argument("--stage", type=int)
parser.add_argument("--local_rank")
args = parser.parse_args()

config = {
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "zero_optimization": {
        "stage": args.stage,
        "reduce_bucket_size": "auto",
        "stage3_gather_16bit_weights_on_model_save": True,
    },
}
if args.library == "huggingface":
    config["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}
    names = "warmup_min_lr", "warmup_max_lr", "warmup_num_steps", "total_num_steps"
    config["scheduler"] = {"type": "WarmupDecayLR", "params": dict.fromkeys(names, "auto")}
arguments = (SFTConfig if args.library == "trl" else TrainingArguments)(
    "output",
    max_steps=10_000,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    gradient_checkpointing=False,
    learning_rate=1e-2,
    warmup_steps=2,
    logging_steps=1,
    bf16=False,
    dataloader_pin_memory=False,
    disable_tqdm=True,
    deepspeed=config,
)
model = AutoModelForCausalLM.from_pretrained("base")  # ZeRO 3 partitions it while it loads.
text = " ".join(topics.values()).encode("ascii", "ignore")
rows = [list(text[at : at + 16]) for at in range(0, 16 * 1000, 16)]
data = Dataset.from_dict({"input_ids": rows, "labels": rows})
splits = {"train_dataset": data.skip(16), "eval_dataset": data.take(16)}
if args.library == "trl":
    lora = LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM")
    tokenizer = AutoTokenizer.from_pretrained("base")
    trainer = SFTTrainer(model, arguments, **splits, processing_class=tokenizer, peft_config=lora)
else:
    trainer = Trainer(model, arguments, **splits)
trainer.train()
trainer.evaluate()
trainer.save_model()
if trainer.is_world_process_zero():
    Path(arguments.output_dir, "log.json").write_text(json.dumps(trainer.state.log_history))
